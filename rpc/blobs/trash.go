package blobs

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/rpc/duty"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

const (
	// trashRetry is the pause after the bucket has failed.
	trashRetry = 30 * time.Second
	// maxTrashWait limits the harm of a clock that jumps while the leader waits.
	maxTrashWait = time.Hour
)

// EmptyTrash is the duty.Duty that deletes the objects of expired blobs.
func (s *Store) EmptyTrash(ctx context.Context, _ uint32, r serve.Replica) {
	const key = "trash"
	queue := duty.NewQueue(ctx, func(ctx context.Context, _ string) (time.Duration, error) { return s.deleteSome(ctx, r) })
	isTrash := func(e fsm.Event) bool { return e.Type == s.typeID && string(e.Body) == machine.TrashEvent }
	stop := r.Watch(func(_ uint64, _ fsm.Time, events []fsm.Event) {
		if len(events) == 0 || slices.ContainsFunc(events, isTrash) {
			queue.Add(key)
		}
	})
	defer stop()
	queue.Add(key)
	queue.Wait()
}

func (s *Store) deleteSome(ctx context.Context, r serve.Replica) (time.Duration, error) {
	// After a restore, the old cluster may still use the objects.
	if err := serve.AwaitDeliveries(ctx, s.node, s.typeID); err != nil {
		return 0, err
	}
	trash, err := calls.Ask[state.Trash](ctx, r, calls.New(s.typeID, machine.OpTrash, &state.ReadTrash{Age: s.keep.Milliseconds()}))
	if err != nil {
		return 0, err
	}
	const parallel = 8
	var deletions errgroup.Group
	deletions.SetLimit(parallel)
	for _, object := range trash.Objects {
		deletions.Go(func() error {
			if err := s.failed(ctx, causeDelete, object.Blob, s.bucket.delete(ctx, object.Blob)); err != nil {
				return err
			}
			_, err := calls.At[state.Nothing](ctx, s.node, machine.SlotOf(object.Blob), calls.New(s.typeID, machine.OpForget, object))
			return err
		})
	}
	switch hasFailed := deletions.Wait() != nil; {
	case hasFailed:
		return trashRetry, nil //nolint:nilerr // the objects stay in the trash for the next round
	case trash.Wait == nil:
		return duty.Done, nil
	}
	return min(time.Duration(*trash.Wait)*time.Millisecond, maxTrashWait), nil
}
