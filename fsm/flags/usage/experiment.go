package usage

import (
	"encoding/binary"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	pb "github.com/holdfastdb/holdfast/rpc/pb/flags"
)

const (
	// MaxMetrics is the maximum number of metrics of an experiment: the bits of UnitRow.Converted.
	MaxMetrics = 32
	// sweepUnits is how many units of a dropped run one sweep deletes.
	sweepUnits = 256
)

var (
	runs  = message.Table[pb.RunRow, *pb.RunRow]{Prefix: 'r'}
	units = message.Table[pb.UnitRow, *pb.UnitRow]{Prefix: 'u'}
)

func runKey(run uint64) string { return string(binary.BigEndian.AppendUint64(nil, run)) }

func unitKey(q *pb.UnitEvent) string { return runKey(q.Run) + string(q.Unit) }

// borrow returns the rows of an event. unit is nil if the unit was not exposed.
func borrow(tx *fsm.Tx, q *pb.UnitEvent) (run *pb.RunRow, unit *pb.UnitRow, err error) {
	if run, err = runs.Borrow(tx, runKey(q.Run)); err != nil || run == nil {
		return &pb.RunRow{}, nil, err
	}
	unit, err = units.Borrow(tx, unitKey(q))
	return run, unit, err
}

func expose(tx *fsm.Tx, q *pb.UnitEvent) (*pb.Recorded, error) {
	run, unit, err := borrow(tx, q)
	if err != nil || run.DroppedMs != 0 {
		return &pb.Recorded{}, err
	}
	arm := slices.IndexFunc(run.Arms, func(a *pb.Arm) bool { return a.Variant == q.Variant })
	first := unit == nil
	switch {
	case first:
		if arm < 0 {
			if arm = len(run.Arms); arm >= MaxVariants {
				return nil, fsm.Errorf(fsm.Conflict, "the experiment has the maximum of %d variants: restart it with fewer", MaxVariants)
			}
			run.Arms = append(run.Arms, &pb.Arm{Variant: q.Variant})
		}
		run.Arms[arm].Exposures++
		unit = &pb.UnitRow{Arm: uint32(arm)}
	case int(unit.Arm) != arm && !unit.Crossed:
		unit.Crossed = true
		run.Crossovers++
	default:
		return &pb.Recorded{}, nil
	}
	runs.Keep(tx, runKey(q.Run), run)
	units.Keep(tx, unitKey(q), unit)
	return &pb.Recorded{Counted: first}, nil
}

func convert(tx *fsm.Tx, q *pb.UnitEvent) (*pb.Recorded, error) {
	run, unit, err := borrow(tx, q)
	if err != nil || run.DroppedMs != 0 || unit == nil || unit.Converted&(1<<q.Metric) != 0 {
		return &pb.Recorded{}, err
	}
	unit.Converted |= 1 << q.Metric
	arm := run.Arms[unit.Arm]
	for len(arm.Conversions) <= int(q.Metric) {
		arm.Conversions = append(arm.Conversions, 0)
	}
	arm.Conversions[q.Metric]++
	runs.Keep(tx, runKey(q.Run), run)
	units.Keep(tx, unitKey(q), unit)
	return &pb.Recorded{Counted: true}, nil
}

func totals(v *fsm.View, q *pb.ExperimentRun) (*pb.RunRow, error) { return runs.Get(v, runKey(q.Run)) }

// drop ends a run, and leaves the deletion of its units to sweeps.
func drop(tx *fsm.Tx, q *pb.ExperimentRun) (*pb.Acknowledged, error) {
	key := runKey(q.Run)
	runs.Keep(tx, key, &pb.RunRow{DroppedMs: int64(tx.Now())})
	tx.ExpireAt(append([]byte{runs.Prefix}, key...), tx.Now())
	return &pb.Acknowledged{}, nil
}

// sweepRun deletes some units of a dropped run. The run's own row stays for a day, so that late exposures are ignored.
func sweepRun(tx *fsm.Tx, key []byte) error {
	id := string(key[1:])
	run, err := runs.Get(tx, id)
	if err != nil || run.GetDroppedMs() == 0 {
		return err
	}
	var keys []string
	err = units.Each(tx, max(id, string(run.Swept)), func(k string, _ *pb.UnitRow) bool {
		if !strings.HasPrefix(k, id) {
			return false
		}
		keys = append(keys, k)
		return len(keys) < sweepUnits
	})
	if err != nil {
		return err
	}
	for _, k := range keys {
		units.Delete(tx, k)
	}
	switch end := fsm.Time(run.DroppedMs + Day); {
	case len(keys) == sweepUnits:
		run.Swept = []byte(keys[len(keys)-1])
		runs.Keep(tx, id, run)
		tx.ExpireAt(key, tx.Now()+1)
	case tx.Now() < end:
		tx.ExpireAt(key, end)
	default:
		runs.Delete(tx, id)
	}
	return nil
}
