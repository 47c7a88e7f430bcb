package blobs

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// purgeInterval is how often a leader checks whether its shard is low on disk space. The check only reads memory.
const purgeInterval = 5 * time.Second

// PurgeWhenLowOnSpace is the leaderjob.Job that deletes dropped blobs immediately while their shard is low on disk space. This skips the
// grace period that lets downloads and queries finish, because keeping the shard writable matters more.
func (s *Store) PurgeWhenLowOnSpace(ctx context.Context, _ uint32, r serve.Replica) {
	leaderjob.Idle(ctx)
	for sleep.For(ctx, sleep.UntilTick(purgeInterval)) == nil {
		if !r.LowOnSpace() || !serve.AllHaveLevel(s.node, fsm.IsolationLevel) {
			continue
		}

		start := time.Now()
		if err := s.purgeDropped(ctx, r); err != nil && ctx.Err() == nil {
			s.log.Debug("could not delete dropped blobs early; will retry", "error", err)
		}

		// Each pass scans all blob records, so limit the load by pausing for as long as the pass took.
		_ = sleep.For(ctx, time.Since(start)) // the loop ends with ctx
	}
}

func (s *Store) purgeDropped(ctx context.Context, r serve.Replica) error {
	const parallel = 16
	req := &state.ListDropped{}
	for {
		dropped, err := calls.QueryReplica[state.Dropped](ctx, r, calls.New(s.typeID, machine.OpListDropped, req))
		if err != nil {
			return err
		}

		// The calls use the outer context, so that a failure does not cancel the others.
		_, err = calls.Map(ctx, parallel, dropped.Blobs, func(_ context.Context, id []byte) (*state.Nothing, error) {
			return calls.DoAtSlot[state.Nothing](ctx, s.node, machine.SlotOf(id), calls.New(s.typeID, machine.OpPurge, &state.Purge{Blob: id}))
		})
		if err != nil {
			return err
		}

		if len(dropped.Next) == 0 {
			return nil
		}
		req.After = dropped.Next
	}
}
