package sessions

import (
	"crypto/sha256"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/space"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// This file serves saved sessions over gRPC and REST. Unlike in frames, the node hashes the token and marks the data. So a tenant
// can neither reach a key nor forge a mark outside of its namespaces.

const maxNamespace, maxSavedData = 200, 65_000

// frameworks has the values of the field framework.
func frameworks() []string { return []string{"", "scs", "gorilla"} }

// savedRequest is a request for one saved session.
type savedRequest interface {
	GetNamespace() string
	GetToken() string
}

func onNamespace[Q any, P interface {
	*Q
	savedRequest
}](o serve.Op) serve.Op {
	return serve.OnAll(o, func(q *Q) []string { return tenant.Given(P(q).GetNamespace()) }).Since(sessions.TouchSavedLevel)
}

func (s *service) savedOps() []serve.Op {
	return []serve.Op{
		onNamespace[pb.SaveSessionRequest](serve.Planned("SaveSession", 0, serve.Write, serve.Traffic, s.planSaveSession)),
		onNamespace[pb.SavedSessionRequest](serve.Planned("FindSession", 0, serve.Read, serve.Traffic, s.planFindSession)),
		onNamespace[pb.TouchSessionRequest](serve.Planned("TouchSession", 0, serve.Write, serve.Traffic, s.planTouchSession)),
		onNamespace[pb.SavedSessionRequest](serve.Planned("DropSession", 0, serve.Write, serve.Traffic, planDropSession)),
	}
}

// hashOf validates the namespace and the token of a request, and returns the key of the session.
func hashOf(c *check.Fields, q savedRequest) sessions.Hash {
	if q.GetNamespace() != "" {
		c.Add(check.Name("namespace", q.GetNamespace(), maxNamespace))
	}
	if c.Text("token", q.GetToken()) == "" {
		c.Failf("token is required")
	}

	in := space.New("", q.GetNamespace())
	return sha256.Sum256([]byte(in.Token(q.GetToken())))
}

// expiryOf validates a number of seconds, and returns the time after them in the shard of a session.
func (s *service) expiryOf(c *check.Fields, h sessions.Hash, seconds float64) fsm.Time {
	const least = 0.001
	most := serve.Seconds(sessions.MaxLife)
	c.Between("expires_in", seconds, least, most)
	shard, err := serve.ShardAt(s.node, h.Slot())
	c.Add(err)
	return s.node.Now(shard) + fsm.Time(c.Millis("expires_in", seconds, least, most))
}

func (s *service) planSaveSession(q *pb.SaveSessionRequest, w serve.Who) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, q)
	until := s.expiryOf(&c, h, q.ExpiresIn)
	c.AtMost("data", len(q.Data), maxSavedData, "bytes")

	if !slices.Contains(frameworks(), q.Framework) {
		c.Failf("framework is %.40q: use scs or gorilla, or leave it out", q.Framework)
	}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}

	in := space.New(q.Framework, q.Namespace)
	step, err := s.planSave(&pb.SavedSession{TokenHash: h[:], Data: in.Pack(q.Data), ExpiresAtMs: int64(until)}, w)
	step.Finish = savedResult
	return step, err
}

func (s *service) planTouchSession(q *pb.TouchSessionRequest, _ serve.Who) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, q)
	command := &sessions.SaveRequest{Token: h, Until: s.expiryOf(&c, h, q.ExpiresIn)}
	return serve.Step{Slot: h.Slot(), Call: call(sessions.OpTouchSaved, command), Finish: savedResult}, c.Err
}

func planDropSession(q *pb.SavedSessionRequest, _ serve.Who) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, q)
	return serve.Step{Slot: h.Slot(), Call: call(sessions.OpDrop, &sessions.DropRequest{Token: h}), Finish: savedResult}, c.Err
}

func savedResult(d serve.Done) (proto.Message, error) {
	answer, err := savedDone(d)
	saved, _ := answer.(*pb.SavedSession)
	return &pb.SavedSessionResult{Found: saved.GetFound()}, err
}

func (s *service) planFindSession(q *pb.SavedSessionRequest, w serve.Who) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, q)
	step, err := s.planFindSaved(&pb.SavedSession{TokenHash: h[:]}, w)
	c.Add(err)

	read := step.Finish
	step.Finish = func(d serve.Done) (proto.Message, error) {
		answer, err := read(d)
		if saved, _ := answer.(*pb.SavedSession); err == nil && saved.Found {
			return unpacked(saved, q.Namespace)
		}
		return &pb.FoundSession{}, err
	}
	return step, c.Err
}

func unpacked(saved *pb.SavedSession, namespace string) (*pb.FoundSession, error) {
	for _, framework := range frameworks() {
		in := space.New(framework, namespace)
		if data, own := in.Unpack(saved.Data); own {
			return &pb.FoundSession{Found: true, Data: data, ExpiresAt: serve.Timestamp(fsm.Time(saved.ExpiresAtMs)), Framework: framework}, nil
		}
	}
	return nil, serve.Errorf(serve.Conflict, "the session belongs to a user of a store in Go, which has encrypted it: read it with that store")
}
