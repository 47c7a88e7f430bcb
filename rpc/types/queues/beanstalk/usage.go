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
	tubes    map[string]tubeConnCounts // only tubes that a connection refers to
}

// tubeConnCounts counts the connections that use, watch or wait on a tube.
type tubeConnCounts struct{ using, watching, waiting int }

func (u *usage) add(change tubeConnCounts, tubes ...string) {
	u.mu.Lock()
	defer u.mu.Unlock()

	for _, name := range tubes {
		old := u.tubes[name]
		u.tubes[name] = tubeConnCounts{old.using + change.using, old.watching + change.watching, old.waiting + change.waiting}
		if u.tubes[name] == (tubeConnCounts{}) {
			delete(u.tubes, name)
		}
	}
}

func (u *usage) of(tube string) tubeConnCounts {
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

func (u *usage) countCommand(command string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.commands[command]++
}

func (u *usage) commandCount(command string) uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.commands[command]
}
