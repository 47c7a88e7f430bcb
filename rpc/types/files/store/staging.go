package store

import (
	"context"
	"io"

	"google.golang.org/protobuf/proto"

	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// staging holds back the appends of a body until its checksum is verified. Their blobs are already stored.
type staging struct {
	// stored is the upload without the staged appends.
	stored  *Upload
	appends []*state.Append
	// releases end the appends' reservations in the space's quota.
	releases []func()
	// length is the sum of growth.length over the appends.
	length int64
}

// Write appends the content of r to the upload, and returns the number of bytes stored. r must read from body, or be body itself.
//
// If reading fails, the bytes received so far are still stored, unless body has a checksum. In that case nothing is stored before
// the whole body has been verified.
func (u *Upload) Write(ctx context.Context, r io.Reader, body *Body) (int64, error) {
	ctx, cancel := u.store.detach(ctx)
	defer cancel()

	if len(body.checksums) == 0 {
		return u.writeParts(ctx, r)
	}

	// The draft's row runs ahead of the stored one.
	draft := &Upload{store: u.store, File: proto.CloneOf(u.File), staging: &staging{stored: u}}
	_, err := draft.writeParts(ctx, r)
	if err == nil {
		err = body.Verify()
	}

	if err == nil {
		var unlock func()
		if unlock, err = u.store.reserveForOwner(ctx, u.File, draft.staging.length); err == nil {
			defer unlock()
		}
	}

	start := u.File.Offset
	for _, req := range draft.staging.appends {
		if err == nil {
			err = u.propose(ctx, req)
		} else {
			u.discard(ctx, req.Part)
		}
	}

	for _, release := range draft.staging.releases {
		release()
	}
	return u.File.Offset - start, err
}

// reserveStaged is Store.reserve for an append that will be staged. It does not keep the owner's lock, which would block the body's own
// next part and the owner's other uploads, so Write checks the owner's quota again before it commits.
func (u *Upload) reserveStaged(ctx context.Context, g growth) error {
	u.staging.length += g.length
	unlock, err := u.store.reserveForOwner(ctx, u.File, u.staging.length)
	if err != nil {
		return err
	}
	unlock()

	release, err := u.store.reserveInSpace(ctx, u.File, g)
	if err != nil {
		return err
	}
	u.staging.releases = append(u.staging.releases, release)
	return nil
}

// stage records an append, and advances u.File as the shard will.
func (u *Upload) stage(ctx context.Context, req *state.Append) error {
	u.staging.appends = append(u.staging.appends, req)

	f := u.File
	f.Offset += req.Part.GetSize()
	f.HashState = req.HashState
	f.Head = req.Head
	f.ContentType = req.ContentType
	if req.Ending != nil {
		f.Phase = state.Phase_FINISHED
		return nil
	}
	return u.staging.stored.renew(ctx)
}

// renew postpones the upload's expiry with an empty append, because a body can take longer to arrive than an idle upload is kept.
// It fails if another request has taken over. Otherwise many requests could each stage a whole file, for the quota of one.
func (u *Upload) renew(ctx context.Context) error {
	f := u.File
	return u.propose(ctx, &state.Append{
		File: f.Id, Offset: f.Offset, Writer: f.Writer, HashState: f.HashState, Head: f.Head, ContentType: f.ContentType,
	})
}

// discard frees the blob of a staged part, with an append whose offset cannot match.
func (u *Upload) discard(ctx context.Context, part *state.Part) {
	req := &state.Append{File: u.File.Id, Offset: -1, Part: part}
	_, _ = Do[state.Appended](ctx, u.store.node, machine.OpAppend, req) // best effort: on failure, the blob expires
}
