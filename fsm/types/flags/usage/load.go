package usage

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

const runKeyBytes = 8

// rowSlot implements fsm.Type.Slot.
func rowSlot(key, value []byte) (uint16, bool) {
	if len(key) == 0 {
		return 0, false
	}

	switch key[0] {
	case served.Prefix:
		project, rest, _ := strings.Cut(string(key[1:]), "/")
		env, _, ok := strings.Cut(rest, "/")
		return routing.Slot(project + "/" + env), ok
	case units.Prefix:
		unit, err := units.Decode(value)
		return uint16(unit.GetSlot()), err == nil && unit.Slot != nil
	}
	return 0, false
}

// loadRow implements fsm.Type.Load.
func loadRow(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	switch {
	case len(key) > 1 && key[0] == served.Prefix:
		row, err := served.Decode(value)
		lengthsDiffer := func(v *pb.VariantDays) bool { return len(v.Days) != len(v.Counts) }
		if err != nil || len(row.Variants) == 0 || slices.ContainsFunc(row.Variants, lengthsDiffer) {
			return cmp.Or(err, fmt.Errorf("%w: usage of a flag", fsm.ErrCorrupt))
		}
		served.PutNoCopy(tx, string(key[1:]), row)
		return nil
	case len(key) == 1+runKeyBytes && key[0] == runs.Prefix:
		return loadRun(tx, from, string(key[1:]), value)
	case len(key) > 1+runKeyBytes && key[0] == units.Prefix:
		return loadUnit(tx, string(key[1:]), value)
	}

	return message.ErrUnknownKey
}

// loadRun merges a run's row from a source shard into this shard. Only the one target shard for which from.OwnsFirstSlot is
// true adds the source's totals, so that they are counted once. Every target records the order of the source's arms, which
// loadUnit needs.
func loadRun(tx *fsm.Tx, from fsm.Origin, key string, value []byte) error {
	source, sourceErr := runs.Decode(value)
	run, err := runs.Get(tx, key)
	if err := cmp.Or(sourceErr, err); err != nil {
		return err
	}

	if dropped := max(source.DroppedMs, run.GetDroppedMs()); dropped != 0 {
		runs.PutNoCopy(tx, key, &pb.RunRow{DroppedMs: dropped})
		return nil
	}

	run = cmp.Or(run, &pb.RunRow{})
	run.SourceVariants = nil
	for _, a := range source.Arms {
		if len(a.Conversions) > MaxMetrics {
			return fmt.Errorf("%w: totals of an experiment", fsm.ErrCorrupt)
		}

		run.SourceVariants = append(run.SourceVariants, a.Variant)
		if arm := ensureArm(run, a.Variant); from.OwnsFirstSlot {
			arm.Exposures += a.Exposures
			for metric, n := range a.Conversions {
				addConversions(arm, metric, n)
			}
		}
	}

	if from.OwnsFirstSlot {
		run.Crossovers += source.Crossovers
	}

	runs.PutNoCopy(tx, key, run)
	return nil
}

// loadUnit stores a unit's row from a source shard, replacing its arm index with the name of the variant.
func loadUnit(tx *fsm.Tx, key string, value []byte) error {
	unit, unitErr := units.Decode(value)
	run, err := runs.GetNoCopy(tx, key[:runKeyBytes])
	if err := cmp.Or(unitErr, err); err != nil || run.GetDroppedMs() != 0 {
		return err
	}

	if unit.Variant == nil {
		if int(unit.Arm) >= len(run.GetSourceVariants()) {
			return fmt.Errorf("%w: a unit of an experiment has no variant", fsm.ErrCorrupt)
		}
		unit.Variant = new(run.SourceVariants[unit.Arm])
		unit.Arm = 0
	}

	// A row without a slot may be a stale copy left by an earlier restore, so it must not overwrite an existing row.
	if unit.Slot == nil {
		if other, err := units.GetNoCopy(tx, key); err != nil || other != nil {
			return err
		}
	}

	units.PutNoCopy(tx, key, unit)
	return nil
}
