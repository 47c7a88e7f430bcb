package sessions

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"sync"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// EventKind is the kind of an event.
type EventKind string

// The kinds of events. EventFollowed and EventLost are about the event stream of a shard, all others about a session.
const (
	EventCreated    EventKind = "created"
	EventEnded      EventKind = "ended"
	EventChanged    EventKind = "changed"
	EventSuspicious EventKind = "suspicious"
	// EventFollowed means that the shard's event stream is established: every event is delivered until the next EventLost.
	EventFollowed EventKind = "followed"
	// EventLost means that events of a shard may be missing from now on, until the next EventFollowed.
	EventLost EventKind = "lost"
)

// Event is an event that Watch yields.
type Event struct {
	Kind      EventKind
	SessionID string
	// UserID is the session's user. It is empty if the shard's leader does not have the key to decrypt it.
	UserID string
	// User identifies the user even if UserID is empty. Compare it with UserKeyOf.
	User UserKey
	// Reason is an EndReason for EventEnded. For EventSuspicious it is network_changed, two_networks, device_changed or
	// validation_burst.
	Reason string
	// At is the shard time of the event. Index is the index, in the Raft log of Shard, of the entry that caused the event. One
	// entry can cause several events.
	At    time.Time
	Shard uint32
	Index uint64
	// Err is the reason for an EventLost. It matches *client.Error.
	Err error
}

const (
	// watchPingInterval is the interval at which the leader must confirm its leadership.
	watchPingInterval = 5 * time.Second
	// watchIdleTimeout is how long the leader may be silent before the watcher opens a new stream.
	watchIdleTimeout = 2 * watchPingInterval
)

// Watch yields the events of all sessions in the cluster from now on, until ctx ends or the client is closed. The
// events of one user arrive in order, because they come from one shard. Events of different shards may arrive in any
// order. No event arrives twice.
//
// Events can be lost when a shard changes its leader or splits, when the connection breaks, or when the caller consumes events too
// slowly. Watch then reconnects, and yields an EventLost before the gap and an EventFollowed after it. After a split, the new
// shard's first event is an EventLost, and it arrives before the parent shard's next EventFollowed. If you must not miss a change,
// read the state with Get, List or ListHistory after an EventFollowed.
//
// If the nodes reject the client's credentials, each connection attempt yields an EventLost with a client.ErrUnauthenticated or a
// client.ErrPermission.
func (s *Service) Watch(ctx context.Context) iter.Seq[Event] {
	return func(yield func(Event) bool) {
		if !s.c.WaitOnline(ctx) {
			return
		}

		ctx, stop := context.WithCancel(ctx)
		out := make(chan Event)

		var watchers sync.WaitGroup
		var start func(span)
		start = func(part span) {
			w := &watcher{span: part, c: s.c, out: out, start: start}
			watchers.Go(func() { s.c.Subscribe(ctx, part.shard, w.listen) })
		}

		for _, part := range allSpans(s.c) {
			start(part)
		}

		done := make(chan struct{})
		go func() {
			watchers.Wait()
			close(done)
		}()
		defer func() {
			stop()
			<-done
		}()

		for {
			select {
			case e := <-out:
				if !yield(e) {
					return
				}
			case <-done: // ctx has ended or the client is closed
				return
			}
		}
	}
}

// watcher follows one shard's events across leader changes.
type watcher struct {
	span
	c         *conn.Conn
	start     func(span) // starts the watcher of another shard
	out       chan<- Event
	lastIndex uint64 // highest index of the events that were yielded
}

func (w *watcher) emit(ctx context.Context, e Event) {
	e.Shard = cmp.Or(e.Shard, w.shard)
	if ctx.Err() != nil {
		return // checked first, because the select below could still send after ctx is done
	}

	select {
	case w.out <- e:
	case <-ctx.Done():
	}
}

// listen follows one leader until the stream ends. First it starts watchers for shards that have split off. Doing that
// between two streams keeps the events of a user in order.
func (w *watcher) listen(ctx context.Context, leader grpc.ClientConnInterface) (reconnect bool) {
	parts := w.divide(w.c)
	w.span = parts[0]

	for _, part := range parts[1:] {
		w.emit(ctx, Event{Kind: EventLost, Shard: part.shard, Err: fmt.Errorf("%w: it has just split from shard %d", conn.ErrUnavailable, w.shard)})
		w.start(part)
	}

	if followed, err := w.follow(ctx, leader); followed {
		w.emit(ctx, Event{Kind: EventLost, Err: conn.FromStream(err)})
	} else if denial := conn.AsAuthError(err); denial != nil {
		w.emit(ctx, Event{Kind: EventLost, Err: denial})
	}
	return true
}

// follow reads events until the stream closes. It reports whether the leader acknowledged any ping, and why the stream closed.
func (w *watcher) follow(ctx context.Context, leader grpc.ClientConnInterface) (followed bool, err error) {
	// The stream must not have the caller's deadline: the node would end the stream at that time, which looks like a lost
	// connection.
	stream, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancel(nil)
	defer context.AfterFunc(ctx, func() { cancel(context.Cause(ctx)) })()

	st, err := pb.NewSessionsClient(leader).Follow(stream)
	if err != nil {
		return false, err
	}

	var pings sync.WaitGroup
	defer pings.Wait()
	defer cancel(nil)

	pings.Go(func() { w.ping(stream, st) })
	idleTimer := time.AfterFunc(watchIdleTimeout, func() { cancel(errNoResponse) })
	defer idleTimer.Stop()

	for {
		resp, err := st.Recv()
		if err != nil {
			cancel(err)
			return followed, context.Cause(stream)
		}

		idleTimer.Stop() // time spent in the caller's loop body is not leader inactivity

		// A new leader may repeat events of the previous one. All events of one log entry are in the same response.
		lastYielded := w.lastIndex
		for _, e := range resp.Events {
			if e.Index > lastYielded {
				w.emit(ctx, eventFromProto(e))
				w.lastIndex = max(w.lastIndex, e.Index)
			}
		}

		if resp.Pong != 0 && !followed {
			followed = true
			w.emit(ctx, Event{Kind: EventFollowed})
		}
		idleTimer.Reset(watchIdleTimeout)
	}
}

// ping sends pings until the stream ends.
func (w *watcher) ping(ctx context.Context, st followClient) {
	for n := uint64(1); ; n++ {
		if st.Send(&pb.FollowRequest{Shard: w.shard, Ping: n, WithUserIds: true, EndSlot: w.end}) != nil {
			return // follow reports the reason
		}

		if sleep.For(ctx, watchPingInterval) != nil {
			return
		}
	}
}

func eventFromProto(m *pb.SessionEvent) Event {
	id, _ := sessiontoken.ParseID(m.SessionId) // an event of this cluster has a valid id
	return Event{
		Kind: EventKind(m.Event), SessionID: m.SessionId, UserID: m.UserId, User: userOf(id),
		Reason: m.Reason, At: conn.TimeOf(m.At), Index: m.Index,
	}
}
