package sessions

import (
	"crypto/sha256"
	"maps"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// cache stores valid tokens for callers that use MaxStale. A cache hit guarantees that the token was valid at some moment within
// the last MaxStale.
//
// Each cache entry has a last-known-valid time, which is initially the start of the token's validation. Each acknowledged ping
// advances it to the time when that ping was sent; see eventStream. Times are in nanoseconds since the cache was created.
type cache struct {
	c              *conn.Conn
	createdAt      time.Time
	stripeCapacity int // maximum size of a stripe in bytes
	stripes        [cacheStripes]cacheStripe

	mu    sync.Mutex
	feeds map[uint32]*feed // by shard
}

const (
	cacheStripes      = 64
	defaultCacheBytes = 64 << 20
)

// cacheKey is the SHA-256 of a token. So the cache contains no tokens, and the duration of a lookup reveals nothing
// about them.
type cacheKey [sha256.Size]byte

type cacheStripe struct {
	mu      sync.RWMutex
	entries map[cacheKey]*cacheEntry
	bytes   int
}

// cacheEntry is the cache entry for a valid token. Its non-atomic fields are immutable once the entry is stored.
type cacheEntry struct {
	key               cacheKey
	id                sessiontoken.ID
	feed              *feed
	stream            *eventStream // the stream that reports changes of the session; nil if there is none
	startedAt         int64        // when the validation began
	expiresAt         int64        // when the entry expires and the token must be revalidated
	ip                string
	device            map[string]any
	withoutAttributes bool // the session was fetched without its attributes
	session           *Session
	bytes             int

	dead atomic.Bool // the session may have ended or changed
	used atomic.Bool // hit since evict last sampled the entry
}

func newCache(c *conn.Conn, size int) *cache {
	if size <= 0 {
		size = defaultCacheBytes
	}

	k := &cache{c: c, createdAt: time.Now(), stripeCapacity: size / cacheStripes, feeds: make(map[uint32]*feed)}
	for i := range k.stripes {
		k.stripes[i].entries = make(map[cacheKey]*cacheEntry)
	}
	return k
}

// now returns the monotonic time in nanoseconds since the cache was created.
func (k *cache) now() int64 { return int64(time.Since(k.createdAt)) }

func (k *cache) stripe(key *cacheKey) *cacheStripe { return &k.stripes[key[0]%cacheStripes] }

// find looks up a validation in the cache. It returns false on a miss, or if the entry is stale or does not match o.
func (k *cache) find(key *cacheKey, o *ValidateOptions) (Validation, bool) {
	now := k.now()
	st := k.stripe(key)

	st.mu.RLock()
	e := st.entries[*key]
	st.mu.RUnlock()

	if e == nil {
		return Validation{}, false
	}

	e.feed.noteMaxStale(o.MaxStale)
	validAt := e.lastKnownValid() // must be read before dead: otherwise a pong that arrived after an end event could confirm the entry

	age := max(now-validAt, 0)
	if e.dead.Load() || age > int64(o.MaxStale) || now >= e.expiresAt || !e.matches(o) {
		return Validation{}, false
	}
	if !e.used.Load() {
		e.used.Store(true)
	}
	return Validation{Valid: true, Session: e.session, Age: time.Duration(age)}, true
}

// lastKnownValid returns the last moment at which the token is known to have been valid, provided that the entry is not dead.
func (e *cacheEntry) lastKnownValid() int64 {
	if e.stream == nil {
		return e.startedAt
	}
	return max(e.startedAt, e.stream.confirmedAt.Load())
}

// matches reports whether the entry can serve a validation with these options.
func (e *cacheEntry) matches(o *ValidateOptions) bool {
	return e.ip == o.IP && (!e.withoutAttributes || o.WithoutAttributes) && sameDevice(e.device, o.Device)
}

// sameDevice reports whether two devices are equal. The map stored was decoded from protobuf, so its numbers are always float64. A
// false negative only costs a round trip.
func sameDevice(stored, presented map[string]any) bool {
	if len(stored) != len(presented) {
		return false
	}

	for name, p := range presented {
		s, ok := stored[name]
		if !ok {
			return false
		}

		switch p := p.(type) {
		case string, bool, float64, nil:
			if s != p {
				return false
			}
		case int:
			if s != float64(p) {
				return false
			}
		default:
			if !reflect.DeepEqual(s, p) {
				return false
			}
		}
	}

	return true
}

// begin registers an entry before the validation request is sent, so that events that arrive before the response still invalidate
// it.
func (k *cache) begin(key cacheKey, id sessiontoken.ID, shard uint32, o *ValidateOptions) *cacheEntry {
	f := k.feed(shard, id.Slot())
	// Record MaxStale before starting the feed. Otherwise the feed waits maxPingInterval before its second ping.
	f.noteMaxStale(o.MaxStale)
	f.ensureRunning()

	e := &cacheEntry{key: key, id: id, feed: f, ip: o.IP, withoutAttributes: o.WithoutAttributes}
	f.add(e)
	return e
}

// Cache hits count as session activity, but the cluster does not see them. So that revalidation reports the activity, a cache entry
// expires after 1/16 of the idle timeout, capped at maxActivityInterval. The lower bound is minActivityInterval or 1/4 of the idle
// timeout, whichever is smaller. Nodes record activity at the same intervals. A session may therefore time out early by this
// amount, but never late.
const (
	minActivityInterval = time.Second
	maxActivityInterval = time.Minute
)

// fill completes an entry with the result of its validation and stores it. It returns false if the entry was not
// stored, because the session has ended or changed in the meantime or the entry is too large.
func (k *cache) fill(e *cacheEntry, v *remoteValidation) bool {
	ttl := v.Session.ExpiresAt.Sub(v.at)
	if idle := v.Session.IdleTimeout; idle > 0 {
		sinceLastSeen := v.at.Sub(v.Session.LastSeenAt)
		ttl = min(ttl, max(min(minActivityInterval, idle/4), min(idle/16, maxActivityInterval)-sinceLastSeen))
	}

	e.expiresAt = e.startedAt + int64(ttl)
	e.session = v.Session
	e.device, _ = decodeObject(v.device) // cannot fail: it was just encoded

	e.bytes = 768 + 6*v.size // estimate for the maps and strings of the decoded response
	if e.bytes > k.stripeCapacity/4 {
		return false
	}

	st := k.stripe(&e.key)
	var removed []*cacheEntry

	st.mu.Lock()
	alive := !e.dead.Load() // a later event will find the entry in the stripe
	if alive {
		if old := st.entries[e.key]; old != nil {
			st.remove(old)
			removed = append(removed, old)
		}

		for st.bytes+e.bytes > k.stripeCapacity {
			removed = append(removed, st.evict(k.now()))
		}

		st.entries[e.key] = e
		st.bytes += e.bytes
	}

	st.mu.Unlock()

	for _, old := range removed {
		old.feed.remove(old)
	}
	return alive
}

func (st *cacheStripe) remove(e *cacheEntry) {
	delete(st.entries, e.key)
	st.bytes -= e.bytes
}

// evictionSample is the number of entries from which evict chooses one.
const evictionSample = 8

// evict removes an entry, preferably one that has expired or was not used recently. The stripe must not be empty.
// Called with mu held.
func (st *cacheStripe) evict(now int64) *cacheEntry {
	var victim *cacheEntry
	n := 0
	for _, e := range st.entries { // in random order
		if victim == nil || !e.used.Load() {
			victim = e
		}

		if n++; e.dead.Load() || now >= e.expiresAt {
			victim = e
			break
		}

		if n == evictionSample {
			break
		}
		e.used.Store(false)
	}

	st.remove(victim)
	return victim
}

// invalidate removes the entry of a token.
func (k *cache) invalidate(key *cacheKey) {
	st := k.stripe(key)
	st.mu.Lock()

	e := st.entries[*key]
	if e != nil {
		st.remove(e)
	}
	st.mu.Unlock()

	if e != nil {
		e.feed.remove(e)
	}
}

// removeDead removes dead entries from their stripes.
func (k *cache) removeDead(dead []*cacheEntry) {
	for _, e := range dead {
		st := k.stripe(&e.key)
		st.mu.Lock()
		if st.entries[e.key] == e {
			st.remove(e)
		}
		st.mu.Unlock()
	}
}

// feed returns a shard's feed, creating it if necessary, and extends the feed's slot range to include slot.
func (k *cache) feed(shard uint32, slot uint16) *feed {
	k.mu.Lock()
	f := k.feeds[shard]
	if f == nil {
		f = &feed{cache: k, shard: shard, lowest: slot, highest: slot, byUser: make(map[UserKey][]*cacheEntry)}
		k.feeds[shard] = f
	}

	f.lowest = min(f.lowest, slot)
	f.highest = max(f.highest, slot)
	k.mu.Unlock()
	return f
}

// invalidateUser invalidates all of a user's entries. The client calls it after its own writes, so that later validations reflect
// those writes without waiting for the corresponding events.
func (k *cache) invalidateUser(user UserKey) {
	slot := uint16(user[0])<<8 | uint16(user[1])
	var feeds []*feed // several if the user's shard has split

	k.mu.Lock()
	for _, f := range k.feeds {
		if f.lowest <= slot && slot <= f.highest {
			feeds = append(feeds, f)
		}
	}

	k.mu.Unlock()

	for _, f := range feeds {
		f.invalidate(user, nil)
	}
}

// invalidateAll removes all entries. It is for changes that can affect any user.
func (k *cache) invalidateAll() {
	k.mu.Lock()
	feeds := slices.Collect(maps.Values(k.feeds))
	k.mu.Unlock()

	for _, f := range feeds {
		f.mu.Lock()
		users := slices.Collect(maps.Keys(f.byUser))
		f.mu.Unlock()
		for _, user := range users {
			f.invalidate(user, nil)
		}
	}
}
