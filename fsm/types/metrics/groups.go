package metrics

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

// tick stores the result of evaluating a group of alerting or recording rules. It is a compare-and-set on the previous evaluation
// time: if two leaders evaluate the group for the same time, only one succeeds and sends notifications.
func tick(tx *fsm.Tx, req *state.Tick) (*state.Empty, error) {
	old, err := groups.Get(tx, string(req.Partition))
	if err != nil {
		return nil, err
	}
	if old.GetTick() != req.Previous || req.Group == nil {
		return nil, fsm.Errorf(fsm.Conflict, "another leader has evaluated the group")
	}

	if old == nil {
		groups.Put(tx, string(req.Partition), req.Group)
	} else {
		groups.PutNoCopy(tx, string(req.Partition), req.Group) // already in the expiry index; the sweep reschedules the row
	}
	return &state.Empty{}, nil
}

// readGroup returns the state of a rule group, or an empty row if none is stored.
func readGroup(v *fsm.View, req *state.Ref) (*state.Group, error) {
	g, err := groups.Get(v, string(req.Partition))
	if g == nil {
		g = &state.Group{}
	}
	return g, err
}
