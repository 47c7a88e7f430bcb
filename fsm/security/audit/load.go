package audit

import (
	"bytes"
	"errors"
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

const (
	// keyRestored stores the head row of the most recently restored log, so that a retried restore does not renumber twice.
	keyRestored = "b"
	// maxRenumbered is the maximum number of existing records that a restore renumbers. A restore fails if the live log has
	// more records than this.
	maxRenumbered = 10_000
)

// load merges one row of a restored log into the live log, and adds it to the indexes and totals.
func load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if key[0] == heads.Prefix {
		return renumberExisting(tx, value)
	}
	if key[0] != records.Prefix {
		return nil
	}

	r, err := records.Decode(value)
	if err != nil {
		return err
	}

	h, err := readHead(tx)
	if err != nil {
		return err
	}
	if r.Id == 0 || r.Id > h.LastId || string(key[1:]) != recordKey(r.Id) || partitionMaxBytes[r.Kind] == 0 {
		return fsm.ErrCorrupt
	}
	if old, err := records.GetNoCopy(tx, recordKey(r.Id)); old != nil || err != nil { // already loaded by an earlier attempt
		return err
	}

	heads.PutNoCopy(tx, "", h)
	return insert(tx, partitionOf(h, r), r)
}

// renumberExisting renumbers the existing records so that they follow the restored ones, because listing relies on id order.
func renumberExisting(tx *fsm.Tx, head []byte) error {
	restored, err := heads.Decode(head)
	if err != nil || restored.Retention.GetDays() == 0 || restored.LastId > math.MaxInt64/2 {
		return fsm.ErrCorrupt
	}

	if last, err := tx.Get([]byte(keyRestored)); bytes.Equal(last, head) || (err != nil && !errors.Is(err, kv.ErrNotFound)) {
		return err
	}

	h, err := readHead(tx)
	if err != nil {
		return err
	}

	var existing []*pb.AuditRecord
	if err := records.Each(tx, "", func(_ string, r *pb.AuditRecord) bool {
		existing = append(existing, r)
		return len(existing) <= maxRenumbered
	}); err != nil {
		return err
	}

	if len(existing) > maxRenumbered {
		return fsm.Errorf(fsm.Conflict, "the audit log already has more than %d records: restore the other types with --type", maxRenumbered)
	}

	for _, r := range existing { // newest first, so that a new id never collides with a record that is yet to move
		p := partitionOf(h, r)
		if err := remove(tx, p, r); err != nil {
			return err
		}

		r.Id += restored.LastId
		if err := insert(tx, p, r); err != nil {
			return err
		}
	}

	if h.LastId += restored.LastId; h.Retention.Days == defaultDays {
		h.Retention.Days = restored.Retention.Days
	}

	heads.PutNoCopy(tx, "", h)
	tx.Set([]byte(keyRestored), head)
	return nil
}
