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
	list []recentSignal // oldest first
}

type recentSignal struct {
	session sessions.Key
	signal  sessions.RiskSignal
	action  sessions.RiskAction
	at      fsm.Time
}

// add records a signal. It replaces any earlier signal of the same kind for the session, so that one busy session cannot displace
// all others.
func (r *recentSignals) add(req sessions.MarkRequest, at fsm.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.list = slices.DeleteFunc(r.list, func(s recentSignal) bool { return s.session == req.Session && s.signal == req.Signal })
	if len(r.list) == maxRecentSignals {
		r.list = slices.Delete(r.list, 0, 1)
	}

	r.list = append(r.list, recentSignal{req.Session, req.Signal, req.Action, at})
}

// report responds to a topicRiskSignals request with this node's recent signals, newest first.
func (r *recentSignals) report([]byte) ([]byte, error) {
	r.mu.Lock()
	list := slices.Clone(r.list)
	r.mu.Unlock()

	var m pb.ListSignsResponse
	for _, s := range slices.Backward(list) {
		m.Signs = append(m.Signs, &pb.SessionSign{
			SessionId: idOf(s.session).String(), Sign: signalNames[s.signal], Action: actionNames[s.action], At: serve.Timestamp(s.at),
		})
	}
	return proto.Marshal(&m)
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
