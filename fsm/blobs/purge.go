package blobs

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
)

// The numbers of the operations that free the disk space of dropped blobs before their grace period ends. They need
// fsm.IsolationLevel.
const (
	OpPurge       = 60  // Purge → Nothing
	OpListDropped = 123 // ListDropped → Dropped
)

// droppedPageSize is the maximum number of records that OpListDropped scans.
const droppedPageSize = 1000

// isPurgeable reports whether a blob is dropped, and still occupies disk space during its grace period.
func isPurgeable(r *state.Record) bool {
	return r.GetPhase() == state.Record_DROPPED && r.Blocks > 0
}

// listDropped scans up to droppedPageSize blob records, and returns the ids of the purgeable blobs and the cursor for the next page.
func listDropped(v *fsm.View, req *state.ListDropped) (*state.Dropped, error) {
	found := &state.Dropped{}
	scanned := 0
	err := records.Each(v, string(req.After), func(id string, r *state.Record) bool {
		if isPurgeable(r) {
			found.Blobs = append(found.Blobs, []byte(id))
		}

		scanned++
		if scanned == droppedPageSize {
			found.Next = []byte(id)
		}
		return scanned < droppedPageSize
	})

	return found, err
}

// purge deletes a dropped blob before its grace period ends. It is idempotent.
func purge(tx *fsm.Tx, req *state.Purge) (*state.Nothing, error) {
	r, err := records.GetNoCopy(tx, string(req.Blob))
	if err != nil {
		return nil, err
	}

	if !isPurgeable(r) {
		return &state.Nothing{}, nil
	}
	return &state.Nothing{}, deleteRows(tx, req.Blob, r)
}
