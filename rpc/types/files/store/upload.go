package store

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding"
	"errors"
	"fmt"
	"hash"
	"io"
	"math"
	"net/http"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	records "github.com/holdfastdb/holdfast/fsm/blobs"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
)

// headSize is the number of leading bytes used to detect the content type.
const headSize = 3072

// Upload is one request's handle on a file that is being uploaded. It is not safe for concurrent use.
type Upload struct {
	store *Store
	// File is the file's row as of this request's most recent command.
	File *state.File

	// isNew is set if this request has created the upload, so that there is no earlier writer.
	isNew bool
	// staging is not nil while appends are held back until a checksum is verified.
	staging *staging
}

// Resume returns the upload of a stored file.
func (s *Store) Resume(f *state.File) *Upload { return &Upload{store: s, File: f} }

func (s *Store) checkSize(f *state.File, size int64) error {
	if size < 0 {
		return serve.Invalidf("the length must not be negative")
	}

	if size > f.MaxSize {
		s.uploads.WithLabelValues(eventTooLarge).Inc()
		return rejectf(http.StatusRequestEntityTooLarge, "the file has more than the %d bytes that its space or ticket allows", f.MaxSize)
	}
	return nil
}

func tooLong(size int64) error {
	return rejectf(http.StatusRequestEntityTooLarge, "the body is longer than the %d bytes of the upload", size)
}

func fileRejected(reason string) error {
	return rejectf(http.StatusUnprocessableEntity, "the file was rejected: %s", reason)
}

// recordOutcome updates the metrics if the upload has ended, and returns an error if the file was rejected.
func (u *Upload) recordOutcome() error {
	switch u.File.Phase {
	case state.Phase_UPLOADING:
	case state.Phase_REFUSED:
		u.store.uploads.WithLabelValues(eventRejected).Inc()
		return fileRejected(u.File.Reason)
	default:
		u.store.uploads.WithLabelValues(eventFinished).Inc()
	}
	return nil
}

// detectType detects the media type from a file's first bytes, and returns it without parameters.
func (s *Store) detectType(f *state.File, head []byte) string {
	if f.Kind == state.Kind_DERIVED { // the space's types do not apply
		return space.DetectType(nil, head, space.Hints{})
	}

	hints := space.Hints{Name: f.Name}
	for _, entry := range f.Metadata {
		if entry.Key == "filetype" { // the convention of tus clients
			hints.DeclaredType = entry.Value
		}
	}
	return space.DetectType(s.spaces.Of(f.Space), head, hints)
}

// rejectionReason returns why a file must be rejected, or "". contentType and digest are empty while they are unknown.
func (s *Store) rejectionReason(f *state.File, contentType string, digest []byte) string {
	switch {
	case f.Kind == state.Kind_WHOLE && contentType != "" && !space.Allows(s.spaces.Of(f.Space), contentType):
		return fmt.Sprintf("its space does not allow the type %s", contentType)
	case len(digest) > 0 && len(f.ExpectedSha256) > 0 && !bytes.Equal(digest, f.ExpectedSha256):
		return machine.ReasonDigest
	}
	return ""
}

// endingOf returns the processing steps, TTL and webhook flag for a completed file, from the space's current settings.
func (s *Store) endingOf(f *state.File, contentType string, digest []byte) *state.Ending {
	settings := s.spaces.Of(f.Space)
	end := &state.Ending{Sha256: digest, Lifetime: int64(settings.GetExpireDays()) * machine.Day, Announce: settings.GetWebhookUrl() != ""}
	if f.Joined {
		end.Steps = append(end.Steps, &state.Step{Name: pb.Digest, State: pb.Waiting})
	}

	for _, name := range settings.Steps {
		end.Steps = append(end.Steps, NewStep(settings, name, contentType))
	}
	return end
}

// NewStep returns the initial state of a step for a file of the given type.
func NewStep(settings *pb.FileSpace, name, contentType string) *state.Step {
	step := &state.Step{Name: name, State: pb.Waiting, Required: name != pb.Scan && slices.Contains(settings.RequiredSteps, name)}
	if !machine.StepApplies(name, contentType) {
		step.State = pb.Skipped
		step.Reason = "it is not for the type " + contentType
	}
	return step
}

// DeclareLength sets the length of an upload that has none. If all bytes have arrived, that finishes the file.
func (u *Upload) DeclareLength(ctx context.Context, length int64) error {
	ctx, cancel := u.store.detach(ctx)
	defer cancel()
	return u.append(ctx, nil, &length)
}

