package beanstalk

import (
	"sync"
	"sync/atomic"
)

// usage holds the connection and command statistics of one server. It is not replicated.
type usage struct {
	accepted, connections, producers, workers, waiting atomic.Int64

	mu       sync.Mutex
	commands map[string]uint64
	tubes    map[string]users // only tubes that a connection refers to
}

// users counts the connections that use, watch or wait on a tube.
type users struct{ using, watching, waiting int }

func (u *usage) add(change users, tubes ...string) {
	u.mu.Lock()
	defer u.mu.Unlock()

	for _, name := range tubes {
		old := u.tubes[name]
		u.tubes[name] = users{old.using + change.using, old.watching + change.watching, old.waiting + change.waiting}
		if u.tubes[name] == (users{}) {
			delete(u.tubes, name)
		}
	}
}

func (u *usage) of(tube string) users {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.tubes[tube]
}

// names returns up to limit tube names: the default tube, and the tubes that connections refer to.
func (u *usage) names(limit int) map[string]bool {
	u.mu.Lock()
	defer u.mu.Unlock()

	names := map[string]bool{defaultTube: true}
	for name := range u.tubes {
		if len(names) == limit {
			break
		}
		names[name] = true
	}
	return names
}

func (u *usage) count(command string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.commands[command]++
}

func (u *usage) counted(command string) uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.commands[command]
}
