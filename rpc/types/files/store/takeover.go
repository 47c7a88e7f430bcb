package store

import (
	"context"
	"time"

	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// handoverTimeout is how long TakeOver waits for an earlier request on this node to store its buffer.
const handoverTimeout = 2 * time.Second

// TakeOver makes this request the upload's only writer, and refreshes u.File. Earlier requests on any node then fail with
// ErrOffsetMismatch, so they cannot change the offset.
func (u *Upload) TakeOver(ctx context.Context) error {
	if u.isNew || u.File.Phase != state.Phase_UPLOADING {
		return nil
	}

	// Save what the earlier request has received. Otherwise a client whose connections last less than flushInterval might never
	// make progress.
	if earlier, ok := u.store.writers.Load(string(u.File.Id)); ok {
		earlier.(*partWriter).flushWithin(handoverTimeout)
	}
	return u.fence(ctx, nil)
}

// TakeOverAt is like TakeOver for a request that must write at offset. If the upload is at another offset, it only refreshes u.File.
func (u *Upload) TakeOverAt(ctx context.Context, offset int64) error {
	if u.File.Phase != state.Phase_UPLOADING || u.File.Offset != offset {
		return nil
	}
	return u.fence(ctx, &offset)
}

func (u *Upload) fence(ctx context.Context, offset *int64) error {
	var row *state.Appended
	var err error
	if serve.AllHaveLevel(u.store.node, machine.TakeOverLevel) {
		row, err = Do[state.Appended](ctx, u.store.node, machine.OpTakeOver, &state.TakeOver{File: u.File.Id, Offset: offset})
	} else { // older nodes have no fencing tokens
		row, err = Do[state.Appended](ctx, u.store.node, machine.OpRow, &state.Ref{File: u.File.Id})
	}
	if err != nil {
		return err
	}
	if !row.Accepted {
		return errGone
	}

	u.File = row.File
	return nil
}

// flushWithin stores the buffered bytes, and waits at most timeout for that. It may be called from another request.
func (p *partWriter) flushWithin(timeout time.Duration) {
	flushed := make(chan struct{})
	go func() {
		defer close(flushed)
		_ = p.add(nil, true) // the writer's own request gets the error from its next call
	}()

	select {
	case <-flushed:
	case <-time.After(timeout):
	}
}

// Abandon deletes an upload unless it has become a complete file, which may happen while the request is in flight.
func (u *Upload) Abandon(ctx context.Context) error {
	// A joined partial upload is kept too, because a repeated join must find it.
	if machine.IsComplete(u.File) || u.File.Joined {
		return nil
	}

	ctx, cancel := u.store.detach(ctx)
	defer cancel()

	ref := &state.Ref{File: u.File.Id, KeepComplete: serve.AllHaveLevel(u.store.node, machine.TakeOverLevel)}
	_, err := Do[state.Empty](ctx, u.store.node, machine.OpDelete, ref)
	return err
}
