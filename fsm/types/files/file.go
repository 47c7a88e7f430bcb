package files

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

var errNoFile = fsm.Errorf(fsm.NotFound, "there is no such file")

// ExpiryOf returns the time at which a file expires, in Unix milliseconds, or 0 for never.
func ExpiryOf(f *state.File) int64 {
	switch {
	case f.Deadline != 0:
		return f.Deadline
	case f.ExpiresAt != 0:
		return max(f.ExpiresAt, f.RetainUntil)
	}
	return 0
}

// exists reports whether a file is visible to clients. f may be nil.
func exists(f *state.File, now fsm.Time) bool {
	if f == nil || f.Phase == state.Phase_DELETED {
		return false
	}
	return ExpiryOf(f) == 0 || ExpiryOf(f) > int64(now)
}

// StateOf returns the state that the API reports for a file.
func StateOf(f *state.File) string {
	switch {
	case f.Phase == state.Phase_REFUSED, f.Phase == state.Phase_DELETED, slices.ContainsFunc(f.Steps, func(s *state.Step) bool { return HasRejected(f, s) }):
		return pb.Refused
	case f.Phase == state.Phase_UPLOADING, f.Kind == state.Kind_PARTIAL:
		return pb.Uploading
	case !IsVerified(f), slices.ContainsFunc(f.Steps, func(s *state.Step) bool { return delaysReady(f, s) }):
		return pb.Processing
	}
	return pb.Ready
}

// IsComplete reports whether f is a regular file that is fully uploaded, and whose content has not been dropped.
func IsComplete(f *state.File) bool {
	return f.Kind == state.Kind_WHOLE && f.Phase == state.Phase_FINISHED
}

// isListed reports whether clients can list a file and address it by id. This includes partial uploads until they are joined,
// because they count against the quota.
func isListed(f *state.File) bool {
	return f.Kind == state.Kind_WHOLE || (f.Kind == state.Kind_PARTIAL && !f.Joined)
}

// find returns the file that ref identifies, or a NotFound error if it does not exist or the client may not read it.
func find(r message.Reader, ref *state.Ref) (*state.File, error) {
	f, err := files.GetNoCopy(r, string(ref.File))
	if err != nil {
		return nil, err
	}
	if !exists(f, r.Now()) || !isListed(f) {
		return nil, errNoFile
	}
	if err := CheckReadable(f, ref); err != nil {
		return nil, err
	}
	return f, nil
}

// CheckReadable returns an error unless the client may read f. The error is NotFound, so that it does not reveal that the file
// exists.
func CheckReadable(f *state.File, ref *state.Ref) error {
	mayRead := ref.User == "" || ref.User == f.Owner || slices.Contains(f.Readers, ref.User)
	if !mayRead || !pattern.Allows(ref.Spaces, f.Space) {
		return errNoFile
	}
	return nil
}

// findWritable returns the file if the client may change it.
func findWritable(r message.Reader, ref *state.Ref) (*state.File, error) {
	f, err := find(r, ref)
	if err == nil && ref.User != "" && ref.User != f.Owner {
		return nil, fsm.Errorf(fsm.NotFound, "the user has no such file: only its owner can change it")
	}
	return f, err
}

func readFile(v *fsm.View, ref *state.Ref) (*state.File, error) { return find(v, ref) }

// readRow returns a file's row in any phase, without access checks. In the result, Accepted reports whether the file exists, that is,
// has neither expired nor been deleted.
func readRow(v *fsm.View, ref *state.Ref) (*state.Appended, error) {
	f, err := files.GetNoCopy(v, string(ref.File))
	return &state.Appended{File: f, Accepted: exists(f, v.Now())}, err
}

// mutate calls edit, which must modify only f. It then stores f and updates all derived state: indexes, usage totals, the pending
// webhook event, the leader's outbox and the expiry.
func mutate(tx *fsm.Tx, f *state.File, edit func()) error {
	oldKeys := indexKeys(f)
	oldTally := tallyOf(f)
	oldCharge := chargeOf(f)
	oldState := StateOf(f)
	edit()

	if StateOf(f) != oldState {
		announceState(tx, f)
	}

	reindex(tx, oldKeys, indexKeys(f))
	if err := countAsPending(tx, f); err != nil {
		return err
	}

	if err := updateUsage(tx, f.Space, oldTally, tallyOf(f)); err != nil {
		return err
	}
	if err := updateOwnerUsage(tx, oldCharge, chargeOf(f)); err != nil {
		return err
	}

	save(tx, f)
	return nil
}

// save stores a file and schedules its next sweep, or deletes the row if it is no longer needed. Unlike mutate, it does not
// update the file's index keys or the usage totals, so they must already be up to date.
func save(tx *fsm.Tx, f *state.File) {
	if canDeleteRow(f) {
		files.Delete(tx, string(f.Id))
		outbox.Delete(tx, string(f.Id))
		return
	}

	if at := nextSweep(f, tx.Now()); at != 0 && (f.SweepAt == 0 || at < f.SweepAt) {
		f.SweepAt = at
		tx.ExpireAt(append([]byte{files.Prefix}, f.Id...), fsm.Time(at))
	}

	files.PutNoCopy(tx, string(f.Id), f)
}

// canDeleteRow reports whether the row of a deleted file is no longer needed.
func canDeleteRow(f *state.File) bool {
	return f.Phase == state.Phase_DELETED && len(f.Segments) == 0 && f.Notice == ""
}

