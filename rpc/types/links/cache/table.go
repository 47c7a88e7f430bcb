package cache

import (
	"hash/maphash"
	"sync"
)

// stripes is the number of independently locked partitions of a table.
const stripes = 16

// table is a concurrent map of links with a memory limit.
type table struct {
	seed    maphash.Seed
	stripes [stripes]stripe
}

type stripe struct {
	mu              sync.RWMutex // guards links and bytes
	links           map[Key]*Link
	bytes, maxBytes int
}

func newTable(maxBytes int) *table {
	t := &table{seed: maphash.MakeSeed()}
	for i := range t.stripes {
		t.stripes[i] = stripe{links: make(map[Key]*Link), maxBytes: maxBytes / stripes}
	}
	return t
}

func (t *table) stripe(k Key) *stripe { return &t.stripes[maphash.String(t.seed, k.Code)%stripes] }

func (t *table) get(k Key) *Link {
	s := t.stripe(k)
	s.mu.RLock()
	l := s.links[k]
	s.mu.RUnlock()

	if l != nil && !l.visited.Load() {
		l.visited.Store(true)
	}
	return l
}

// put adds a link. While the stripe is over its limit, put evicts links in random order, but gives a second chance to
// those that were visited since the last attempt.
func (t *table) put(k Key, l *Link) {
	s := t.stripe(k)
	s.mu.Lock()
	defer s.mu.Unlock()

	s.remove(k)
	s.links[k] = l

	s.bytes += l.size(k)
	for s.bytes > s.maxBytes {
		for key, old := range s.links {
			if !old.visited.Swap(false) {
				s.remove(key)
				break
			}
		}
	}
}

func (t *table) remove(k Key) {
	s := t.stripe(k)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.remove(k)
}

func (s *stripe) remove(k Key) {
	if l := s.links[k]; l != nil {
		l.dropped.Store(true)
		s.bytes -= l.size(k)
		delete(s.links, k)
	}
}

func (t *table) size() (bytes int) {
	for i := range t.stripes {
		s := &t.stripes[i]
		s.mu.RLock()
		bytes += s.bytes
		s.mu.RUnlock()
	}
	return bytes
}
