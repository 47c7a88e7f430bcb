package store

import (
	"container/list"
	"sync"
)

// cache is a size-bounded LRU cache of immutable values. It is safe for concurrent use.
type cache struct {
	mu    sync.Mutex
	free  int // bytes
	byKey map[string]*list.Element
	order list.List // of *cached, most recent first
}

type cached struct {
	key   string
	value any
	size  int
}

func newCache(bytes int) *cache { return &cache{free: bytes, byKey: make(map[string]*list.Element)} }

// get returns nil on a cache miss.
func (c *cache) get(key string) any {
	c.mu.Lock()
	defer c.mu.Unlock()

	e := c.byKey[key]
	if e == nil {
		return nil
	}

	c.order.MoveToFront(e)
	return e.Value.(*cached).value
}

// put adds or replaces a value, evicting the least recently used entries as needed. size is the value's memory use in bytes.
func (c *cache) put(key string, value any, size int) {
	const overhead = 200
	c.mu.Lock()
	defer c.mu.Unlock()

	if old := c.byKey[key]; old != nil {
		c.remove(old)
	}

	c.byKey[key] = c.order.PushFront(&cached{key, value, size + overhead})
	c.free -= size + overhead
	for c.free < 0 {
		c.remove(c.order.Back())
	}
}

func (c *cache) remove(e *list.Element) {
	old := c.order.Remove(e).(*cached)
	delete(c.byKey, old.key)
	c.free += old.size
}
