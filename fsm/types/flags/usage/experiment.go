package usage

import (
	"cmp"
	"encoding/binary"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

const (
	// MaxMetrics is the maximum number of metrics in an experiment. Each takes one bit of UnitRow.Converted.
	MaxMetrics = 32
	// unitsPerSweep is the maximum number of unit rows that one sweep deletes after an experiment run was dropped.
	unitsPerSweep = 256
)

var (
	runs  = message.Table[pb.RunRow, *pb.RunRow]{Prefix: 'r'}   // this shard's totals, by run
	units = message.Table[pb.UnitRow, *pb.UnitRow]{Prefix: 'u'} // by run and hashed unit
)

func runKey(run uint64) string { return string(binary.BigEndian.AppendUint64(nil, run)) }

func unitKey(req *pb.UnitEvent) string { return runKey(req.Run) + string(req.Unit) }

// getRowsNoCopy returns the run and unit rows that an event refers to, without copying them. unit is nil if the unit has not yet
// been exposed to any variant.
func getRowsNoCopy(tx *fsm.Tx, req *pb.UnitEvent) (run *pb.RunRow, unit *pb.UnitRow, err error) {
	if req.Slot == nil && tx.Slots() != (fsm.SplitState{}).Slots() { // after a split, the unit may belong to another shard
		return nil, nil, fsm.Errorf(fsm.Moved, "the shard has split, and the call does not name its slot")
	}

	run, runErr := runs.GetNoCopy(tx, runKey(req.Run))
	if run == nil {
		run = &pb.RunRow{}
	}

	unit, err = units.GetNoCopy(tx, unitKey(req))
	return run, unit, cmp.Or(runErr, err)
}

// storeRows writes the run and unit rows. If the event carries a hash slot, the unit row stores that slot, and identifies its
// variant by name instead of by an index into run.Arms. The row can then move to a shard whose run.Arms is in a different
// order.
func storeRows(tx *fsm.Tx, req *pb.UnitEvent, run *pb.RunRow, unit *pb.UnitRow) {
	if req.Slot != nil {
		unit.Variant = new(variantOf(run, unit))
		unit.Slot = req.Slot
		unit.Arm = 0
	}

	runs.PutNoCopy(tx, runKey(req.Run), run)
	units.PutNoCopy(tx, unitKey(req), unit)
}

// variantOf returns the variant to which a unit was first exposed. A row has either the variant's name or an index into
// run.Arms.
func variantOf(run *pb.RunRow, unit *pb.UnitRow) string {
	if unit.Variant == nil && int(unit.Arm) < len(run.Arms) {
		return run.Arms[unit.Arm].Variant
	}
	return unit.GetVariant()
}

func armIndex(run *pb.RunRow, variant string) int {
	return slices.IndexFunc(run.Arms, func(a *pb.Arm) bool { return a.Variant == variant })
}

// ensureArm returns a variant's arm, which has its exposure and conversion totals. It creates the arm if necessary.
func ensureArm(run *pb.RunRow, variant string) *pb.Arm {
	if i := armIndex(run, variant); i >= 0 {
		return run.Arms[i]
	}
	run.Arms = append(run.Arms, &pb.Arm{Variant: variant})
	return run.Arms[len(run.Arms)-1]
}

func addConversions(arm *pb.Arm, metric int, n uint32) {
	for len(arm.Conversions) <= metric {
		arm.Conversions = append(arm.Conversions, 0)
	}
	arm.Conversions[metric] += n
}

// expose implements OpExpose. Only a unit's first exposure is counted. A unit that is later exposed to a different variant is
// counted once as a crossover.
func expose(tx *fsm.Tx, req *pb.UnitEvent) (*pb.Recorded, error) {
	run, unit, err := getRowsNoCopy(tx, req)
	if err != nil || run.DroppedMs != 0 {
		return &pb.Recorded{}, err
	}

	first := unit == nil
	switch {
	case first:
		if len(run.Arms) >= MaxVariants && armIndex(run, req.Variant) < 0 {
			return nil, fsm.Errorf(fsm.Conflict, "the experiment has the maximum of %d variants: restart it with fewer", MaxVariants)
		}
		ensureArm(run, req.Variant).Exposures++
		unit = &pb.UnitRow{Arm: uint32(armIndex(run, req.Variant))}
	case variantOf(run, unit) != req.Variant && !unit.Crossed:
		unit.Crossed = true
		run.Crossovers++
	default:
		return &pb.Recorded{}, nil
	}

	storeRows(tx, req, run, unit)
	return &pb.Recorded{Counted: first}, nil
}

// convert implements OpConvert. It counts at most one conversion per unit and metric, and only for a unit that has been
// exposed.
func convert(tx *fsm.Tx, req *pb.UnitEvent) (*pb.Recorded, error) {
	run, unit, err := getRowsNoCopy(tx, req)
	if err != nil || run.DroppedMs != 0 || unit == nil || unit.Converted&(1<<req.Metric) != 0 {
		return &pb.Recorded{}, err
	}

	unit.Converted |= 1 << req.Metric
	addConversions(ensureArm(run, variantOf(run, unit)), int(req.Metric), 1)
	storeRows(tx, req, run, unit)
	return &pb.Recorded{Counted: true}, nil
}

// totals implements OpTotals. It returns this shard's totals for a run.
func totals(v *fsm.View, req *pb.ExperimentRun) (*pb.RunRow, error) {
	return runs.Get(v, runKey(req.Run))
}

// drop implements OpDrop. It replaces a run with a tombstone, and sweepRun deletes the run's units in the background.
func drop(tx *fsm.Tx, req *pb.ExperimentRun) (*pb.Acknowledged, error) {
	key := runKey(req.Run)
	runs.PutNoCopy(tx, key, &pb.RunRow{DroppedMs: int64(tx.Now())})
	tx.ExpireAt(append([]byte{runs.Prefix}, key...), tx.Now())
	return &pb.Acknowledged{}, nil
}

// sweepRun deletes a batch of the units of a dropped run. The run's tombstone stays for a day, so that late exposures are ignored.
func sweepRun(tx *fsm.Tx, key []byte) error {
	id := string(key[1:])
	run, err := runs.Get(tx, id)
	if err != nil || run.GetDroppedMs() == 0 {
		return err
	}

	var keys []string
	err = units.EachIn(tx, id, string(run.Swept), func(k string, _ *pb.UnitRow) bool {
		keys = append(keys, k)
		return len(keys) < unitsPerSweep
	})
	if err != nil {
		return err
	}

	for _, k := range keys {
		units.Delete(tx, k)
	}

	switch tombstoneExpiry := fsm.Time(run.DroppedMs + Day); {
	case len(keys) == unitsPerSweep:
		run.Swept = []byte(keys[len(keys)-1])
		runs.PutNoCopy(tx, id, run)
		tx.ExpireAt(key, tx.Now()+1)
	case tx.Now() < tombstoneExpiry:
		tx.ExpireAt(key, tombstoneExpiry)
	default:
		runs.Delete(tx, id)
	}

	return nil
}
