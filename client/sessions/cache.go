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

// cache stores valid tokens for callers that use MaxStale. It guarantees that a token that it reports as valid was
// valid at some moment within the last MaxStale.
//
// A token is known to have been valid when its validation began, and whenever a ping was sent that the event stream
// answered while the entry was in the cache; see eventStream. Times are nanoseconds since the cache was created.
type cache struct {
	c       *conn.Conn
	born    time.Time
	room    int // maximum size of a stripe in bytes
	stripes [cacheStripes]cacheStripe

	mu    sync.Mutex
	feeds map[uint32]*feed // by shard
}

const (
	cacheStripes = 64
	defaultBytes = 64 << 20
)

// cacheKey is the SHA-256 of a token. So the cache contains no tokens, and the duration of a lookup reveals nothing
// about them.
type cacheKey [sha256.Size]byte

type cacheStripe struct {
	mu      sync.RWMutex
	entries map[cacheKey]*cached
	bytes   int
}

// cached is the entry of a valid token. Fields that are not atomic do not change after the entry was stored.
type cached struct {
	key     cacheKey
	id      sessiontoken.ID
	feed    *feed
	stream  *eventStream // the stream that reports changes of the session; nil if there is none
	begun   int64        // when the validation began
	until   int64        // when the entry expires and the cluster must be asked again
	ip      string
	device  map[string]any
	bare    bool // without attributes
	session *Session
	bytes   int

	dead atomic.Bool // the session may have ended or changed
	used atomic.Bool // used since evict last looked at the entry
}

func newCache(c *conn.Conn, size int) *cache {
	if size <= 0 {
		size = defaultBytes
	}

	k := &cache{c: c, born: time.Now(), room: size / cacheStripes, feeds: make(map[uint32]*feed)}
	for i := range k.stripes {
		k.stripes[i].entries = make(map[cacheKey]*cached)
	}
	return k
}

func (k *cache) now() int64 { return int64(time.Since(k.born)) }

func (k *cache) stripe(key *cacheKey) *cacheStripe { return &k.stripes[key[0]%cacheStripes] }

// find returns a validation from the cache. It returns false if the cluster must be asked.
func (k *cache) find(key *cacheKey, o *ValidateOption) (Validation, bool) {
	now := k.now()
	st := k.stripe(key)

	st.mu.RLock()
	e := st.entries[*key]
	st.mu.RUnlock()

	if e == nil {
		return Validation{}, false
	}

	e.feed.noteMaxStale(o.stale)
	proven := e.proven() // must be read before dead: otherwise a pong that arrived after an end event could confirm the entry

	age := max(now-proven, 0)
	if e.dead.Load() || age > int64(o.stale) || now >= e.until || !e.fits(o) {
		return Validation{}, false
	}
	if !e.used.Load() {
		e.used.Store(true)
	}
	return Validation{Valid: true, Session: e.session, Age: time.Duration(age)}, true
}

// proven returns the last moment at which the token is known to have been valid, provided that the entry is not dead.
func (e *cached) proven() int64 {
	if e.stream == nil {
		return e.begun
	}
	return max(e.begun, e.stream.confirmed.Load())
}

// fits reports whether the entry can answer a validation with these options.
func (e *cached) fits(o *ValidateOption) bool {
	return e.ip == o.ip && (!e.bare || o.bare) && sameDevice(e.device, o.device)
}

// sameDevice reports whether two devices are equal. The numbers of the stored one are float64. A false negative only
// costs a round trip.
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

// begin creates the entry for a validation before the request is sent. So the entry also sees events that arrive before
// the response.
func (k *cache) begin(key cacheKey, id sessiontoken.ID, shard uint32, o *ValidateOption) *cached {
	f := k.feed(shard, id.Slot())
	// In this order: a feed that starts without a MaxStale sends its second ping only after maxPing.
	f.noteMaxStale(o.stale)
	f.follow()

	e := &cached{key: key, id: id, feed: f, ip: o.ip, bare: o.bare}
	f.add(e)
	return e
}

