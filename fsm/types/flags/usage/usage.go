// Package usage is the state machine for the feature flag data that is stored in shards: how often each variant was served,
// and the data of experiments.
//
// An experiment's data belongs to a run, and restarting the experiment begins a new run. A unit is a subject of the experiment,
// such as a user. For each run, a shard has one row per unit, which deduplicates exposures and conversions, and one row with
// the totals that the shard has counted. In a split, units move with their slots and the totals stay with the parent, so the
// sum over all shards is unchanged.
package usage

import (
	"cmp"
	"math"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the number of the data type.
const TypeID = 7

// The numbers of the operations. They are stored and must not change.
const (
	OpReport  = 1
	OpExpose  = 2
	OpConvert = 3
	OpDrop    = 4
	OpUsage   = 64
	OpTotals  = 65
)

const (
	// Day is the length of a day in shard time, which is measured in milliseconds.
	Day = 24 * 3600 * 1000
	// RetentionDays is how long usage is kept.
	RetentionDays = 90
	// MaxVariants is the maximum number of variants in the usage of a flag, and in an experiment.
	MaxVariants = 100
)

// Type returns the data type.
func Type() fsm.Type {
	return fsm.Type{
		ID: TypeID, Name: "flags", Slot: rowSlot, Load: loadRow, CallSlots: callSlots, Inherit: inherit, Rewind: rewind,
		Ops: []fsm.Op{
			message.Command(OpReport, "report_usage", report),
			message.Command(OpExpose, "expose", expose),
			message.Command(OpConvert, "convert", convert),
			message.Command(OpDrop, "drop_run", drop).Essential().WholeShard(),
			message.Query(OpUsage, "usage", readUsage),
			message.Query(OpTotals, "totals", totals).WholeShard(),
		},
		Sweep: func(tx *fsm.Tx, key []byte) error {
			if key[0] == runs.Prefix {
				return sweepRun(tx, key)
			}
			return served.Sweep(tx, key)
		},
	}
}

// served holds the daily evaluation counts of each flag. A row has at least one variant, and its variants are ordered from
// least to most recently reported. The row expires RetentionDays after the last report.
var served = message.Table[pb.UsageRow, *pb.UsageRow]{Prefix: 's', ExpiresAt: func(row *pb.UsageRow) fsm.Time {
	return fsm.Time(row.Variants[len(row.Variants)-1].LastMs + RetentionDays*Day)
}}

// report implements OpReport. It adds the reported counts to the current day.
func report(tx *fsm.Tx, req *pb.UsageReport) (*pb.Acknowledged, error) {
	for _, s := range req.Served {
		key := req.RoutingKey() + "/" + s.Key
		row, err := served.GetNoCopy(tx, key)
		if err != nil {
			return nil, err
		}

		// Only a new row needs Put, which also schedules its expiry.
		save := served.PutNoCopy
		if row == nil {
			row = &pb.UsageRow{}
			save = served.Put
		}

		addCount(row, s, int64(tx.Now()))
		save(tx, key, row)
	}

	return &pb.Acknowledged{}, nil
}

// addCount adds s to today's count of its variant. It evicts variants and days that are older than RetentionDays, and the
// least recently reported variants beyond MaxVariants.
func addCount(row *pb.UsageRow, s *pb.Served, now int64) {
	v := &pb.VariantDays{Variant: s.Variant}
	if i := slices.IndexFunc(row.Variants, func(v *pb.VariantDays) bool { return v.Variant == s.Variant }); i >= 0 {
		v = row.Variants[i]
		row.Variants = slices.Delete(row.Variants, i, i+1)
	}

	v.LastMs = now
	row.Variants = append(row.Variants, v)
	for len(row.Variants) > MaxVariants || row.Variants[0].LastMs+RetentionDays*Day <= now {
		row.Variants = row.Variants[1:]
	}

	today := uint32(now / Day)
	if len(v.Days) == 0 || v.Days[len(v.Days)-1] != today {
		v.Days = append(v.Days, today)
		v.Counts = append(v.Counts, 0)
	}

	for v.Days[0]+RetentionDays <= today {
		v.Days = v.Days[1:]
		v.Counts = v.Counts[1:]
	}

	count := &v.Counts[len(v.Counts)-1]
	*count += min(s.Count, math.MaxUint64-*count) // saturate instead of overflowing
}

// rewind implements fsm.Type.Rewind. Counts for days that are now in the future are merged into the count for the new current day.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	today := uint32(r.To / Day)
	moveUsage := func(row *pb.UsageRow) {
		for _, v := range row.Variants {
			fsm.RewindTimes(r.Past, &v.LastMs)
			first := slices.IndexFunc(v.Days, func(day uint32) bool { return day >= today })
			if first < 0 {
				continue
			}

			for _, later := range v.Counts[first+1:] {
				v.Counts[first] += min(later, math.MaxUint64-v.Counts[first])
			}

			v.Days = append(v.Days[:first], today)
			v.Counts = v.Counts[:first+1]
		}
	}

	return cmp.Or(served.Rewind(tx, key, moveUsage), runs.Rewind(tx, key, func(run *pb.RunRow) { fsm.RewindTimes(r.Past, &run.DroppedMs) }))
}

// readUsage implements OpUsage. With Brief, it returns only the two most recently reported variants of each flag, without
// daily counts, which is enough to detect a stale flag.
func readUsage(v *fsm.View, req *pb.UsageQuery) (*pb.UsageRows, error) {
	resp := &pb.UsageRows{NowMs: int64(v.Now())}
	for _, key := range req.Keys {
		row, err := served.Get(v, req.RoutingKey()+"/"+key)
		if err != nil {
			return nil, err
		}

		variants := row.GetVariants()
		if req.Brief {
			variants = variants[max(0, len(variants)-2):]
			for _, variant := range variants {
				variant.Days = nil
				variant.Counts = nil
			}
		}
		resp.Rows = append(resp.Rows, &pb.UsageRow{Variants: variants})
	}

	return resp, nil
}
