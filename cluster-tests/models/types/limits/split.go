package limits

import (
	"maps"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// Divide implements models.Divider. Parent and child both keep all leases, because one lease can cover counters in both shards.
func (l *model) Divide(at uint16) (models.Model, func(string) bool) {
	return &model{
		meters:          models.Extract(l.meters, func(k limits.Key, _ *meter) bool { return l.routingSlots[k] >= at }),
		admissions:      models.Extract(l.admissions, func(k limits.Key, _ *admissions) bool { return l.routingSlots[k] >= at }),
		limitsByRequest: models.Extract(l.limitsByRequest, func(_ string, requested []limits.Limit) bool { return requested[0].Home.Slot >= at }),
		leases:          maps.Clone(l.leases),
		routingSlots:    l.routingSlots,
	}, func(key string) bool { return l.routingSlots[limits.Key([]byte(key))] >= at }
}

// CommandSlots implements models.Divider.
func (l *model) CommandSlots(call fsm.Call) (slots []uint16) {
	var requested []limits.Limit
	switch call.Op {
	case limits.OpTake:
		requested = decoded[limits.TakeRequest](call).Limits
	case limits.OpReserve:
		requested = decoded[limits.ReserveRequest](call).Limits
	case limits.OpLease:
		requested = decoded[limits.LeaseRequest](call).Limits
	case limits.OpRecord:
		requested = decoded[limits.RecordRequest](call).Limits
	case limits.OpSettle:
		return decoded[limits.SettleRequest](call).Homes
	case limits.OpReset:
		return decoded[limits.ResetRequest](call).Homes
	}

	for i := range requested {
		slots = append(slots, requested[i].Home.Slot)
	}
	return slots
}

func decoded[Q any, P interface {
	*Q
	Decode([]byte) error
}](call fsm.Call) *Q {
	req := new(Q)
	_ = P(req).Decode(call.Body) // Apply reports unreadable commands
	return req
}

// QuerySlots implements models.Divider. The workloads query only per-client limits.
func (l *model) QuerySlots(op *history.Op) []uint16 {
	return []uint16{routing.Slot("client:" + op.Input.(Op).Request.Client)}
}
