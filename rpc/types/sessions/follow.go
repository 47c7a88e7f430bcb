package sessions

import (
	"context"
	"fmt"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxEvents is the maximum number of buffered events per follower, which here means a client of Follow, not a Raft follower. If a
// follower falls further behind, its stream is closed and it must reconnect.
const maxEvents = 16 << 10

// Follow implements the service. It streams events in the order in which the shard's leader applies them. Pings let the follower
// check that it is up to date: a pong is sent only after the events of all changes that were acknowledged before the ping was
// sent.
func (s *service) Follow(stream grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}

	replica, ok := s.node.Replica(first.Shard)
	isLeader := ok && replica.IsLeader()
	if !isLeader && len(metadata.ValueFromIncomingContext(stream.Context(), corepb.HeaderRelay)) == 0 {
		return fsm.ErrNotLeader
	}

	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()

	f := &follower{wake: sleep.NewWakeup(), pings: make(chan uint64, 1)}
	if allowed := tenant.From(ctx, access.Read, access.Sessions); !allowed.All() {
		f.userID = s.userID
		f.maySee = allowed.Has
	} else if first.WithUserIds {
		f.userID = s.userID
	}

	if !first.WithUserIds {
		defer s.caches.add(first.Shard, f)()
	}

	var confirm readBarrier
	if isLeader {
		stop := replica.Watch(f.applied)
		defer stop()
		confirm, err = s.newReadBarrier(ctx, replica, first)
	} else {
		confirm, err = s.followRemote(ctx, first, f)
	}
	if err != nil {
		return err
	}

	f.pings <- first.Ping
	recvDone := make(chan struct{})
	s.streams.Go(func() { // Recv returns at the latest when Follow does
		defer close(recvDone)
		for {
			req, err := stream.Recv()
			if err != nil {
				return
			}

			select {
			case f.pings <- req.Ping:
			case <-ctx.Done():
				return
			}
		}
	})

	for {
		select {
		case <-s.closing:
			return fsm.ErrClosed
		case <-recvDone:
			return nil
		case <-ctx.Done():
			return nil
		case <-f.wake:
			if err := f.send(stream, 0); err != nil {
				return err
			}
		case ping := <-f.pings:
			err := confirm(ctx)
			if err == nil {
				err = f.send(stream, ping)
			}
			if err != nil {
				return err
			}
		}
	}
}

var errSplit = fmt.Errorf("%w: the shard has split: fetch the cluster map and follow both parts", fsm.ErrClosed)

// hasSplit reports whether a shard no longer owns all slots below endSlot, which is a FollowRequest.EndSlot.
func hasSplit(lastSplit fsm.SplitState, endSlot uint32) bool {
	return endSlot > uint32(lastSplit.Slots().Last)+1
}

// readBarrier waits until the events of all acknowledged changes have been reported. It fails once the shard has split or its Raft
// term has changed.
type readBarrier func(context.Context) error

// newReadBarrier returns the readBarrier for a watch of the leader's replica.
func (s *service) newReadBarrier(ctx context.Context, replica serve.Replica, req *pb.FollowRequest) (readBarrier, error) {
	_, term, _ := s.node.Leader(req.Shard)
	lastSplit := replica.Applied().LastSplit
	if known, ok := serve.SlotsOf(s.node, req.Shard); !ok || !lastSplit.Slots().Covers(known) { // uncacheMoved needs a topology that includes the split
		ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
		defer cancel()
		if err := s.node.CatchUp(ctx, req.Shard); err != nil {
			return nil, err
		}
	}

	if hasSplit(lastSplit, req.EndSlot) {
		return nil, errSplit
	}

	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
		defer cancel()

		_, applied, err := replica.Query(ctx, []fsm.Call{call(sessions.OpCounts, &sessions.CountsRequest{})})
		switch _, currentTerm, _ := s.node.Leader(req.Shard); {
		case err != nil:
			return err
		case applied.LastSplit != lastSplit:
			return errSplit
		case currentTerm != term:
			return errBehind
		}
		return nil
	}, nil
}

