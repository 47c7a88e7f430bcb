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

// feed follows the session events of one shard while callers use MaxStale.
type feed struct {
	k     *cache
	shard uint32
	// lowest and highest bound the slots of the entries. They are guarded by k.mu.
	lowest, highest uint16
	// wanted is the smallest MaxStale since look last read it; 0 if there was none.
	wanted  atomic.Int64
	running atomic.Bool

	mu     sync.Mutex
	stream *eventStream // nil while no stream is complete
	byUser map[UserKey][]*cached

	// Only used by run and ping.
	every time.Duration // interval between pings
	last  int64         // when MaxStale was last used
}

// eventStream is one stream of events from a shard's leader.
//
// Before the leader answers a ping, it confirms its leadership and sends the events of all changes that were
// acknowledged before the ping arrived. So after the client has processed a pong and the events before it, every
// remaining entry was valid when the ping was sent. This only holds for entries that were created after the first pong
// of the stream, because no event can have been missed since then. When the stream breaks or hangs, confirmed stops and
// the entries age. An entry never moves to another stream.
//
// A split ends the stream. If the client then asks the shard about a session that has moved, the leader sends an event
// for it before the next pong.
type eventStream struct {
	confirmed atomic.Int64 // when the last answered ping was sent

	mu     sync.Mutex
	number uint64 // number of the last ping
	sent   int64  // when the last ping was sent
	open   bool   // the last ping is not answered yet
}

const (
	// pingsInBound is the number of pings within the smallest MaxStale.
	pingsInBound = 4
	minPing      = 10 * time.Millisecond
	maxPing      = time.Second
	// pongPatience is how long a ping may be unanswered before the feed opens a new stream.
	pongPatience = time.Second
	// feedIdle is how long a shard is followed after the last use of MaxStale.
	feedIdle = time.Minute
)

// noteMaxStale records a caller's MaxStale. It is on the hot path, so it only writes if the value changes.
func (f *feed) noteMaxStale(bound time.Duration) {
	if w := f.wanted.Load(); w == 0 || int64(bound) < w {
		f.wanted.Store(int64(bound))
	}
}

// add adds an entry to the index. Its validation begins now.
func (f *feed) add(e *cached) {
	f.mu.Lock()
	defer f.mu.Unlock()
	e.begun = f.k.now()
	e.stream = f.stream
	user := userOf(e.id)
	f.byUser[user] = append(f.byUser[user], e)
}

// remove removes an entry from the index.
func (f *feed) remove(e *cached) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.keep(userOf(e.id), func(other *cached) bool { return other != e })
}

// keep removes the entries of a user for which stays returns false. Called with mu held.
func (f *feed) keep(user UserKey, stays func(*cached) bool) {
	list := slices.DeleteFunc(f.byUser[user], func(e *cached) bool { return !stays(e) })
	if len(list) == 0 {
		delete(f.byUser, user)
	} else {
		f.byUser[user] = list
	}
}

// end invalidates the entries of a session or, if id is nil, of all sessions of a user. This includes entries whose
// validation is still in progress.
func (f *feed) end(user UserKey, id *sessiontoken.ID) {
	var dead []*cached
	f.mu.Lock()
	f.keep(user, func(e *cached) bool {
		if id != nil && e.id != *id {
			return true
		}
		e.dead.Store(true)
		dead = append(dead, e)
		return false
	})

	f.mu.Unlock()
	f.k.bury(dead)
}

// follow starts the feed if it is not running.
func (f *feed) follow() {
	if !f.running.Load() && f.running.CompareAndSwap(false, true) {
		f.k.c.Go(f.run)
	}
}

var (
	errIdle     = errors.New("MaxStale is not in use")
	errNoAnswer = errors.New("the node does not respond")
)

// run follows the shard until MaxStale is no longer used or the client is closed.
func (f *feed) run(ctx context.Context) {
	defer f.running.Store(false)
	f.every, f.last = maxPing, f.k.now()

	f.k.c.Follow(ctx, f.shard, func(ctx context.Context, leader grpc.ClientConnInterface) bool {
		err := f.listen(ctx, leader)
		f.mu.Lock()
		f.stream = nil
		f.mu.Unlock()
		return !errors.Is(err, errIdle) && f.look()
	})
}

// look adjusts the interval of pings to the recent values of MaxStale. It returns false if MaxStale was not used for
// feedIdle.
func (f *feed) look() bool {
	now := f.k.now()
	if bound := time.Duration(f.wanted.Swap(0)); bound > 0 {
		f.last = now
		f.every = max(minPing, min(bound/pingsInBound, maxPing))
	}
	return now-f.last < int64(feedIdle)
}

// events is a stream of events from a shard's leader.
type events = grpc.BidiStreamingClient[pb.FollowRequest, pb.FollowResponse]

// listen follows one stream until it ends.
func (f *feed) listen(ctx context.Context, leader grpc.ClientConnInterface) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	st, err := pb.NewSessionsClient(leader).Follow(ctx)
	if err != nil {
		return err
	}

	s := &eventStream{}
	var pings sync.WaitGroup
	pings.Go(func() { cancel(f.ping(ctx, st, s)) })
	defer pings.Wait()

	for {
		r, err := st.Recv()
		if err != nil {
			cancel(err)
			return context.Cause(ctx)
		}

		for _, e := range r.Events {
			f.happened(e)
		}

		if s.answered(r.Pong) {
			f.mu.Lock()
			f.stream = s
			f.mu.Unlock()
		}
	}
}

// happened invalidates the entries of the session in an event.
func (f *feed) happened(e *pb.SessionEvent) {
	if e.Event == "created" {
		return
	}
	if id, err := sessiontoken.ParseID(e.SessionId); err == nil {
		f.end(userOf(id), &id)
	}
}

// ping sends pings and returns the reason why it stopped.
func (f *feed) ping(ctx context.Context, st events, s *eventStream) error {
	t := time.NewTimer(0)
	defer t.Stop()

	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-t.C:
		}

		if !f.look() {
			return errIdle
		}

		t.Reset(f.every)
		number, waited := s.next(f.k.now())
		switch {
		case waited > pongPatience:
			return errNoAnswer
		case number == 0:
			continue
		}

		if err := st.Send(&pb.FollowRequest{Shard: f.shard, Ping: number}); err != nil {
			return err
		}
	}
}

// next returns the number of the next ping. If the last one is not answered yet, it returns 0 and how long ago it was
// sent.
func (s *eventStream) next(now int64) (number uint64, waited time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.open {
		return 0, time.Duration(now - s.sent)
	}

	s.number++
	s.sent = now
	s.open = true
	return s.number, 0
}

// answered records a pong. It returns false if the pong does not belong to the last ping.
func (s *eventStream) answered(pong uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.open || pong != s.number {
		return false
	}

	s.open = false
	s.confirmed.Store(s.sent)
	return true
}
