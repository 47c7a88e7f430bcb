package sessions_test

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// fakeSessions serves the sessions of a fake cluster. Tests create and revoke sessions here, as if another client did it.
// They can also delay or lose the events.
type fakeSessions struct {
	f *fake.Cluster

	mu             sync.Mutex
	responses      map[string]*pb.HeldValidation // results of validations by token
	numValidations int                           // number of validations
	streamsOpened  int                           // number of streams that were opened
	index          uint64                        // index of the newest event
	streams        map[chan streamMessage]struct{}
	latency        time.Duration // delay of all messages in streams
	streamsHang    bool          // streams stay open, but deliver no messages
	rejectStreams  bool          // new streams are rejected
	cut            chan struct{} // closing it disconnects all open streams
	hold           chan struct{} // if not nil, validation responses are delayed until it is closed
}

// streamMessage is a message in a stream, with the time when it was sent.
type streamMessage struct {
	*pb.FollowResponse
	sentAt time.Time
}

func sentNow(m *pb.FollowResponse) streamMessage { return streamMessage{m, time.Now()} }

// newFakeSessions returns a fake that serves the sessions of all nodes.
func newFakeSessions(f *fake.Cluster) *fakeSessions {
	r := &fakeSessions{
		f: f, responses: make(map[string]*pb.HeldValidation), streams: make(map[chan streamMessage]struct{}),
		cut: make(chan struct{}),
	}

	for _, n := range f.All() {
		f.Mu.Lock()
		n.Serve = r.serve
		n.Follow = r.follow
		f.Mu.Unlock()
	}
	return r
}

// login creates a session and returns its token and its id.
func (r *fakeSessions) login(user string, change func(*pb.HeldSession)) (token, id string) {
	var sessionID sessiontoken.ID
	slot, sum := xxh3.HashString(user)>>48, sha256.Sum256([]byte(user))
	sessionID[0], sessionID[1] = byte(slot>>8), byte(slot)
	copy(sessionID[2:16], sum[:])

	r.mu.Lock()
	defer r.mu.Unlock()

	binary.BigEndian.PutUint64(sessionID[16:], uint64(len(r.responses)+1))
	t := sessiontoken.Token{Kind: sessiontoken.Access, Cluster: sessiontoken.ClusterOf("fake"), Session: sessionID}
	profile, err := proto.Marshal(&pb.SessionProfile{UserId: user})
	if err != nil {
		r.f.T.Fatal(err)
	}

	s := &pb.HeldSession{
		SessionId: sessionID[:], Type: "web", Profile: profile, ExpiresAtMs: time.Now().Add(1000 * time.Hour).UnixMilli(),
		LastSeenAtMs: time.Now().UnixMilli(),
	}

	if change != nil {
		change(s)
	}

	r.responses[t.String()] = &pb.HeldValidation{Valid: true, Session: s}
	return t.String(), sessionID.String()
}

// revoke revokes a session. Tests treat its return as the cluster's acknowledgement of the revocation.
func (r *fakeSessions) revoke(token string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	id := r.responses[token].Session.SessionId
	r.responses[token] = &pb.HeldValidation{Reason: "ended", Session: &pb.HeldSession{SessionId: id, Ended: "revoked"}}
	r.index++
	r.sendEndEvent(sessiontoken.ID(id).String())
}

// sendEndEvent sends the event that a session has ended. Called with mu held.
func (r *fakeSessions) sendEndEvent(id string) {
	for out := range r.streams {
		out <- sentNow(&pb.FollowResponse{Events: []*pb.SessionEvent{{SessionId: id, Event: "ended", Reason: "revoked", Index: r.index}}})
	}
}

// repeatEvent sends the last event again, as a new leader may do.
func (r *fakeSessions) repeatEvent(id string) { r.set(func() { r.sendEndEvent(id) }) }

// set calls change with mu held.
func (r *fakeSessions) set(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
}

// cutStreams disconnects all open streams.
func (r *fakeSessions) cutStreams() {
	r.set(func() {
		close(r.cut)
		r.cut = make(chan struct{})
	})
}

func (r *fakeSessions) validations() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.numValidations
}

// serve handles frames. It only executes validations. All other operations succeed without an effect.
func (r *fakeSessions) serve(req *corepb.FrameRequest) fake.Reaction {
	resp := &corepb.FrameResponse{ShardTimeMs: time.Now().UnixMilli(), Index: 1}
	var hold chan struct{}
	for _, op := range req.Ops {
		var m proto.Message = &pb.RevokedSessions{} // empty, so it is a valid response for any operation
		if op.Method == 64 {                        // methodValidate
			var v pb.PresentedToken
			if err := proto.Unmarshal(op.Request, &v); err != nil {
				r.f.T.Error(err)
			}
			m, hold = r.validate(v.Token)
		}

		b, err := proto.Marshal(m)
		if err != nil {
			r.f.T.Error(err)
		}
		resp.Results = append(resp.Results, &corepb.OpResult{Response: b})
	}

	if hold != nil {
		<-hold
	}
	return fake.Reaction{Responses: []*corepb.FrameResponse{resp}}
}

func (r *fakeSessions) validate(token string) (*pb.HeldValidation, chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.numValidations++
	if v := r.responses[token]; v != nil {
		return v, r.hold
	}
	return &pb.HeldValidation{Reason: "unknown"}, r.hold
}

// follow serves one stream. Messages keep their order.
func (r *fakeSessions) follow(st grpc.BidiStreamingServer[pb.FollowRequest, pb.FollowResponse]) error {
	r.mu.Lock()
	if r.rejectStreams {
		r.mu.Unlock()
		return status.Error(codes.Unavailable, "not the leader")
	}
	out := make(chan streamMessage, 1<<16)
	r.streams[out] = struct{}{}
	r.streamsOpened++
	cut := r.cut
	r.mu.Unlock()
	defer r.set(func() { delete(r.streams, out) })

	go func() {
		for {
			req, err := st.Recv()
			if err != nil {
				return
			}
			out <- sentNow(&pb.FollowResponse{Pong: req.Ping}) // events that were acknowledged earlier are already in out
		}
	}()
	for {
		select {
		case <-st.Context().Done():
			return st.Context().Err()
		case <-cut:
			return status.Error(codes.Unavailable, "no longer the leader")
		case m := <-out:
			r.mu.Lock()
			latency := r.latency
			streamsHang := r.streamsHang
			r.mu.Unlock()

			arrives := time.After(time.Until(m.sentAt.Add(latency)))
			if streamsHang {
				arrives = nil
			}

			select {
			case <-st.Context().Done():
				continue
			case <-cut:
				continue
			case <-arrives:
			}

			if err := st.Send(m.FollowResponse); err != nil {
				return err
			}
		}
	}
}

// validate validates a token with the SDK. An error fails the test immediately.
func validate(t *testing.T, c *client.Client, token string, opts *sessions.ValidateOptions) sessions.Validation {
	t.Helper()
	v, err := c.Sessions().Validate(t.Context(), token, opts)
	if err != nil {
		t.Fatal(fmt.Errorf("validate: %w", err))
	}
	return v
}
