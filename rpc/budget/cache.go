package budget

import (
	"container/list"
	"sync"
)

// Cache is an LRU cache of immutable values with a memory limit of its own. It is safe for concurrent use.
type Cache[K comparable, V any] struct {
	mu    sync.Mutex
	free  int // bytes
	byKey map[K]*list.Element
	order list.List // of *cached, most recent first
}

type cached[K comparable, V any] struct {
	key   K
	value V
	size  int
}

// NewCache returns an empty cache that holds up to maxBytes.
func NewCache[K comparable, V any](maxBytes int) *Cache[K, V] {
	return &Cache[K, V]{free: maxBytes, byKey: make(map[K]*list.Element)}
}

// Get returns the zero value on a cache miss.
func (c *Cache[K, V]) Get(key K) (none V) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.byKey[key]
	if e == nil {
		return none
	}

	c.order.MoveToFront(e)
	return e.Value.(*cached[K, V]).value
}

// Put adds or replaces a value, evicting the least recently used entries as needed. size is the value's memory use in bytes.
func (c *Cache[K, V]) Put(key K, value V, size int) {
	const overhead = 200
	c.mu.Lock()
	defer c.mu.Unlock()
	if old := c.byKey[key]; old != nil {
		c.remove(old)
	}

	c.byKey[key] = c.order.PushFront(&cached[K, V]{key, value, size + overhead})
	c.free -= size + overhead
	for c.free < 0 {
		c.remove(c.order.Back())
	}
}

func (c *Cache[K, V]) remove(e *list.Element) {
	old := c.order.Remove(e).(*cached[K, V])
	delete(c.byKey, old.key)
	c.free += old.size
}