// follower buffers the unsent events of one Follow stream.
type follower struct {
	mu     sync.Mutex
	events []shardEvent
	behind bool // events were lost, so the stream must close
	wake   sleep.Wakeup
	pings  chan uint64
	userID func(sessions.Event) string // nil if the follower needs no user ids
	maySee func(user string) bool      // authorizes events by user id; nil if the client may see all users
}

// userID returns the user of an event, or "" if this node cannot decrypt the profile.
func (s *service) userID(e sessions.Event) string {
	var profile pb.SessionProfile
	if s.decryptInto([]byte(e.Profile), e.Session.User, profilePart, &profile) != nil {
		return ""
	}
	return profile.UserId
}

// shardEvent is an encoded session event with the index and shard time of its log entry.
type shardEvent struct {
	body  []byte
	index uint64
	at    fsm.Time
}

var errBehind = fmt.Errorf("%w: some events were missed: follow again", fsm.ErrClosed)

// applied is the callback for Replica.Watch. A call with no events signals that the watch has missed events.
func (f *follower) applied(index uint64, at fsm.Time, events []fsm.Event) {
	f.mu.Lock()
	defer f.mu.Unlock()

	for _, e := range events {
		if inject.On(inject.MissSessionEnd) && e.Body[0] == byte(sessions.EventEnded) {
			continue
		}
		if inject.On(inject.MissSessionStart) && e.Body[0] == byte(sessions.EventCreated) && index%8 == 0 {
			continue
		}
		if e.Type == sessions.TypeID && len(f.events) <= maxEvents {
			f.events = append(f.events, shardEvent{e.Body, index, at})
		}
	}

	f.behind = f.behind || len(events) == 0 || len(f.events) > maxEvents
	f.wake.Signal()
}

var eventNames = [...]string{
	sessions.EventCreated: "created", sessions.EventEnded: "ended", sessions.EventChanged: "changed", sessions.EventMarked: "suspicious",
}

var signalNames = [...]string{
	sessions.NetworkChanged: "network_changed", sessions.DeviceChanged: "device_changed", sessions.Burst: "validation_burst",
	sessions.TwoNetworks: "two_networks",
}

// message converts an event to its API form. It returns nil for internal sessions.
func (f *follower) message(body []byte, index uint64, at fsm.Time) (*pb.SessionEvent, error) {
	e, err := sessions.DecodeEvent(body)
	if err != nil || e.Session.User == internalUser {
		return nil, err
	}

	m := &pb.SessionEvent{SessionId: idOf(e.Session).String(), Event: eventNames[e.Kind], Index: index, At: serve.Timestamp(at)}
	if f.userID != nil {
		m.UserId = f.userID(e)
	}

	switch e.Kind {
	case sessions.EventEnded:
		m.Reason = e.Reason.String()
	case sessions.EventMarked:
		m.Reason = signalNames[e.Signal]
	}
	return m, nil
}

// send sends the buffered events, and acknowledges a ping if pong is not 0.
func (f *follower) send(stream grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse], pong uint64) error {
	f.mu.Lock()
	events := f.events
	behind := f.behind
	f.events = nil
	f.mu.Unlock()

	if behind {
		return errBehind
	}

	m := &pb.FollowResponse{Events: make([]*pb.SessionEvent, 0, len(events)), Pong: pong}
	for _, e := range events {
		switch event, err := f.message(e.body, e.index, e.at); {
		case err != nil:
			return err
		case event == nil:
		case f.maySee == nil || f.maySee(event.UserId):
			m.Events = append(m.Events, event)
		case event.UserId == "": // the user is unknown, so the event cannot be authorized; skipping it could leave a stale cache entry
			return errBehind
		}
	}

	if len(m.Events) == 0 && pong == 0 {
		return nil
	}
	return stream.Send(m)
}
