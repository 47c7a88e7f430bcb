package store

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"math/rand/v2"
	"net/http"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	records "github.com/holdfastdb/holdfast/fsm/blobs"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// Create assigns an id to a new file and stores its row, without content. If a file with the same idempotency key exists, Create
// returns that upload instead.
func (s *Store) Create(ctx context.Context, f *state.File) (*Upload, error) {
	assignID(f)
	req := &state.Create{File: f}
	if earlier, err := s.findByKey(ctx, f); earlier != nil || err != nil { // a retry must succeed even if the quota is full
		return earlier, err
	}

	if err := s.checkSize(f, f.Size); err != nil {
		return nil, err
	}

	// Declaring a length costs nothing, so an end user's declaration must not take the space's quota away from other users.
	f.Unreserved = f.Owner != "" && serve.AllHaveLevel(s.node, machine.OwnersLevel)
	done, err := s.reserve(ctx, f, growth{length: f.Size})
	if err != nil {
		return nil, err
	}
	defer done()

	if f.Size == 0 && !f.Deferred {
		if err := s.prepareCompleteFile(req, nil, sha256.New().Sum(nil)); err != nil {
			return nil, err
		}
	}
	return s.create(ctx, req)
}

// assignID assigns the id of a new file, and the fingerprint with which a retry is compared to the original request.
func assignID(f *state.File) {
	slot := uint16(rand.Uint32())
	switch {
	case f.Kind == state.Kind_DERIVED:
		slot = records.SlotOf(f.Parent)
	case f.Kind == state.Kind_PARTIAL, f.Joined:
		// The partial uploads of an owner share a slot, so that joining them takes one command.
		slot = routing.Slot(f.Space + "\x00" + f.Owner)
	case f.Key != nil:
		slot = records.SlotOf(f.Key)
	}

	// The id is random even with an idempotency key, so that reusing the key after a deletion cannot serve new content under an old
	// URL.
	f.Id = blobs.NewID(slot)
	if f.Key != nil {
		binary.BigEndian.PutUint16(f.Key, slot)
	}
	f.Fingerprint = fingerprintOf(f)
}

func fingerprintOf(f *state.File) []byte {
	request := &state.File{Name: f.Name, Metadata: f.Metadata, ExpectedSha256: f.ExpectedSha256, Parent: f.Parent}
	encoded, _ := request.MarshalVT() // fails only if the message is modified concurrently
	return new(sha256.Sum256(encoded))[:machine.IDSize]
}

// HasOriginalMetadata reports whether a file is known to have the name and metadata that its uploader has sent.
func HasOriginalMetadata(f *state.File) bool { return bytes.Equal(f.Fingerprint, fingerprintOf(f)) }

// findByKey returns the existing upload with the new file's idempotency key, or nil.
func (s *Store) findByKey(ctx context.Context, f *state.File) (*Upload, error) {
	if f.Key == nil {
		return nil, nil
	}

	earlier, err := Do[state.File](ctx, s.node, machine.OpKeyed, &state.Ref{File: f.Key})
	if serve.KindOf(err) == serve.NotFound {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return s.resumeRetry(f, earlier)
}

// resumeRetry returns the upload of an earlier request if f is a retry of that request, and an error otherwise.
func (s *Store) resumeRetry(f, earlier *state.File) (*Upload, error) {
	lengthDiffers := !f.Deferred && !earlier.Deferred && f.Size != earlier.Size
	switch {
	case earlier.Phase == state.Phase_DELETED: // this may be a delayed attempt, which must not bring the file back
		return nil, errGone
	case lengthDiffers, f.Kind != earlier.Kind, !bytes.Equal(f.Fingerprint, earlier.Fingerprint):
		return nil, ErrKeyReused
	}
	return s.Resume(earlier), CheckNotRejected(earlier)
}

// CheckNotRejected returns the error with which a file was rejected, or nil.
func CheckNotRejected(f *state.File) error {
	if machine.StateOf(f) == pb.Refused {
		return fileRejected(f.Reason)
	}
	return nil
}

// The errors for a request that has the same idempotency key or partial uploads as an earlier one, but another file. They have no
// serve.Kind, so that they do not become the key's stored result.
var (
	ErrKeyReused     = rejectf(http.StatusConflict, "the idempotency key or the partial uploads were already used for another file")
	errShorterBody   = rejectf(http.StatusConflict, "the idempotency key was already used for a longer file")
	ErrAlreadyJoined = rejectf(http.StatusConflict, "the partial uploads are part of another file: upload them again")
	ErrOtherParts    = rejectf(http.StatusConflict, "the idempotency key was already used for a file with other parts")
)

// Join creates a file by concatenating complete partial uploads of the same space and owner, without copying their content. f.Key must
// be set, so that a retry returns the same file. If the file is rejected for its size or type, Join deletes the partial uploads.
func (s *Store) Join(ctx context.Context, f *state.File, partials []*state.File) (*Upload, error) {
	req := &state.Create{File: f}
	var head []byte
	for _, p := range partials {
		req.Partials = append(req.Partials, p.Id)
		head = append(head, p.Head...)
		f.Offset += p.Size
	}

	f.Size = f.Offset
	f.Joined = true
	assignID(f)
	if earlier, err := s.findByKey(ctx, f); earlier != nil || err != nil {
		return earlier, err
	}
	if slices.ContainsFunc(partials, (*state.File).GetJoined) { // joining clears Head, so the type could not be detected
		return nil, ErrAlreadyJoined
	}

	err := s.checkSize(f, f.Size)
	if err == nil {
		err = s.prepareCompleteFile(req, head[:min(len(head), headSize)], nil)
	}
	if err != nil {
		for _, p := range partials {
			_ = s.Resume(p).Delete(ctx) // best effort: on failure, the partial upload expires
		}
		return nil, err
	}
	return s.create(ctx, req)
}

// prepareCompleteFile prepares the create command of a file that is already complete, because it is empty or concatenated.
func (s *Store) prepareCompleteFile(req *state.Create, head, digest []byte) error {
	f := req.File
	if f.Kind != state.Kind_PARTIAL {
		f.ContentType = s.detectType(f, head)
	}

	if reason := s.rejectionReason(f, f.ContentType, digest); reason != "" {
		s.uploads.WithLabelValues(eventRejected).Inc()
		return fileRejected(reason)
	}

	req.Ending = s.endingOf(f, f.ContentType, digest)
	return nil
}

func (s *Store) create(ctx context.Context, req *state.Create) (*Upload, error) {
	// The tombstone of a deleted file can expire before the idempotency key does, so the command is deduplicated too.
	slot, _ := machine.SlotOf(req)
	f, err := calls.DoOnce[state.File](ctx, s.node, serve.CallerOf(ctx, s.node), 1, slot, Call(machine.OpCreate, req))
	if err != nil {
		return nil, err
	}

	if !bytes.Equal(f.Id, req.File.Id) { // a concurrent request with the same key won
		return s.resumeRetry(req.File, f)
	}

	s.uploads.WithLabelValues(eventStarted).Inc()
	u := &Upload{store: s, File: f, isNew: true}
	return u, u.recordOutcome()
}
