package sessions

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// topicRiskSignals is the gather topic that collects each node's recent risk signals.
	topicRiskSignals = "sessions/signs"
	maxRecentSignals = 100
)

var actionNames = [...]string{sessions.Flag: "flag", sessions.RequireStepUp: "step_up", sessions.EndSession: "revoke"}

// recentSignals holds the latest risk signals that this node detected. It keeps no data from session profiles.
type recentSignals struct {
	mu   sync.Mutex
	list []*pb.SessionSign // newest first
}

// add records a signal. It replaces any earlier signal of the same kind for the session, so that one busy session cannot displace
// all others.
func (r *recentSignals) add(req sessions.MarkRequest, at fsm.Time) {
	signal := &pb.SessionSign{
		SessionId: idOf(req.Session).String(), Sign: signalNames[req.Signal], Action: actionNames[req.Action], At: serve.Timestamp(at),
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.list = slices.DeleteFunc(r.list, func(s *pb.SessionSign) bool { return s.SessionId == signal.SessionId && s.Sign == signal.Sign })
	r.list = slices.Insert(r.list[:min(len(r.list), maxRecentSignals-1)], 0, signal)
}

// report responds to a topicRiskSignals request with this node's recent signals, newest first.
func (r *recentSignals) report([]byte) ([]byte, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return proto.Marshal(&pb.ListSignsResponse{Signs: r.list})
}

// ListSigns implements the service.
func (s *service) ListSigns(ctx context.Context, _ *pb.ListSignsRequest) (*pb.ListSignsResponse, error) {
	m := &pb.ListSignsResponse{}
	var all []*pb.SessionSign
	m.MissingNodes = serve.GatherEach(ctx, s.node, topicRiskSignals, nil, func(_ string, resp []byte) error {
		var part pb.ListSignsResponse
		if err := proto.Unmarshal(resp, &part); err != nil {
			return err
		}
		all = append(all, part.Signs...)
		return nil
	})

	slices.SortStableFunc(all, func(a, b *pb.SessionSign) int { return b.At.AsTime().Compare(a.At.AsTime()) })
	listed := make(map[string]bool)
	for _, signal := range all {
		if key := signal.SessionId + signal.Sign; !listed[key] && len(m.Signs) < maxRecentSignals {
			listed[key], m.Signs = true, append(m.Signs, signal)
		}
	}
	return m, nil
}

// planRequireStepUp plans the command that makes a session invalid until the user reauthenticates (a step-up).
func (s *service) planRequireStepUp(req *pb.RequireStepUpRequest, w serve.RequestIdentity) (serve.Step, error) {
	return s.planWriteLive(w, req.SessionId, &pb.RequireStepUpResponse{}, func(k sessions.Key) fsm.Call {
		return call(sessions.OpRequireStepUp, &sessions.GetRequest{Session: k})
	})
}
