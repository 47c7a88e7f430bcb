package disk

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// Slow makes every sync of the Raft logs take at least latency. Zero restores normal speed.
func (d *Disk) Slow(latency time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.syncLatency = latency
}

// Stall delays all synced writes of the Raft logs until the returned function is called.
func (d *Disk) Stall() (end func()) {
	d.mu.Lock()
	defer d.mu.Unlock()

	stalled := make(chan struct{})
	d.stalled = stalled
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()

		if d.stalled == stalled {
			d.stalled = nil
		}

		select {
		case <-stalled:
		default:
			close(stalled) // writes blocked by this stall resume even if a newer stall has begun
		}
	}
}

// WaitForSync blocks for the simulated duration of a Raft log sync. The caller invokes it outside Pebble, because Pebble syncs with
// mutexes held, and under synctest a goroutine blocked on a mutex keeps virtual time from advancing.
func (d *Disk) WaitForSync() {
	d.mu.Lock()
	d.syncs++
	slow := d.syncLatency
	stalled := d.stalled
	released := d.released

	if slow > 0 || stalled != nil {
		d.delayed++
	}
	d.mu.Unlock()

	if slow > 0 {
		t := time.NewTimer(slow)
		defer t.Stop()
		select {
		case <-t.C:
		case <-released:
		}
	}

	if stalled != nil {
		select {
		case <-stalled:
		case <-released:
		}
	}
}

// WrapLog wraps the Raft logs on this disk to record what they report as durable.
func (d *Disk) WrapLog(p raftlog.Provider) raftlog.Provider { return &logs{Provider: p, d: d} }

type logs struct {
	raftlog.Provider
	d *Disk
}

// Open implements raftlog.Provider.
func (l *logs) Open(group uint32) (raftlog.Log, error) {
	inner, err := l.Provider.Open(group)
	if err != nil {
		return nil, err
	}

	if err := l.d.promises.check(group, inner); err != nil {
		return nil, err
	}
	return &raftLog{Log: inner, logs: l, group: group}, nil
}

// raftLog is the log of one group. Everything that it reports as durable is recorded as a promise: data that must survive a crash.
type raftLog struct {
	raftlog.Log
	logs       *logs
	group      uint32
	durability raftlog.Durability // nil if StoreLogs syncs before it returns

	mu      sync.Mutex
	pending []*uint64 // the last log index of each write that has not been reported as durable yet, in write order
}

// DeferSyncs implements raftlog.Log.
func (l *raftLog) DeferSyncs() raftlog.Durability {
	if l.durability = l.Log.DeferSyncs(); l.durability == nil {
		return nil
	}
	return (*durability)(l)
}

// durability records entries as promised before it reports that they are on disk.
type durability raftLog

// Durable implements raftlog.Durability.
func (d *durability) Durable() uint64 {
	index := d.durability.Durable()
	(*raftLog)(d).promiseUpTo(index)
	return index
}

// When implements raftlog.Durability.
func (d *durability) When(index uint64, done func(error)) {
	d.durability.When(index, func(err error) {
		(*raftLog)(d).promiseUpTo(d.durability.Durable())
		done(err)
	})
}

// promiseUpTo records the pending writes up to index as promised. They are recorded by the time it returns, even if a concurrent
// call took them from the queue.
func (l *raftLog) promiseUpTo(index uint64) {
	l.mu.Lock()
	n := 0
	last := uint64(0)
	for n < len(l.pending) && *l.pending[n] <= index {
		last = max(last, *l.pending[n])
		n++
	}

	l.pending = l.pending[n:]
	l.promise(last)
	l.mu.Unlock()

	for range n {
		l.logs.d.countWrite(Entries)
	}
}

// change applies f to the recorded durable state (the promise) of this log's Raft group.
func (l *raftLog) change(f func(*promise)) { l.logs.d.promises.change(l.group, f) }

func (l *raftLog) StoreLog(e *raft.Log) error { return l.StoreLogs([]*raft.Log{e}) }

// StoreLogs stores the entries and records them as promised. If syncs are deferred, it adds them to pending instead.
func (l *raftLog) StoreLogs(entries []*raft.Log) error {
	if err := l.Log.StoreLogs(entries); err != nil || len(entries) == 0 {
		return err
	}

	l.logs.d.addLogBytes(entries)
	last := entries[len(entries)-1].Index

	if l.durability == nil {
		l.promise(last)
		l.logs.d.countWrite(Entries)
		return nil
	}

	l.mu.Lock()
	l.pending = append(l.pending, &last)
	l.mu.Unlock()
	return nil
}

func (l *raftLog) promise(last uint64) {
	l.change(func(p *promise) { p.last = max(p.last, last) })
}

// DeleteRange withdraws the promise for the deleted entries. They are allowed to reappear after a crash.
func (l *raftLog) DeleteRange(lowest, highest uint64) error {
	l.mu.Lock()
	for _, last := range l.pending {
		if highest >= *last {
			*last = min(*last, max(lowest, 1)-1)
		}
	}
	l.mu.Unlock()

	l.change(func(p *promise) {
		if highest >= p.last {
			p.last = max(lowest, 1) - 1 // all entries may be deleted
		}
	})
	return l.Log.DeleteRange(lowest, highest)
}

func (l *raftLog) Set(key, value []byte) error {
	isVote := string(key) == raftlog.KeyVoteCandidate
	v := vote{candidate: string(value)}

	if isVote {
		l.change(func(p *promise) {
			v.term = p.pendingVoteTerm
			p.pendingVotes = append(p.pendingVotes, v)
		})
	}

	if err := l.Log.Set(key, value); err != nil {
		return err
	}

	if isVote {
		l.change(func(p *promise) { p.vote, p.pendingVotes = v, nil })
		l.logs.d.countWrite(Votes)
	}
	return nil
}

func (l *raftLog) SetUint64(key []byte, value uint64) error {
	if err := l.Log.SetUint64(key, value); err != nil {
		return err
	}

	switch string(key) {
	case keyTerm:
		l.change(func(p *promise) { p.term = value })
	case raftlog.KeyVoteTerm:
		l.change(func(p *promise) { p.pendingVoteTerm = value })
		l.logs.d.countWrite(Votes)
	}
	return nil
}

func (l *raftLog) Destroy() error {
	l.change(func(p *promise) { *p = promise{} })
	return l.Log.Destroy()
}

func (d *Disk) addLogBytes(entries []*raft.Log) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, e := range entries {
		d.logBytes += len(e.Data)
	}
}

// LogStats returns how often the current process has synced its Raft logs, and the total size of the entries that it has written.
func (d *Disk) LogStats() (syncs, bytes int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.syncs, d.logBytes
}
