package files

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// The reasons for which the state machine rejects a file. They are stored in rows, so they must not change.
const (
	ReasonDigest       = "its SHA-256 differs from the one that the uploader has given"
	reasonTooManyParts = "it has too many parts: send more bytes with each request"
	reasonCannotAttach = "its file is gone, or has too many derived files"
)

func pageKey(upload []byte, number int) string {
	return string(binary.BigEndian.AppendUint32(slices.Clone(upload), uint32(number)))
}

func readPage(v *fsm.View, req *state.PageRef) (*state.Page, error) {
	page, err := pages.GetNoCopy(v, pageKey(req.File, int(req.Number)))
	if err == nil && page == nil {
		return nil, errNoFile
	}
	return page, err
}

// create creates a file, joining the partial uploads in req.Partials if there are any. If the idempotency key is already in use, it
// returns the existing file or its tombstone instead.
func create(tx *fsm.Tx, req *state.Create) (*state.File, error) {
	f, now := req.File, int64(tx.Now())
	old, err := findKeyed(tx, f.Key)
	if err != nil || exists(old, tx.Now()) {
		return old, err
	}
	if isTombstone(old) && !bytes.Equal(old.Id, req.Replaces) { // the request predates the deletion, and must not undo it
		return old, nil
	}

	partials, err := findPartials(tx, f, req.Partials)
	if err != nil {
		return nil, err
	}

	if old != nil && !isTombstone(old) { // the old file has expired, so release its key
		if err := remove(tx, old); err != nil {
			return nil, err
		}
	}

	if len(f.Key) > 0 {
		byIdempotencyKey.PutNoCopy(tx, string(f.Key), &state.Keyed{File: f.Id})
	}

	for _, partial := range partials {
		// Keep the partial upload's row without its content, so that a retry can find it.
		err := mutate(tx, partial, func() {
			f.Segments = append(f.Segments, partial.Segments...)
			partial.Segments = nil
			partial.Head = nil
			partial.Joined = true
			if tx.Level() >= TakeOverLevel {
				partial.JoinedInto = f.Id
			}
		})
		if err != nil {
			return nil, err
		}
	}

	if len(partials) == 0 {
		f.Segments = []*state.Segment{{Upload: f.Id}}
	}

	f.CreatedAt = now
	f.Position = now
	f.Deadline = now + lifetimeOf(tx, f, req.Ending)
	f.Backfilled = tx.Level() >= OwnersLevel

	reindex(tx, nil, indexKeys(f))
	if err := updateUsage(tx, f.Space, tally{}, tallyOf(f)); err != nil {
		return nil, err
	}
	if err := updateOwnerUsage(tx, charge{}, chargeOf(f)); err != nil {
		return nil, err
	}

	if err := updateDailyTotals(tx, f, func(d *state.Day) { d.Started++ }); err != nil {
		return nil, err
	}
	if req.Ending != nil {
		return f, finish(tx, f, req.Ending)
	}

	save(tx, f)
	return f, nil
}

// lifetimeOf returns how long an unfinished upload is kept after its last byte. end is nil unless the upload is about to finish.
func lifetimeOf(tx *fsm.Tx, f *state.File, end *state.Ending) fsm.Millis {
	switch {
	case f.SingleRequest:
		return singleRequestLifetime
	case f.Offset == 0 && end == nil && tx.Level() >= OwnersLevel:
		return emptyUploadLifetime
	}
	return UploadLifetime
}

