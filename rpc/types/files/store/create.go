package store

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/api/pb/options"
	records "github.com/holdfastdb/holdfast/fsm/blobs"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// CheckReplaces returns an error if the pb.HeaderReplaces header of a create request is malformed or would have no effect.
func CheckReplaces(h http.Header) error {
	replaces := h.Get(pb.HeaderReplaces)
	if replaces == "" {
		return nil
	}
	if h.Get(options.HeaderKey) == "" {
		return serve.Invalidf("%s needs an idempotency key", pb.HeaderReplaces)
	}

	id, err := hex.DecodeString(replaces)
	isID := err == nil && len(id) == machine.IDSize
	if !isID && replaces != pb.ReplacesNone {
		return serve.Invalidf("%s must be the id of a file, or %q", pb.HeaderReplaces, pb.ReplacesNone)
	}
	return nil
}

// checkReplaced rejects a create request if an earlier file with the same idempotency key was deleted, and the request's
// pb.HeaderReplaces header is set to something other than that file's id. Such a request may have been delayed in the network
// while a retry created the file, and must not bring it back.
func checkReplaced(deleted []byte, replaces string) error {
	id := hex.EncodeToString(deleted)
	if id == "" || replaces == "" || strings.EqualFold(replaces, id) {
		return nil
	}
	reason := fmt.Sprintf("a file with this idempotency key was deleted: to create a new one, send %s: %s", pb.HeaderReplaces, id)
	return &RejectedError{Status: http.StatusPreconditionFailed, Reason: reason, FileID: id}
}

// Create assigns an id to a new file and stores its row, without content. If a file with the same idempotency key exists, Create
// returns that upload instead. replaces is the value of the pb.HeaderReplaces header, and may be empty.
func (s *Store) Create(ctx context.Context, f *state.File, replaces string) (*Upload, error) {
	assignID(f)
	req := &state.Create{File: f}
	if earlier, err := s.findByKey(ctx, req); earlier != nil || err != nil { // a retry must succeed even if the quota is full
		return earlier, err
	}

	if err := checkReplaced(req.Replaces, replaces); err != nil {
		return nil, err
	}
	if err := s.checkSize(f, f.Size); err != nil {
		return nil, err
	}

	done, err := s.reserve(ctx, s.spaces.Of(f.Space), f.Size)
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

// assignID assigns the id of a new file. If the file has an idempotency key, it also sets the fingerprint with which a retry is
// compared to the original request.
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
		request := &state.File{Name: f.Name, Metadata: f.Metadata, ExpectedSha256: f.ExpectedSha256}
		encoded, _ := request.MarshalVT() // fails only if the message is modified concurrently
		f.Fingerprint = new(sha256.Sum256(encoded))[:machine.IDSize]
	}
}

// findByKey returns the existing upload with the new file's idempotency key, or nil. If the file with that key was deleted, it
// returns nil and sets req.Replaces to the deleted file's id.
func (s *Store) findByKey(ctx context.Context, req *state.Create) (*Upload, error) {
	f := req.File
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

	if earlier.Phase == state.Phase_DELETED {
		req.Replaces = earlier.Id
		return nil, nil
	}
	return s.resumeRetry(f, earlier)
}

// resumeRetry returns the upload of an earlier request if f is a retry of that request, and an error otherwise.
func (s *Store) resumeRetry(f, earlier *state.File) (*Upload, error) {
	lengthDiffers := !f.Deferred && !earlier.Deferred && f.Size != earlier.Size
	switch {
	case lengthDiffers, f.Kind != earlier.Kind, !bytes.Equal(f.Fingerprint, earlier.Fingerprint):
		return nil, ErrIdempotencyKeyReused
	case machine.StateOf(earlier) == pb.Refused:
		return nil, fileRejected(earlier.Reason)
	}
	return s.Resume(earlier), nil
}

// ErrIdempotencyKeyReused is the error for a request that has the same idempotency key or partial uploads as an earlier request,
// but describes a different file.
var ErrIdempotencyKeyReused = serve.Errorf(serve.Conflict, "the idempotency key or the partial uploads were already used for another file")

// Join creates a file by concatenating complete partial uploads of the same space and owner, without copying their content. f.Key must
// be derived from the list of partial uploads, so that a retry returns the same file.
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
	if earlier, err := s.findByKey(ctx, req); earlier != nil || err != nil {
		return earlier, err
	}
	if slices.ContainsFunc(partials, (*state.File).GetJoined) { // joining clears Head, so the type could not be detected
		return nil, serve.Invalidf("a partial upload can be joined only once")
	}
	if err := s.checkSize(f, f.Size); err != nil {
		return nil, err
	}

	if err := s.prepareCompleteFile(req, head[:min(len(head), headSize)], nil); err != nil {
		return nil, err
	}
	return s.create(ctx, req)
}

// prepareCompleteFile prepares the create command of a file that is already complete, because it is empty or concatenated.
func (s *Store) prepareCompleteFile(req *state.Create, head, digest []byte) error {
	f := req.File
	if f.Kind != state.Kind_PARTIAL {
		f.ContentType = detectType(head)
	}

	if reason := s.rejectionReason(f, f.ContentType, digest); reason != "" {
		s.uploads.WithLabelValues(eventRejected).Inc()
		return fileRejected(reason)
	}

	req.Ending = s.endingOf(f, f.ContentType, digest)
	return nil
}

func (s *Store) create(ctx context.Context, req *state.Create) (*Upload, error) {
	f, err := Do[state.File](ctx, s.node, machine.OpCreate, req)
	if err != nil {
		return nil, err
	}

	if !bytes.Equal(f.Id, req.File.Id) { // a concurrent request with the same key won
		if f.Phase == state.Phase_DELETED {
			return nil, serve.Errorf(serve.Unavailable, "a file with this idempotency key was deleted meanwhile: try again to create a new one")
		}
		return s.resumeRetry(req.File, f)
	}

	s.uploads.WithLabelValues(eventStarted).Inc()
	u := s.Resume(f)
	return u, u.recordOutcome()
}
