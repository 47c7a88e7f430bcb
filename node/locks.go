package node

import "sync"

// groupLocks has a lock for each group. Unlike a mutex, it may be held while waiting.
type groupLocks struct{ byGroup sync.Map }

func (l *groupLocks) of(group uint32) chan struct{} {
	c, ok := l.byGroup.Load(group)
	if !ok {
		c, _ = l.byGroup.LoadOrStore(group, make(chan struct{}, 1))
	}
	return c.(chan struct{})
}

func (l *groupLocks) lock(group uint32) (unlock func()) {
	c := l.of(group)
	c <- struct{}{}
	return func() { <-c }
}

// ifFree calls f with the lock, unless it is taken.
func (l *groupLocks) ifFree(group uint32, f func() error) error {
	select {
	case l.of(group) <- struct{}{}:
		defer func() { <-l.of(group) }()
		return f()
	default:
		return nil
	}
}

// wait waits until the locks that are held now have been released.
func (l *groupLocks) wait() {
	for group := range l.byGroup.Range {
		l.lock(group.(uint32))()
	}
}
