package sessions

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// topicSigns asks a node for its recent signs.
	topicSigns = "sessions/signs"
	maxSigns   = 100
)

var actNames = [...]string{sessions.Flag: "flag", sessions.AskAgain: "step_up", sessions.EndSession: "revoke"}

// recentSigns has the last suspicious signs that this node saw. It keeps nothing from the profiles of their sessions.
type recentSigns struct {
	mu   sync.Mutex
	list []seenSign // oldest first
}

type seenSign struct {
	session sessions.Key
	sign    sessions.Sign
	act     sessions.Act
	at      fsm.Time
}

// add replaces the same sign of the same session, so that one busy session cannot displace all others.
func (r *recentSigns) add(q sessions.MarkRequest, at fsm.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.list = slices.DeleteFunc(r.list, func(s seenSign) bool { return s.session == q.Session && s.sign == q.Sign })
	if len(r.list) == maxSigns {
		r.list = slices.Delete(r.list, 0, 1)
	}

	r.list = append(r.list, seenSign{q.Session, q.Sign, q.Act, at})
}

// report answers topicSigns.
func (r *recentSigns) report([]byte) ([]byte, error) {
	r.mu.Lock()
	list := slices.Clone(r.list)
	r.mu.Unlock()

	var m pb.ListSignsResponse
	for _, s := range slices.Backward(list) {
		m.Signs = append(m.Signs, &pb.SessionSign{
			SessionId: idOf(s.session).String(), Sign: signNames[s.sign], Action: actNames[s.act], At: serve.Timestamp(s.at),
		})
	}
	return proto.Marshal(&m)
}

// ListSigns implements the service.
func (s *service) ListSigns(ctx context.Context, _ *pb.ListSignsRequest) (*pb.ListSignsResponse, error) {
	t := s.node.Topology()
	if t == nil {
		return nil, serve.ErrNoTopology
	}

	m, answers := &pb.ListSignsResponse{}, s.node.Gather(ctx, topicSigns, nil)
	var all []*pb.SessionSign
	for i := range t.Nodes {
		n := &t.Nodes[i]
		var part pb.ListSignsResponse
		if answer, ok := answers[n.ID]; ok && proto.Unmarshal(answer, &part) == nil {
			all = append(all, part.Signs...)
		} else if n.State != catalog.Removed {
			m.MissingNodes = append(m.MissingNodes, cmp.Or(n.Name, n.ID))
		}
	}

	slices.SortStableFunc(all, func(a, b *pb.SessionSign) int { return b.At.AsTime().Compare(a.At.AsTime()) })
	listed := make(map[string]bool)
	for _, sign := range all {
		if key := sign.SessionId + sign.Sign; !listed[key] && len(m.Signs) < maxSigns {
			listed[key], m.Signs = true, append(m.Signs, sign)
		}
	}
	return m, nil
}

// planRequireStepUp plans the command that makes a session invalid until a step-up.
func (s *service) planRequireStepUp(q *pb.RequireStepUpRequest, w serve.Who) (serve.Step, error) {
	return s.changingLive(q, w, q.SessionId, &pb.RequireStepUpResponse{}, func(k sessions.Key) fsm.Call {
		return call(sessions.OpRequireStepUp, &sessions.GetRequest{Session: k})
	})
}