// The field names that can appear in Update.Fields.
const (
	FieldName        = "name"
	FieldServedType  = "served_type"
	FieldTags        = "tags"
	FieldMetadata    = "metadata"
	FieldReaders     = "readers"
	FieldExpiresAt   = "expires_at"
	FieldRetainUntil = "retain_until"
)

func update(tx *fsm.Tx, req *state.Update) (*state.File, error) {
	f, err := findWritable(tx, req.Ref)
	if err != nil {
		return nil, err
	}

	if err := checkTimes(tx, f, req); err != nil {
		return nil, err
	}

	return f, mutate(tx, f, func() {
		for _, field := range req.Fields {
			switch field {
			case FieldName:
				f.Name = req.Changes.Name
			case FieldServedType:
				f.ServedType = req.Changes.ServedType
			case FieldTags:
				f.Tags = req.Changes.Tags
			case FieldMetadata:
				f.Metadata = req.Changes.Metadata
			case FieldReaders:
				f.Readers = req.Changes.Readers
			case FieldExpiresAt:
				f.ExpiresAt, f.ExpirySetAt = req.Changes.ExpiresAt, int64(tx.Now())
			case FieldRetainUntil:
				f.RetainUntil = req.Changes.RetainUntil
			}
		}
	})
}

// dropReader removes ref.User from the readers of a file. Unlike an update, it cannot undo a concurrent change of the other readers.
func dropReader(tx *fsm.Tx, ref *state.Ref) (*state.Empty, error) {
	f, err := find(tx, ref)
	if err != nil {
		return nil, err
	}

	return &state.Empty{}, mutate(tx, f, func() {
		f.Readers = slices.DeleteFunc(f.Readers, func(reader string) bool { return reader == ref.User })
	})
}

// checkTimes returns an error if the client may not set the expiry or retention time in an update.
func checkTimes(tx *fsm.Tx, f *state.File, req *state.Update) error {
	setsExpiry := slices.Contains(req.Fields, FieldExpiresAt)
	setsRetention := slices.Contains(req.Fields, FieldRetainUntil)
	expiry := req.Changes.ExpiresAt

	postponesExpiry := f.ExpiresAt != 0 && (expiry == 0 || expiry > f.ExpiresAt)
	shortensRetention := f.RetainUntil > int64(tx.Now()) && req.Changes.RetainUntil < f.RetainUntil
	switch {
	case (setsExpiry || setsRetention) && (!IsComplete(f) || !IsVerified(f)):
		return fsm.Errorf(fsm.Conflict, "expires_at and retain_until need a file whose upload is complete and whose digest is checked")
	case setsExpiry && expiry != 0 && expiry <= int64(tx.Now()):
		return fsm.Errorf(fsm.Invalid, "expires_at is in the past: delete the file instead")
	case setsExpiry && postponesExpiry && req.Ref.User != "":
		return fsm.Errorf(fsm.Conflict, "a ticket can only make expires_at earlier")
	case setsRetention && shortensRetention && !pattern.Allows(req.AdminOf, f.Space):
		return fsm.Errorf(fsm.Conflict, "only an admin of the space can make retain_until earlier")
	}

	return nil
}

// deleteFile deletes a file. If ref is not restricted to a user or to certain spaces, it can also delete joined partial uploads
// and unfinished derived files, which clients cannot address.
func deleteFile(tx *fsm.Tx, ref *state.Ref) (*state.Empty, error) {
	f, err := files.GetNoCopy(tx, string(ref.File))
	if err != nil {
		return nil, err
	}

	isUnattached := exists(f, tx.Now()) && !isListed(f) && f.Deadline != 0
	if isRestricted := ref.User != "" || len(ref.Spaces) > 0; isRestricted || !isUnattached {
		if f, err = findWritable(tx, ref); err != nil {
			return nil, err
		}
	}

	if ref.KeepComplete && IsComplete(f) {
		return &state.Empty{}, nil
	}
	if f.RetainUntil > int64(tx.Now()) {
		return nil, fsm.Errorf(fsm.Conflict, "the file must be kept until its retain_until")
	}
	return &state.Empty{}, remove(tx, f)
}

// remove marks a file and its derived files as deleted. Later sweeps drop their blobs.
func remove(tx *fsm.Tx, f *state.File) error {
	if err := removeDerived(tx, f); err != nil {
		return err
	}

	return mutate(tx, f, func() {
		wasServed := IsComplete(f)
		releaseKey(tx, f)
		f.Phase = state.Phase_DELETED
		f.Deadline = 0
		f.ExpiresAt = 0
		f.CheckAt = 0

		// The row may remain for days if the webhook is down, so clear all personal data.
		f.Name = ""
		f.Owner = ""
		f.Metadata = nil
		f.Tags = nil
		f.Readers = nil
		f.Words = nil
		f.Steps = nil
		f.Shares = nil
		f.Head = nil
		f.HashState = nil

		if tx.Level() >= ReviewLevel {
			f.Reason = "" // a custom step may have described the content
		}

		switch {
		case wasServed:
			queueWebhook(tx, f, pb.EventDeleted)
		case f.Notice == pb.EventRefused: // its retry timer was cleared above
			wakeLeader(tx, f)
		}
	})
}

func removeDerived(tx *fsm.Tx, f *state.File) error {
	for _, d := range f.Derived {
		derived, err := files.GetNoCopy(tx, string(d.Id))
		if err == nil && derived != nil && derived.Kind == state.Kind_DERIVED {
			err = remove(tx, derived)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
