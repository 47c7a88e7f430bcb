package sessions

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// feed subscribes to one shard's session events and invalidates cache entries. It runs only while MaxStale is in use.
type feed struct {
	cache *cache
	shard uint32
	// lowest and highest bound the hash slots of the feed's cache entries. They are guarded by cache.mu.
	lowest, highest uint16
	// minMaxStale is the smallest MaxStale since updatePingInterval last read it; 0 if there was none.
	minMaxStale atomic.Int64
	running     atomic.Bool

	mu     sync.Mutex
	stream *eventStream // nil until the current stream has received its first pong
	byUser map[UserKey][]*cacheEntry

	// Only used by run and ping.
	pingInterval time.Duration // interval between pings
	lastUsed     int64         // when MaxStale was last used
}

// eventStream is one stream of events from a shard's leader.
//
// Before the leader responds to a ping, it confirms its leadership and sends the events of all changes that were acknowledged
// before the ping arrived. Once the client has processed a pong and the events before it, every remaining entry is therefore known
// to have been valid when the ping was sent. This holds only for entries created after the stream's first pong, because earlier
// entries may have missed events. If the stream breaks or hangs, confirmedAt stops advancing and the entries become stale. An entry
// never moves to another stream.
//
// A split closes the stream, and the leader rejects a new one whose endSlot is out of date. A session that has moved to another shard
// is therefore never confirmed by this shard's pongs, whichever node validated it.
type eventStream struct {
	endSlot     uint32       // exclusive end of the shard's slots
	confirmedAt atomic.Int64 // when the last acknowledged ping was sent

	mu           sync.Mutex
	number       uint64 // number of the last ping
	sent         int64  // when the last ping was sent
	awaitingPong bool   // the last ping is still unacknowledged
}

const (
	// pingsPerMaxStale is the number of pings to send per MaxStale interval, using the smallest MaxStale.
	pingsPerMaxStale = 4
	minPingInterval  = 10 * time.Millisecond
	maxPingInterval  = time.Second
	// pongTimeout is how long the feed waits for a pong before it reconnects.
	pongTimeout = time.Second
	// feedIdleTimeout is how long the feed keeps running after the last use of MaxStale.
	feedIdleTimeout = time.Minute
)

// noteMaxStale records a caller's MaxStale. It is on the hot path, so it writes only if the minimum changes.
func (f *feed) noteMaxStale(maxStale time.Duration) {
	if smallest := f.minMaxStale.Load(); smallest == 0 || int64(maxStale) < smallest {
		f.minMaxStale.Store(int64(maxStale))
	}
}

// add adds an entry to byUser and records the start time of its validation and the current stream.
func (f *feed) add(e *cacheEntry) {
	f.mu.Lock()
	defer f.mu.Unlock()
	e.startedAt = f.cache.now()
	if f.stream != nil && uint32(e.id.Slot()) < f.stream.endSlot {
		e.stream = f.stream
	}

	user := userOf(e.id)
	f.byUser[user] = append(f.byUser[user], e)
}

// remove removes an entry from byUser.
func (f *feed) remove(e *cacheEntry) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.keep(userOf(e.id), func(other *cacheEntry) bool { return other != e })
}

// keep retains only those entries of a user for which shouldKeep returns true. Called with mu held.
func (f *feed) keep(user UserKey, shouldKeep func(*cacheEntry) bool) {
	list := slices.DeleteFunc(f.byUser[user], func(e *cacheEntry) bool { return !shouldKeep(e) })
	if len(list) == 0 {
		delete(f.byUser, user)
	} else {
		f.byUser[user] = list
	}
}

// invalidate invalidates the entries of a session or, if id is nil, of all sessions of a user. This includes entries whose
// validation is still in progress.
func (f *feed) invalidate(user UserKey, id *sessiontoken.ID) {
	var dead []*cacheEntry
	f.mu.Lock()
	f.keep(user, func(e *cacheEntry) bool {
		if id != nil && e.id != *id {
			return true
		}
		e.dead.Store(true)
		dead = append(dead, e)
		return false
	})

	f.mu.Unlock()
	f.cache.removeDead(dead)
}