// findPartials loads the partial uploads for f, and checks that they can be joined.
func findPartials(tx *fsm.Tx, f *state.File, ids [][]byte) (partials []*state.File, _ error) {
	allPages := 0
	for _, id := range ids {
		p, err := files.GetNoCopy(tx, string(id))
		switch {
		case err != nil:
			return nil, err
		case !exists(p, tx.Now()) || p.Space != f.Space || p.Owner != f.Owner:
			return nil, fsm.Errorf(fsm.NotFound, "a partial upload is gone, or belongs to another space or owner")
		case p.Kind != state.Kind_PARTIAL || p.Phase != state.Phase_FINISHED:
			return nil, fsm.Errorf(fsm.Invalid, "only complete partial uploads can be joined")
		case p.Joined || slices.Contains(partials, p):
			return nil, fsm.Errorf(fsm.Invalid, "a partial upload can be joined only once")
		}

		partials = append(partials, p)
		allPages += len(p.Segments[0].Pages)
	}

	if allPages > maxPages {
		return nil, fsm.Errorf(fsm.Invalid, "cannot join the uploads: %s", reasonTooManyParts)
	}
	return partials, nil
}

// takeOver increments an upload's fencing token, so that the appends of earlier requests fail, and returns the row like readRow.
func takeOver(tx *fsm.Tx, req *state.TakeOver) (*state.Appended, error) {
	f, err := files.GetNoCopy(tx, string(req.File))
	if err != nil || !exists(f, tx.Now()) {
		return &state.Appended{}, err
	}

	// A request with a wrong offset is itself stale, and must not interrupt its successor.
	isStale := req.Offset != nil && *req.Offset != f.Offset
	if f.Phase == state.Phase_UPLOADING && !isStale {
		f.Writer++
		save(tx, f)
	}
	return &state.Appended{File: f, Accepted: true}, nil
}

// appendPart appends a staged blob to an upload. The result's File is nil if the upload no longer exists, and Accepted is false
// if the offset, length or fencing token does not match. In both cases the blob is discarded.
func appendPart(tx *fsm.Tx, req *state.Append) (*state.Appended, error) {
	f, err := files.GetNoCopy(tx, string(req.File))
	if err != nil {
		return nil, err
	}
	if !exists(f, tx.Now()) {
		return &state.Appended{}, blobs.Discard(tx, req.Part.GetBlob())
	}
	if !matchesUpload(f, req) {
		return &state.Appended{File: f}, blobs.Discard(tx, req.Part.GetBlob())
	}

	rejection := req.Refusal
	if rejection == "" && req.Part != nil {
		if rejection, err = addPart(tx, f, req.Part); err != nil {
			return nil, err
		}
	}

	if rejection != "" {
		if err := blobs.Discard(tx, req.Part.GetBlob()); err != nil {
			return nil, err
		}
		return &state.Appended{File: f, Accepted: true}, reject(tx, f, rejection)
	}

	err = mutate(tx, f, func() {
		f.Offset += req.Part.GetSize()
		f.HashState = req.HashState
		f.Head = req.Head
		f.ContentType = req.ContentType
		f.Deadline = int64(tx.Now()) + lifetimeOf(tx, f, req.Ending)

		if req.Length != nil {
			f.Size = *req.Length
			f.Deferred = false
		}
	})
	if err == nil && req.Ending != nil {
		err = finish(tx, f, req.Ending)
	}

	return &state.Appended{File: f, Accepted: true}, err
}

// matchesUpload reports whether an append is consistent with the file's stored offset, length and fencing token.
func matchesUpload(f *state.File, req *state.Append) bool {
	if f.Phase != state.Phase_UPLOADING || f.Offset != req.Offset || f.Writer != req.Writer {
		return false
	}

	size := f.Size
	deferred := f.Deferred
	if req.Length != nil {
		size = *req.Length
		deferred = false
	}

	if !f.Deferred && size != f.Size {
		return false
	}

	end := req.Offset + req.Part.GetSize()
	if deferred {
		return req.Ending == nil
	}
	return end <= size && (end == size) == (req.Ending != nil)
}

