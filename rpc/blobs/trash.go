package blobs

import (
	"context"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

const (
	// trashRetryDelay is the delay before retrying after a bucket error.
	trashRetryDelay = 30 * time.Second
	// maxTrashWait caps the wait between passes, which limits the effect of a clock jump.
	maxTrashWait = time.Hour
)

// trashKey is the only key in a collector's work queue, so passes never overlap.
const trashKey = "trash"

// collector is the garbage collector for the bucket. It deletes the objects in one shard's trash (the list of objects whose blobs have
// been deleted) while this node leads the shard.
type collector struct {
	*Store
	replica serve.Replica
	queue   *leaderjob.Queue

	// Objects that another cluster owns stay in the trash, so that they can be deleted after a takeover. cursor is the last such
	// object, or nil. Each pass starts after it, to avoid rereading them.
	cursor        atomic.Pointer[state.Object]
	cursorResetAt time.Time
}

// EmptyTrash is the leaderjob.Job that deletes the objects of expired blobs.
func (s *Store) EmptyTrash(ctx context.Context, _ uint32, r serve.Replica) {
	c := &collector{Store: s, replica: r}
	c.queue = leaderjob.NewQueue(ctx, func(ctx context.Context, _ string) (time.Duration, error) { return c.collectPage(ctx) })
	s.collectors.Store(c, nil)
	defer s.collectors.Delete(c)

	stop := leaderjob.WatchEvents(r, s.typeID, func() { c.queue.Add(trashKey) }, func(body []byte) {
		if string(body) == machine.TrashEvent {
			c.queue.Add(trashKey)
		}
	})
	defer stop()

	c.queue.Add(trashKey)
	c.queue.Wait()
}

// onTakeover restarts all collectors from the oldest object.
func (s *Store) onTakeover([]byte) ([]byte, error) {
	for key := range s.collectors.Range {
		c := key.(*collector)
		c.cursor.Store(nil)
		c.queue.Add(trashKey)
	}
	return nil, nil
}

// hasForeignTrash reports whether any object that is due for deletion belongs to another cluster.
func (s *Store) hasForeignTrash() bool {
	for key := range s.collectors.Range {
		if key.(*collector).cursor.Load() != nil {
			return true
		}
	}
	return false
}

// collectPage processes one page of the trash, and returns the delay until the next pass.
func (c *collector) collectPage(ctx context.Context) (time.Duration, error) {
	// Reset the cursor periodically. Objects of blobs that were never committed enter the trash with timestamp 0, so they sort before the
	// cursor.
	if time.Since(c.cursorResetAt) >= maxTrashWait {
		c.cursor.Store(nil)
		c.cursorResetAt = time.Now()
	}

	req := &state.ReadTrash{Age: c.retention.Milliseconds(), After: c.cursor.Load()}
	trash, err := calls.QueryReplica[state.Trash](ctx, c.replica, calls.New(c.typeID, machine.OpTrash, req))
	if err != nil {
		return 0, err
	}

	lastForeign, err := c.deleteOwned(ctx, trash.Objects)
	if err != nil {
		return trashRetryDelay, nil //nolint:nilerr // the objects stay in the trash for the next round
	}
	if lastForeign != nil {
		c.cursor.CompareAndSwap(req.After, lastForeign)
	}

	switch {
	case trash.Wait != nil:
		return min(time.Duration(*trash.Wait)*time.Millisecond, maxTrashWait), nil
	case c.cursor.Load() != nil:
		return maxTrashWait, nil
	}
	return leaderjob.NoRequeue, nil
}

// deleteOwned deletes the objects that the cluster owns, and returns the last object that it does not own, or nil.
func (c *collector) deleteOwned(ctx context.Context, objects []*state.Object) (lastForeign *state.Object, _ error) {
	if len(objects) == 0 {
		return nil, nil
	}

	// With a stale catalog, a node of a restored cluster could mistake itself for the original cluster and delete its objects.
	if err := serve.AwaitCatalog(ctx, c.node); err != nil {
		return nil, err
	}
	layout, err := LayoutOf(c.node, c.typeID, c.typeName)
	if err != nil {
		return nil, err
	}

	owned := make(map[string]bool) // by folder
	for _, object := range objects {
		if _, known := owned[object.Folder]; known {
			continue
		}
		if owned[object.Folder], err = c.buckets.owns(ctx, layout, object.Folder); err != nil {
			return nil, c.recordOutcome(ctx, causeDelete, object.Blob, err)
		}
	}

	const parallel = 8
	var deletions errgroup.Group
	deletions.SetLimit(parallel)
	for _, object := range objects {
		if !owned[object.Folder] {
			lastForeign = object
			continue
		}
		deletions.Go(func() error { return c.delete(ctx, layout.dir(object.Folder), object) })
	}
	return lastForeign, deletions.Wait()
}

// delete deletes an object, and then its row in the trash.
func (c *collector) delete(ctx context.Context, dir Dir, object *state.Object) error {
	d, err := c.buckets.open(dir)
	if err == nil {
		err = d.delete(ctx, d.key(object.Blob))
	}
	if err := c.recordOutcome(ctx, causeDelete, object.Blob, err); err != nil {
		return err
	}

	_, err = calls.DoAtSlot[state.Nothing](ctx, c.node, machine.SlotOf(object.Blob), calls.New(c.typeID, machine.OpForget, object))
	return err
}
