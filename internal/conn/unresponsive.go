package conn

import (
	"slices"
	"sync"
	"time"
)

// unresponsiveTTL is how long a silence counts after later ones of other nodes. The cluster map knows dead nodes by then.
const unresponsiveTTL = 30 * time.Second

// unresponsiveNodes remembers the nodes that did not answer lately. There can be several, as when a zone loses its power.
type unresponsiveNodes struct {
	mu     sync.Mutex
	recent []unresponsiveNode // oldest first
}

type unresponsiveNode struct {
	addr string
	at   time.Time
}

// add records that a node did not answer.
func (s *unresponsiveNodes) add(addr string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = slices.DeleteFunc(s.recent, func(old unresponsiveNode) bool { return old.addr == addr || time.Since(old.at) > unresponsiveTTL })
	s.recent = append(s.recent, unresponsiveNode{addr, time.Now()})
}

// moveToEnd moves silent nodes to the end of addrs, the latest last.
func (s *unresponsiveNodes) moveToEnd(addrs []string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, silent := range s.recent {
		if i := slices.Index(addrs, silent.addr); i >= 0 {
			addrs = append(slices.Delete(addrs, i, i+1), silent.addr)
		}
	}
	return addrs
}
