package files

import (
	"encoding/binary"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// DaysKept is the number of days for which daily totals are kept.
const DaysKept = 30

// tally is one file's contribution to the usage of its space. files and bytes count complete files, otherBytes counts unfinished
// uploads and derived files, and notices counts pending webhook events.
type tally struct {
	contentType                                  string
	files, bytes, otherBytes, uploading, notices int64
}

func tallyOf(f *state.File) tally {
	t := storageTallyOf(f)
	if f.Notice != "" {
		t.notices = 1
	}
	return t
}

// storageTallyOf returns a file's tally, excluding its pending webhook event. An unfinished upload is charged for its full
// declared length, unless it is Unreserved.
func storageTallyOf(f *state.File) tally {
	reservedBytes := max(f.Size, f.Offset)
	if f.Unreserved {
		reservedBytes = f.Offset
	}

	switch {
	case f.Phase == state.Phase_DELETED, f.Phase == state.Phase_REFUSED, f.Kind == state.Kind_PARTIAL && f.Joined:
		return tally{}
	case f.Kind == state.Kind_DERIVED:
		return tally{otherBytes: reservedBytes}
	case f.Kind == state.Kind_PARTIAL, f.Phase == state.Phase_UPLOADING:
		return tally{otherBytes: reservedBytes, uploading: 1}
	}
	return tally{contentType: f.ContentType, files: 1, bytes: f.Size}
}

// usage converts the tally to a usage delta. sign is 1 to add the tally, or -1 to subtract it.
func (t tally) usage(sign int64) *state.Usage {
	return &state.Usage{
		OtherBytes: sign * t.otherBytes, Uploading: sign * t.uploading, Notices: sign * t.notices,
		Types: []*state.TypeUsage{{ContentType: t.contentType, Files: sign * t.files, Bytes: sign * t.bytes}},
	}
}

// MergeUsage adds the totals of part, which may be nil, to sum.
func MergeUsage(sum, part *state.Usage) {
	sum.OtherBytes += part.GetOtherBytes()
	sum.Uploading += part.GetUploading()
	sum.Notices += part.GetNotices()

	for _, t := range part.GetTypes() {
		i := slices.IndexFunc(sum.Types, func(other *state.TypeUsage) bool { return other.ContentType == t.ContentType })
		if i < 0 {
			i = len(sum.Types)
			sum.Types = append(sum.Types, &state.TypeUsage{ContentType: t.ContentType})
		}
		sum.Types[i].Files += t.Files
		sum.Types[i].Bytes += t.Bytes
	}

	sum.Types = slices.DeleteFunc(sum.Types, func(t *state.TypeUsage) bool { return t.Files == 0 && t.Bytes == 0 })
}

// updateUsage updates the usage of a space after a file's tally has changed.
func updateUsage(tx *fsm.Tx, space string, before, after tally) error {
	if before == after {
		return nil
	}

	if err := addUsage(tx, space, before.usage(-1), after.usage(1)); err != nil {
		return err
	}
	return startBackfill(tx, space)
}

func addUsage(tx *fsm.Tx, space string, parts ...*state.Usage) error {
	sum, err := usages.GetNoCopy(tx, space)
	if err != nil {
		return err
	}
	if sum == nil {
		sum = &state.Usage{}
	}

	for _, part := range parts {
		MergeUsage(sum, part)
	}

	if len(sum.Types) == 0 && sum.OtherBytes == 0 && sum.Uploading == 0 && sum.Notices == 0 {
		usages.Delete(tx, space)
	} else {
		usages.PutNoCopy(tx, space, sum)
	}
	return nil
}

func dayKey(space string, day uint32) string {
	return string(binary.BigEndian.AppendUint32([]byte(space+"\x00"), day))
}

// updateDailyTotals calls count to update today's totals for the file's space. It ignores partial uploads and derived files.
func updateDailyTotals(tx *fsm.Tx, f *state.File, count func(*state.Day)) error {
	if f.Kind != state.Kind_WHOLE {
		return nil
	}

	today := uint32(tx.Now() / Day)
	d, err := days.Get(tx, dayKey(f.Space, today))
	if err != nil {
		return err
	}
	if d == nil {
		d = &state.Day{Day: today, KeepUntil: int64(today+DaysKept) * Day}
	}

	count(d)
	days.Put(tx, dayKey(f.Space, today), d)
	return nil
}

// MergeDay adds part to sum.
func MergeDay(sum, part *state.Day) {
	sum.Started += part.GetStarted()
	sum.Finished += part.GetFinished()
	sum.Bytes += part.GetBytes()
}

func readUsage(v *fsm.View, req *state.ReadUsage) (*state.Totals, error) {
	usage, err := usages.GetNoCopy(v, req.Space)
	if err != nil {
		return nil, err
	}
	pending, err := blobs.Pending(v, req.Space)
	if err != nil {
		return nil, err
	}

	totals := &state.Totals{Usage: usage, PendingBytes: pending}
	for daysAgo := range req.Days {
		d, err := days.Get(v, dayKey(req.Space, uint32(v.Now()/Day)-daysAgo))
		if err != nil {
			return nil, err
		}
		if d != nil {
			totals.Days = append(totals.Days, d)
		}
	}
	return totals, nil
}