// The cluster does not see validations that the cache answers, but they count as uses of the session. So an entry
// expires after 1/16 of the idle timeout, at most after maxUnused. The minimum is minUnused, or 1/4 of a very short
// timeout. Nodes record uses at the same intervals. As a result, a session may reach its idle timeout early by this
// time, but never late.
const (
	minUnused = time.Second
	maxUnused = time.Minute
)

// fill completes an entry with the result of its validation and stores it. It returns false if the entry was not
// stored, because the session has ended or changed in the meantime or the entry is too large.
func (k *cache) fill(e *cached, v *validated) bool {
	life := v.Session.ExpiresAt.Sub(v.at)
	if idle := v.Session.IdleTimeout; idle > 0 {
		noted := v.at.Sub(v.Session.LastSeenAt)
		life = min(life, max(min(minUnused, idle/4), min(idle/16, maxUnused)-noted))
	}

	e.until = e.begun + int64(life)
	e.session = v.Session
	e.device, _ = decodeObject(v.device) // cannot fail: it was just encoded

	e.bytes = 768 + 6*v.size // estimate for the maps and strings of the decoded response
	if e.bytes > k.room/4 {
		return false
	}

	st := k.stripe(&e.key)
	var gone []*cached

	st.mu.Lock()
	alive := !e.dead.Load() // a later event will find the entry in the stripe
	if alive {
		if old := st.entries[e.key]; old != nil {
			st.remove(old)
			gone = append(gone, old)
		}

		for st.bytes+e.bytes > k.room {
			gone = append(gone, st.evict(k.now()))
		}

		st.entries[e.key] = e
		st.bytes += e.bytes
	}

	st.mu.Unlock()

	for _, old := range gone {
		old.feed.remove(old)
	}
	return alive
}

func (st *cacheStripe) remove(e *cached) {
	delete(st.entries, e.key)
	st.bytes -= e.bytes
}

// evictionSample is the number of entries from which evict chooses one.
const evictionSample = 8

// evict removes an entry, preferably one that has expired or was not used recently. The stripe must not be empty.
// Called with mu held.
func (st *cacheStripe) evict(now int64) *cached {
	var victim *cached
	n := 0
	for _, e := range st.entries { // in random order
		if victim == nil || !e.used.Load() {
			victim = e
		}

		if n++; e.dead.Load() || now >= e.until {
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

// forget removes the entry of a token.
func (k *cache) forget(key *cacheKey) {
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

// bury removes dead entries from their stripes.
func (k *cache) bury(dead []*cached) {
	for _, e := range dead {
		st := k.stripe(&e.key)
		st.mu.Lock()
		if st.entries[e.key] == e {
			st.remove(e)
		}
		st.mu.Unlock()
	}
}

// feed returns the feed of a shard for an entry in a slot.
func (k *cache) feed(shard uint32, slot uint16) *feed {
	k.mu.Lock()
	f := k.feeds[shard]
	if f == nil {
		f = &feed{k: k, shard: shard, lowest: slot, highest: slot, byUser: make(map[UserKey][]*cached)}
		k.feeds[shard] = f
	}

	f.lowest = min(f.lowest, slot)
	f.highest = max(f.highest, slot)
	k.mu.Unlock()
	return f
}

// forgetUser removes all sessions of a user. The client calls it after its own changes, so that they are visible before
// their events arrive.
func (k *cache) forgetUser(user UserKey) {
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
		f.end(user, nil)
	}
}

// forgetUsers removes all entries. It is for changes that can affect any user.
func (k *cache) forgetUsers() {
	k.mu.Lock()
	feeds := slices.Collect(maps.Values(k.feeds))
	k.mu.Unlock()

	for _, f := range feeds {
		f.mu.Lock()
		users := slices.Collect(maps.Keys(f.byUser))
		f.mu.Unlock()
		for _, user := range users {
			f.end(user, nil)
		}
	}
}
