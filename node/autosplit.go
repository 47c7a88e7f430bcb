package node

import (
	"bytes"
	"context"
	"log/slog"
	"runtime"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/growth"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
)

const (
	// growthEvery is the interval between measurements of a shard.
	growthEvery = 10 * time.Second
	// measureBatchBytes is how many bytes of a shard are scanned between two pauses.
	measureBatchBytes = 1 << 20
)

// autoSplitter measures the shards that this node leads and splits those that package growth finds too large or overloaded. It runs in
// one goroutine.
type autoSplitter struct {
	ctx            context.Context // the node's lifetime
	log            *slog.Logger
	state          func(group uint32) *storage.Shard
	types          *fsm.Registry
	replicas       func() map[uint32]*localReplica
	recorded       topologyFunc
	awaitTopology  func(ctx context.Context, done func() bool) error
	catalogView    func() kv.View
	commandAndWait func(context.Context, ...fsm.Call) error
	diskOf         func(nodeID string) (alive, full bool)
	nodeStatus     statusFunc
}

// shardLoad is the load history of a shard that this node leads.
type shardLoad struct {
	growth.History
	measuredAt time.Time
	busy       time.Duration // the shard's total busy time at measuredAt
}

// run measures and splits shards until the node stops.
func (a *autoSplitter) run() {
	var before map[*localReplica]shardLoad
	for sleep.Jittered(a.ctx, growthEvery) == nil {
		led := make(map[*localReplica]shardLoad)
		for id, m := range a.replicas() {
			t := a.recorded()
			if t == nil || !m.IsLeader() {
				continue
			}

			s, ok := t.Shard(id)
			if !ok {
				continue
			}

			load := before[m]
			now := time.Now()
			busy := m.BusyTime()
			load.Observe(&s, now.Sub(load.measuredAt), busy-load.busy, m.TakeSamples())
			load.measuredAt = now
			load.busy = busy

			if err := a.splitIfNeeded(t, &s, &load.History); err != nil && a.ctx.Err() == nil {
				a.log.Info("an automatic split failed and will be tried again", "shard", id, "error", err)
				load = shardLoad{}
			}
			led[m] = load
		}
		before = led
	}
}

// splitIfNeeded begins a split if the shard needs one.
func (a *autoSplitter) splitIfNeeded(t *catalog.Topology, s *catalog.Shard, h *growth.History) error {
	size, err := a.state(s.ID).Size()
	if err != nil {
		return err
	}

	overloaded := h.Overloaded(t, runtime.GOMAXPROCS(0))
	candidate := overloaded || h.ShouldMeasureSize(t, size)
	if !candidate || !a.maySplit(s, size) {
		return nil
	}

	reason := "its load is high in both halves"
	if !overloaded {
		w, err := a.measureHalves(s)
		if err != nil {
			return err
		}

		if !w.Oversized(a.recorded()) {
			a.log.Info("a large shard stays whole: its rows are below the size limit, or mostly in one half",
				"shard", s.ID, "disk_bytes", size, "lower_bytes", w.Lower, "upper_bytes", w.Upper)
			h.Postpone(t, size)
			return nil
		}

		if !a.maySplit(s, size) { // weighing can take minutes
			return nil
		}
		reason = "it has reached the size limit"
	}

	ctx, cancel := context.WithTimeout(a.ctx, changeTimeout)
	defer cancel()

	begin := catalog.Call(catalog.OpBeginSplit, catalog.BeginSplit{Shard: s.ID, Epoch: s.Epoch, Reason: reason})
	if err := a.commandAndWait(ctx, begin); err != nil {
		return err
	}

	a.log.Info("began to split a shard", "shard", s.ID, "reason", reason)
	return a.awaitTopology(ctx, func() bool { // the next decision must see this split
		now, _ := a.recorded().Shard(s.ID)
		return now.Epoch > s.Epoch
	})
}

// maySplit reports whether the cluster is in a state to split a shard of size bytes now.
func (a *autoSplitter) maySplit(s *catalog.Shard, size uint64) bool {
	if a.state(s.ID).SplitInProgress() {
		return false
	}

	view := a.catalogView()
	defer view.Close()

	restore, err := fsm.ReadRestore(view)
	if err != nil {
		return false
	}
	if restore.Phase != fsm.Idle { // a backup is being restored
		return false
	}

	healthy := func(node string) bool {
		alive, full := a.diskOf(node)
		return alive && !full
	}
	return growth.AutoSplitAllowed(a.recorded(), s, healthy) && a.replicasHaveSpace(s, size)
}

// replicasHaveSpace reports whether all nodes of a shard respond and can store size more bytes.
func (a *autoSplitter) replicasHaveSpace(s *catalog.Shard, size uint64) bool {
	ctx, cancel := context.WithTimeout(a.ctx, changeTimeout)
	defer cancel()

	for _, r := range s.Replicas {
		status, err := a.nodeStatus(ctx, r.Node, s.ID)
		if err != nil {
			return false
		}
		if status.DiskHeadroom != nil && *status.DiskHeadroom < size {
			return false
		}
	}
	return true
}

// measureHalves sums the row sizes in each half of a shard's slot range, and stops early once they justify a split. To limit its load, it
// sleeps three times as long as it scans.
func (a *autoSplitter) measureHalves(s *catalog.Shard) (w growth.HalfSizes, err error) {
	for from := []byte{}; from != nil && err == nil && !w.Oversized(a.recorded()); {
		begin := time.Now()
		if from, err = a.measureBatch(s, from, &w); err == nil {
			err = sleep.Jittered(a.ctx, max(3*time.Since(begin), time.Millisecond))
		}
	}
	return w, err
}

// measureBatch adds about measureBatchBytes of rows to w, starting at from. It returns the next key, or nil at the end of the shard.
func (a *autoSplitter) measureBatch(s *catalog.Shard, from []byte, w *growth.HalfSizes) (next []byte, err error) {
	view := a.state(s.ID).View()
	defer view.Close()

	var read uint64
	err = fsm.ScanBackup(view, from, func(key, value []byte) bool {
		if read >= measureBatchBytes {
			next = bytes.Clone(key)
			return false
		}

		size := uint64(len(key) + len(value))
		read += size

		switch stays, _, moves := a.types.Divide(s.MiddleSlot(), key, value); {
		case !moves:
			w.Lower += size
		case !stays:
			w.Upper += size
		}
		return true
	})

	return next, err
}