// ensureRunning starts the feed if it is not running.
func (f *feed) ensureRunning() {
	if !f.running.Load() && f.running.CompareAndSwap(false, true) {
		f.cache.c.Go(f.run)
	}
}

var (
	errIdle       = errors.New("MaxStale is not in use")
	errNoResponse = errors.New("the node does not respond")
)

// run streams the shard's events until MaxStale is no longer used or the client is closed.
func (f *feed) run(ctx context.Context) {
	defer f.running.Store(false)
	f.pingInterval, f.lastUsed = maxPingInterval, f.cache.now()

	f.cache.c.Subscribe(ctx, f.shard, func(ctx context.Context, leader grpc.ClientConnInterface) bool {
		err := f.listen(ctx, leader)
		f.mu.Lock()
		f.stream = nil
		f.mu.Unlock()
		return !errors.Is(err, errIdle) && f.updatePingInterval()
	})
}

// updatePingInterval adapts the ping interval to the recently requested MaxStale. It returns false if MaxStale has not been used for feedIdleTimeout.
func (f *feed) updatePingInterval() bool {
	now := f.cache.now()
	if maxStale := time.Duration(f.minMaxStale.Swap(0)); maxStale > 0 {
		f.lastUsed = now
		f.pingInterval = max(minPingInterval, min(maxStale/pingsPerMaxStale, maxPingInterval))
	}
	return now-f.lastUsed < int64(feedIdleTimeout)
}

// followClient is a stream of events from a shard's leader.
type followClient = grpc.BidiStreamingClient[pb.FollowRequest, pb.FollowResponse]

// listen opens an event stream to leader and processes its events and pongs until the stream closes.
func (f *feed) listen(ctx context.Context, leader grpc.ClientConnInterface) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	st, err := pb.NewSessionsClient(leader).Follow(ctx)
	if err != nil {
		return err
	}

	_, lastSlot, _ := f.cache.c.SlotsOf(f.shard)
	s := &eventStream{endSlot: uint32(lastSlot) + 1}
	var pings sync.WaitGroup
	pings.Go(func() { cancel(f.ping(ctx, st, s)) })
	defer pings.Wait()

	for {
		resp, err := st.Recv()
		if err != nil {
			cancel(err)
			return context.Cause(ctx)
		}

		for _, e := range resp.Events {
			f.handleEvent(e)
		}

		if s.recordPong(resp.Pong) {
			f.mu.Lock()
			f.stream = s
			f.mu.Unlock()
		}
	}
}

// handleEvent invalidates the cache entries of the event's session.
func (f *feed) handleEvent(e *pb.SessionEvent) {
	if e.Event == "created" {
		return
	}
	if id, err := sessiontoken.ParseID(e.SessionId); err == nil {
		f.invalidate(userOf(id), &id)
	}
}

// ping sends pings and returns the reason why it stopped.
func (f *feed) ping(ctx context.Context, st followClient, s *eventStream) error {
	t := time.NewTimer(0)
	defer t.Stop()

	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.C:
		}

		if !f.updatePingInterval() {
			return errIdle
		}

		t.Reset(f.pingInterval)
		number, waited := s.nextPing(f.cache.now())
		switch {
		case waited > pongTimeout:
			return errNoResponse
		case number == 0:
			continue
		}

		if err := st.Send(&pb.FollowRequest{Shard: f.shard, Ping: number, EndSlot: s.endSlot}); err != nil {
			return err
		}
	}
}

// nextPing returns the sequence number for the next ping. If the previous ping is still unacknowledged, it returns 0 and that ping's
// age.
func (s *eventStream) nextPing(now int64) (number uint64, waited time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.awaitingPong {
		return 0, time.Duration(now - s.sent)
	}

	s.number++
	s.sent = now
	s.awaitingPong = true
	return s.number, 0
}

// recordPong records a pong. It returns false if the pong does not belong to the last ping.
func (s *eventStream) recordPong(pong uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.awaitingPong || pong != s.number {
		return false
	}

	s.awaitingPong = false
	s.confirmedAt.Store(s.sent)
	return true
}
