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

// This file serves saved sessions over gRPC and REST. Here the node, not the SDK, hashes the token and tags the data with its
// namespace, so a tenant can neither reach keys nor forge tags outside its own namespaces.

const maxNamespace, maxSavedData = 200, 65_000

// frameworks returns the valid values of the framework field.
func frameworks() []string { return []string{"", "scs", "gorilla"} }

// savedRequest is a request for one saved session.
type savedRequest interface {
	GetNamespace() string
	GetToken() string
}

// onNamespace returns o, changed to be authorized against the request's namespace and to require the feature level
// sessions.TouchSavedLevel.
func onNamespace[Q any, P interface {
	*Q
	savedRequest
}](o serve.Op) serve.Op {
	return serve.OnAll(o, func(req *Q) []string { return tenant.NonEmpty(P(req).GetNamespace()) }).Since(sessions.TouchSavedLevel)
}

func (s *service) savedOps() []serve.Op {
	return []serve.Op{
		onNamespace[pb.SaveSessionRequest](serve.Planned("SaveSession", 0, serve.Write, serve.Traffic, s.planSaveSession)).ReplaysCommands(),
		onNamespace[pb.SavedSessionRequest](serve.Planned("FindSession", 0, serve.Read, serve.Traffic, s.planFindSession)),
		onNamespace[pb.TouchSessionRequest](serve.Planned("TouchSession", 0, serve.Write, serve.Traffic, s.planTouchSession)).ReplaysCommands(),
		onNamespace[pb.SavedSessionRequest](serve.Planned("DropSession", 0, serve.Write, serve.Traffic, planDropSession)).ReplaysCommands(),
	}
}

// hashOf validates the namespace and the token of a request, and returns the key of the session.
func hashOf(c *check.Fields, req savedRequest) sessions.Hash {
	if req.GetNamespace() != "" {
		c.Add(check.Name("namespace", req.GetNamespace(), maxNamespace))
	}
	if c.Text("token", req.GetToken()) == "" {
		c.Failf("token is required")
	}

	sp := space.New("", req.GetNamespace())
	return sha256.Sum256([]byte(sp.Token(req.GetToken())))
}

// expiryOf validates expires_in and converts it to an absolute time on the clock of the session's shard.
func (s *service) expiryOf(c *check.Fields, h sessions.Hash, seconds float64) fsm.Time {
	const minSeconds = 0.001
	maxSeconds := serve.Seconds(sessions.MaxLife)
	c.Between("expires_in", seconds, minSeconds, maxSeconds)
	shard, err := serve.ShardAt(s.node, h.Slot())
	c.Add(err)
	return s.node.Now(shard) + fsm.Time(c.Millis("expires_in", seconds, minSeconds, maxSeconds))
}

func (s *service) planSaveSession(req *pb.SaveSessionRequest, w serve.RequestIdentity) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, req)
	until := s.expiryOf(&c, h, req.ExpiresIn)
	c.AtMost("data", len(req.Data), maxSavedData, "bytes")

	if !slices.Contains(frameworks(), req.Framework) {
		c.Failf("framework is %.40q: use scs or gorilla, or leave it out", req.Framework)
	}
	if c.Err != nil {
		return serve.Step{}, c.Err
	}

	sp := space.New(req.Framework, req.Namespace)
	step, err := s.planSave(&pb.SavedSession{TokenHash: h[:], Data: sp.Pack(req.Data), ExpiresAtMs: int64(until)}, w)
	step.FastPath = savedResult
	return step, err
}

func (s *service) planTouchSession(req *pb.TouchSessionRequest, _ serve.RequestIdentity) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, req)
	command := &sessions.SaveRequest{Token: h, Until: s.expiryOf(&c, h, req.ExpiresIn)}
	return serve.Step{Slot: h.Slot(), Call: call(sessions.OpTouchSaved, command), FastPath: savedResult}, c.Err
}

func planDropSession(req *pb.SavedSessionRequest, _ serve.RequestIdentity) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, req)
	return serve.Step{Slot: h.Slot(), Call: call(sessions.OpDrop, &sessions.DropRequest{Token: h}), FastPath: savedResult}, c.Err
}

func savedResult(d serve.StepResult) (proto.Message, error) {
	resp, err := finishSaved(d)
	saved, _ := resp.(*pb.SavedSession)
	return &pb.SavedSessionResult{Found: saved.GetFound()}, err
}

func (s *service) planFindSession(req *pb.SavedSessionRequest, w serve.RequestIdentity) (serve.Step, error) {
	var c check.Fields
	h := hashOf(&c, req)
	step, err := s.planFindSaved(&pb.SavedSession{TokenHash: h[:]}, w)
	c.Add(err)

	read := step.FastPath
	step.FastPath = func(d serve.StepResult) (proto.Message, error) {
		resp, err := read(d)
		if saved, _ := resp.(*pb.SavedSession); err == nil && saved.Found {
			return unpackSaved(saved, req.Namespace)
		}
		return &pb.FoundSession{}, err
	}
	return step, c.Err
}

// unpackSaved strips the namespace tag from a saved session, and reports which framework the tag belongs to.
func unpackSaved(saved *pb.SavedSession, namespace string) (*pb.FoundSession, error) {
	for _, framework := range frameworks() {
		sp := space.New(framework, namespace)
		if data, ok := sp.Unpack(saved.Data); ok {
			return &pb.FoundSession{Found: true, Data: data, ExpiresAt: serve.Timestamp(fsm.Time(saved.ExpiresAtMs)), Framework: framework}, nil
		}
	}
	return nil, serve.Errorf(serve.Conflict, "the session belongs to a user of a store in Go, which has encrypted it: read it with that store")
}
