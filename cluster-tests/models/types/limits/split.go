package limits

import (
	"maps"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// Divide implements models.Divider. Both halves remember all leases, whose tokens are counted by counter.
func (l *model) Divide(at uint16) (models.Model, func(string) bool) {
	return &model{
		meters:  models.Extract(l.meters, func(k limits.Key, _ *meter) bool { return l.homes[k] >= at }),
		admits:  models.Extract(l.admits, func(k limits.Key, _ *admissions) bool { return l.homes[k] >= at }),
		learned: models.Extract(l.learned, func(_ string, asked []limits.Limit) bool { return asked[0].Home.Slot >= at }),
		loans:   maps.Clone(l.loans),
		homes:   l.homes,
	}, func(key string) bool { return l.homes[limits.Key([]byte(key))] >= at }
}

// CommandSlots implements models.Divider.
func (l *model) CommandSlots(call fsm.Call) (slots []uint16) {
	var asked []limits.Limit
	switch call.Op {
	case limits.OpTake:
		asked = decoded[limits.TakeRequest](call).Limits
	case limits.OpReserve:
		asked = decoded[limits.ReserveRequest](call).Limits
	case limits.OpLease:
		asked = decoded[limits.LeaseRequest](call).Limits
	case limits.OpRecord:
		asked = decoded[limits.RecordRequest](call).Limits
	case limits.OpSettle:
		return decoded[limits.SettleRequest](call).Homes
	case limits.OpReset:
		return decoded[limits.ResetRequest](call).Homes
	}

	for i := range asked {
		slots = append(slots, asked[i].Home.Slot)
	}
	return slots
}

func decoded[Q any, P interface {
	*Q
	Decode([]byte) error
}](call fsm.Call) *Q {
	q := new(Q)
	_ = P(q).Decode(call.Body) // Apply reports unreadable commands
	return q
}

// QuerySlots implements models.Divider. The queries of the loads are about limits that count by client.
func (l *model) QuerySlots(op *history.Op) []uint16 {
	return []uint16{routing.Slot("client:" + op.Input.(Op).Request.Client)}
}
