package sessions

import (
	"fmt"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// newOfflineCache returns a cache without a connection. The feed of its only shard is marked as running, so that the cache never
// tries to start it.
func newOfflineCache(bytes int) *cache {
	k := newCache(nil, bytes)
	k.feeds[1] = &feed{cache: k, shard: 1, byUser: make(map[UserKey][]*cacheEntry)}
	k.feeds[1].running.Store(true)
	return k
}

// addToken adds a valid token to the cache. It returns false if the cache did not store it.
func addToken(k *cache, token string, size int) bool {
	o := &ValidateOptions{MaxStale: time.Hour}
	e := k.begin(cacheKey(KeyOf(token)), sessiontoken.ID{1}, 1, o)
	now := time.Now()
	v := &remoteValidation{
		Validation: Validation{Valid: true, Session: &Session{ExpiresAt: now.Add(time.Hour)}}, size: size, at: now,
	}

	kept := k.fill(e, v)
	if !kept {
		e.feed.remove(e)
	}
	return kept
}

func (k *cache) contains(token string) bool {
	key := cacheKey(KeyOf(token))
	_, found := k.find(&key, &ValidateOptions{MaxStale: time.Hour})
	return found
}

// count returns the number of entries in the cache, their size, and the number of entries in the feed's byUser index.
func (k *cache) count() (entries, bytes, indexed int) {
	for i := range k.stripes {
		st := &k.stripes[i]
		sum := 0
		for _, e := range st.entries {
			sum += e.bytes
		}

		if sum != st.bytes {
			panic("the size of a stripe is wrong")
		}

		entries += len(st.entries)
		bytes += sum
	}

	for _, list := range k.feeds[1].byUser {
		indexed += len(list)
	}
	return entries, bytes, indexed
}

func TestCacheStaysWithinItsSize(t *testing.T) {
	const capacity = 1 << 20
	k := newOfflineCache(capacity)
	for n := range 20_000 {
		addToken(k, fmt.Sprint(n), 100)
		addToken(k, fmt.Sprint(n/2), 100) // replace an entry
	}

	entries, bytes, indexed := k.count()
	if bytes > capacity || bytes < capacity/2 {
		t.Errorf("the cache uses %d of %d bytes", bytes, capacity)
	}
	if indexed != entries {
		t.Errorf("%d entries, but %d in the index: evicted entries are still referenced", entries, indexed)
	}

	k.removeAll(1)
	if entries, bytes, indexed := k.count(); entries+bytes+indexed != 0 {
		t.Errorf("after all sessions have ended: %d entries, %d bytes, %d in the index", entries, bytes, indexed)
	}
}

// removeAll removes all entries that addToken has added.
func (k *cache) removeAll(shard uint32) { k.feeds[shard].invalidate(userOf(sessiontoken.ID{1}), nil) }

func TestEvictionPrefersUnusedEntries(t *testing.T) {
	k := newOfflineCache(1 << 20)
	addToken(k, "used", 100)

	lost := 0
	for n := range 20_000 {
		if !k.contains("used") {
			lost++
			addToken(k, "used", 100)
		}
		addToken(k, fmt.Sprint(n), 100)
	}

	if lost > 20 {
		t.Errorf("the used entry was evicted %d times", lost)
	}
}

func TestLargeSessionsAreNotCached(t *testing.T) {
	k := newOfflineCache(1 << 20)
	addToken(k, "small", 100)
	if addToken(k, "large", 1<<16) {
		t.Error("the large session was stored")
	}
	if !k.contains("small") || k.contains("large") {
		t.Error("want only the small session in the cache")
	}
}
