package conn

import (
	"slices"
	"sync"
	"time"
)

// silenceMemory is how long a silence counts after later ones of other nodes. The cluster map knows dead nodes by then.
const silenceMemory = 30 * time.Second

// silences remembers the nodes that did not answer lately. There can be several, as when a zone loses its power.
type silences struct {
	mu     sync.Mutex
	recent []silence // oldest first
}

type silence struct {
	addr string
	at   time.Time
}

// note records that a node did not answer.
func (s *silences) note(addr string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = slices.DeleteFunc(s.recent, func(old silence) bool { return old.addr == addr || time.Since(old.at) > silenceMemory })
	s.recent = append(s.recent, silence{addr, time.Now()})
}

// postpone moves silent nodes to the end of addrs, the latest last.
func (s *silences) postpone(addrs []string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, silent := range s.recent {
		if i := slices.Index(addrs, silent.addr); i >= 0 {
			addrs = append(slices.Delete(addrs, i, i+1), silent.addr)
		}
	}
	return addrs
}