// append stores data, which may be empty, as the next part. If length is not nil, it also declares the file's total length.
func (u *Upload) append(ctx context.Context, data []byte, length *int64) error {
	s := u.store
	f := u.File
	end := f.Offset + int64(len(data))
	size := f.Size
	sizeKnown := !f.Deferred

	if length != nil {
		size = *length
		sizeKnown = true
	}

	if sizeKnown && end > size {
		return tooLong(size)
	}
	if err := s.checkSize(f, max(size, end)); err != nil {
		return err
	}

	req, err := u.buildAppend(data, sizeKnown && end == size)
	if err != nil {
		return err
	}
	if req.Refusal != "" && u.staging == nil { // unverified bytes must not reject the file
		return u.propose(ctx, &state.Append{File: f.Id, Offset: f.Offset, Writer: f.Writer, Refusal: req.Refusal})
	}

	settings := s.spaces.Of(f.Space)
	g := growth{length: max(size, end) - max(f.Size, f.Offset), received: int64(len(data))}
	if u.staging == nil {
		done, err := s.reserve(ctx, f, g)
		if err != nil {
			return err
		}
		defer done()
	} else if err := u.reserveStaged(ctx, g); err != nil {
		return err
	}

	if req.Length = length; len(data) > 0 {
		req.Part = &state.Part{Size: int64(len(data))}
		if req.Part.Blob, err = s.blobs.Put(ctx, records.SlotOf(f.Id), data, settings.GetStorageClass()); err != nil {
			return err
		}
	}

	if u.staging != nil {
		return u.stage(ctx, req)
	}
	return u.propose(ctx, req)
}

// buildAppend builds the append command for data. The caller stores the blob and adds it to the command.
func (u *Upload) buildAppend(data []byte, isLast bool) (*state.Append, error) {
	f := u.File
	h, err := resumeHash(f)
	if err != nil {
		return nil, err
	}

	h.Write(data)
	req := &state.Append{File: f.Id, Offset: f.Offset, Writer: f.Writer, ContentType: f.ContentType}
	if req.HashState, err = h.(encoding.BinaryMarshaler).MarshalBinary(); err != nil {
		return nil, err
	}

	if req.ContentType == "" {
		// Accumulate the file's first headSize bytes across parts, so that a tiny first part cannot evade type detection.
		req.Head = slices.Concat(f.Head, data[:min(len(data), headSize-len(f.Head))])
		if isComplete := len(req.Head) == headSize || isLast; isComplete && f.Kind != state.Kind_PARTIAL {
			req.ContentType = u.store.detectType(f, req.Head)
			req.Head = nil
		}
	}

	if isLast {
		req.Ending = u.store.endingOf(f, req.ContentType, h.Sum(nil))
	}

	req.Refusal = u.store.rejectionReason(f, req.ContentType, req.Ending.GetSha256())
	return req, nil
}

// resumeHash restores the SHA-256 state of the bytes that are already stored, so that any node can continue the upload.
func resumeHash(f *state.File) (hash.Hash, error) {
	h := sha256.New()
	if f.Offset == 0 {
		return h, nil
	}
	return h, h.(encoding.BinaryUnmarshaler).UnmarshalBinary(f.HashState)
}

func (u *Upload) propose(ctx context.Context, req *state.Append) error {
	result, err := Do[state.Appended](ctx, u.store.node, machine.OpAppend, req)
	switch {
	case err != nil:
		return err
	case result.File == nil:
		return errGone
	case !result.Accepted:
		return ErrOffsetMismatch
	}

	u.File = result.File
	u.store.bytes.WithLabelValues("in").Add(float64(req.Part.GetSize()))
	return u.recordOutcome()
}

// SkipStoredPrefix consumes the prefix of body that is already stored, and checks that it matches the stored content. If it does
// not, the error is errShorterBody or ErrKeyReused.
func (u *Upload) SkipStoredPrefix(body io.Reader) error {
	f := u.File
	want := f.Sha256
	limit := f.Offset + 1 // nothing may follow the content of a finished file

	if f.Phase == state.Phase_UPLOADING {
		stored, err := resumeHash(f)
		if err != nil {
			return err
		}
		want = stored.Sum(nil)
		limit = f.Offset
	}

	sent := sha256.New()
	switch n, err := io.Copy(sent, io.LimitReader(body, limit)); {
	case err != nil:
		return serve.Errorf(serve.Unavailable, "the body has ended early: %v", err)
	case n < f.Offset:
		return errShorterBody
	case !bytes.Equal(sent.Sum(nil), want):
		return ErrKeyReused
	}
	return nil
}

// SkipFirstChunk is like SkipStoredPrefix, but also accepts a body that is only a prefix of the stored content.
func (u *Upload) SkipFirstChunk(ctx context.Context, body io.Reader) error {
	limited := &io.LimitedReader{R: body, N: math.MaxInt64} // counts the bytes
	sent := sha256.New()
	if err := u.SkipStoredPrefix(io.TeeReader(limited, sent)); !errors.Is(err, errShorterBody) {
		return err
	}

	// No digest is stored for a prefix, so read it back.
	size := math.MaxInt64 - limited.N
	prefix, err := u.store.Open(ctx, &state.File{Size: size, Segments: u.File.Segments})
	if err != nil {
		return err
	}
	defer prefix.Close()

	stored := sha256.New()
	if _, err := io.CopyN(stored, prefix, size); err != nil {
		return err
	}
	if !bytes.Equal(sent.Sum(nil), stored.Sum(nil)) {
		return ErrKeyReused
	}
	return nil
}

// Delete deletes the file.
func (u *Upload) Delete(ctx context.Context) error {
	ctx, cancel := u.store.detach(ctx)
	defer cancel()
	_, err := Do[state.Empty](ctx, u.store.node, machine.OpDelete, &state.Ref{File: u.File.Id})
	return err
}

// detach returns a context that survives a client disconnect, but is cancelled when the node closes.
func (s *Store) detach(ctx context.Context) (_ context.Context, release func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(s.closeCtx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}