// addPart commits the part's staged blob and appends the part to the upload's last page. If the file must be rejected instead,
// it returns the reason.
func addPart(tx *fsm.Tx, f *state.File, part *state.Part) (rejection string, err error) {
	segment := f.Segments[0]
	var page *state.Page

	if count := len(segment.Pages); count > 0 {
		if page, err = pages.GetNoCopy(tx, pageKey(f.Id, count-1)); err != nil {
			return "", err
		}
	}

	needsPage := page == nil || len(page.Parts) == PartsPerPage
	if needsPage && len(segment.Pages) == maxPages {
		return reasonTooManyParts, nil
	}
	if inject.On(inject.LosePart) {
		return "", blobs.Discard(tx, part.Blob)
	}

	kept, err := blobs.Keep(tx, part.Blob, part.Size)
	if err != nil {
		return "", err
	}
	if !kept {
		return "", fsm.Errorf(fsm.Exhausted, "the bytes of a part are no longer stored: send them again")
	}

	if needsPage {
		page = &state.Page{}
		segment.Pages = append(segment.Pages, segment.Size)
	}

	page.Parts = append(page.Parts, part)
	segment.Size += part.Size
	pages.PutNoCopy(tx, pageKey(f.Id, len(segment.Pages)-1), page)
	return "", nil
}

// reject moves a file to the phase REFUSED and drops its content. The row remains for a day, so that the uploader can read the reason.
func reject(tx *fsm.Tx, f *state.File, reason string) error {
	if err := removeDerived(tx, f); err != nil {
		return err
	}

	return mutate(tx, f, func() {
		f.Phase, f.Reason, f.Deadline = state.Phase_REFUSED, reason, int64(tx.Now())+UploadLifetime
		f.HashState = nil
		f.Head = nil
		f.Derived = nil
		f.Shares = nil
		f.RetainUntil = 0
	})
}

// digestMismatch reports whether both digests are known and differ.
func digestMismatch(expected, digest []byte) bool {
	return len(expected) > 0 && len(digest) > 0 && !bytes.Equal(expected, digest)
}

// finish completes a file after its last byte has been stored.
func finish(tx *fsm.Tx, f *state.File, end *state.Ending) error {
	if digestMismatch(f.ExpectedSha256, end.Sha256) {
		return reject(tx, f, ReasonDigest)
	}

	now := int64(tx.Now())
	err := mutate(tx, f, func() {
		f.Phase = state.Phase_FINISHED
		f.FinishedAt = now
		f.Sha256 = end.Sha256
		f.HashState = nil

		if f.Kind != state.Kind_WHOLE {
			return
		}

		f.Deadline = 0
		f.Steps = end.Steps
		f.Announce = end.Announce
		if end.Lifetime != 0 {
			f.ExpiresAt = now + end.Lifetime
			f.ExpirySetAt = now
		}

		if slices.ContainsFunc(f.Steps, isUnfinished) {
			wakeLeader(tx, f)
		}
	})
	if err != nil {
		return err
	}

	if f.Kind == state.Kind_DERIVED {
		return attach(tx, f)
	}

	return updateDailyTotals(tx, f, func(d *state.Day) {
		d.Finished++
		d.Bytes += f.Size
	})
}

// DerivedOf returns f's derived file with the given name, or nil.
func DerivedOf(f *state.File, name string) *state.Derived {
	i := slices.IndexFunc(f.GetDerived(), func(d *state.Derived) bool { return d.Name == name })
	if i < 0 {
		return nil
	}
	return f.Derived[i]
}

// attach adds a derived file to its parent. If the parent already has a derived file with that name, f is deleted and the
// existing file is kept, because the existing file may already be cached.
func attach(tx *fsm.Tx, f *state.File) error {
	parent, err := files.GetNoCopy(tx, string(f.Parent))
	if err != nil {
		return err
	}
	if DerivedOf(parent, f.Name) != nil {
		return remove(tx, f)
	}
	if !exists(parent, tx.Now()) || !IsComplete(parent) || len(parent.Derived) == maxDerived {
		return reject(tx, f, reasonCannotAttach)
	}

	parent.Derived = append(parent.Derived, &state.Derived{Name: f.Name, Id: f.Id, Size: f.Size, ContentType: f.ContentType})
	save(tx, parent)
	return mutate(tx, f, func() { f.Deadline = 0 })
}
