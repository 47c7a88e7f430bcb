package node

import (
	"bytes"
	"context"
	"runtime"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/growth"
)

const (
	growthEvery = 10 * time.Second
	// weighBytes is how much of a shard is read between two pauses.
	weighBytes = 1 << 20
)

// watched is a shard that this node leads.
type watched struct {
	growth.History
	at   time.Time     // of the last measurement
	busy time.Duration // total until then
}

// growthLoop measures the shards that this node leads, and splits them as package growth decides.
func (n *Node) growthLoop() {
	var before map[*member]watched
	for sleep.Jittered(n.ctx, growthEvery) == nil {
		led := make(map[*member]watched)
		for id, m := range n.members() {
			t := n.recorded.Load()
			if t == nil || !m.IsLeader() {
				continue
			}

			s, ok := shardOf(t, id)
			if !ok {
				continue
			}

			w, now, busy := before[m], time.Now(), m.Busy()
			w.Observe(&s, now.Sub(w.at), busy-w.busy, m.TakeSamples())
			w.at = now
			w.busy = busy

			if err := n.grow(t, &s, &w.History); err != nil && n.ctx.Err() == nil {
				n.log.Info("an automatic split failed and will be tried again", "shard", id, "error", err)
				w = watched{}
			}
			led[m] = w
		}
		before = led
	}
}

// grow begins a split if the shard needs one.
func (n *Node) grow(t *catalog.Topology, s *catalog.Shard, h *growth.History) error {
	size, err := n.state.Shard(s.ID).Size()
	if err != nil {
		return err
	}

	overloaded := h.Overloaded(t, runtime.GOMAXPROCS(0))
	if (!overloaded && !h.ShouldWeigh(t, size)) || !n.mayGrow(s, size) {
		return nil
	}

	reason := "its load is high in both halves"
	if !overloaded {
		w, err := n.weight(s)
		if err != nil {
			return err
		}

		if !w.Oversized(n.recorded.Load()) {
			n.log.Info("a large shard stays whole: its rows are below the size limit, or mostly in one half",
				"shard", s.ID, "disk_bytes", size, "lower_bytes", w.Lower, "upper_bytes", w.Upper)
			h.Postpone(t, size)
			return nil
		}

		if !n.mayGrow(s, size) { // weighing can take minutes
			return nil
		}
		reason = "it has reached the size limit"
	}

	ctx, cancel := context.WithTimeout(n.ctx, changeTimeout)
	defer cancel()

	if err := n.commandAndWait(ctx, catalog.Call(catalog.OpBeginSplit, catalog.BeginSplit{Shard: s.ID, Epoch: s.Epoch, Reason: reason})); err != nil {
		return err
	}

	n.log.Info("began to split a shard", "shard", s.ID, "reason", reason)
	return n.awaitTopology(ctx, func() bool { // the next decision must know of this split
		now, _ := shardOf(n.recorded.Load(), s.ID)
		return now.Epoch > s.Epoch
	})
}

func (n *Node) mayGrow(s *catalog.Shard, size uint64) bool {
	if n.state.Shard(s.ID).Moving() {
		return false
	}

	view := n.CatalogView()
	defer view.Close()

	restore, err := fsm.ReadRestore(view)
	return err == nil && restore.Phase == fsm.Idle && growth.Allowed(n.recorded.Load(), s, func(node string) bool {
		alive, full := n.diskOf(node)
		return alive && !full
	}) && n.haveRoom(s, size)
}

// haveRoom reports whether all nodes of a shard answer and can store size more bytes.
func (n *Node) haveRoom(s *catalog.Shard, size uint64) bool {
	ctx, cancel := context.WithTimeout(n.ctx, changeTimeout)
	defer cancel()

	for _, r := range s.Replicas {
		status, err := n.nodeStatus(ctx, r.Node, s.ID)
		if err != nil || (status.DiskSpare != nil && *status.DiskSpare < size) {
			return false
		}
	}
	return true
}

// weight adds up a shard's rows until they justify a split. It pauses most of the time.
func (n *Node) weight(s *catalog.Shard) (w growth.Weight, err error) {
	for from := []byte{}; from != nil && err == nil && !w.Oversized(n.recorded.Load()); {
		begin := time.Now()
		if from, err = n.weigh(s, from, &w); err == nil {
			err = sleep.Jittered(n.ctx, max(3*time.Since(begin), time.Millisecond))
		}
	}
	return w, err
}

// weigh adds some rows to w. It returns the next key, or nil at the end.
func (n *Node) weigh(s *catalog.Shard, from []byte, w *growth.Weight) (next []byte, err error) {
	view := n.state.Shard(s.ID).View()
	defer view.Close()

	var read uint64
	err = fsm.ScanBackup(view, from, func(key, value []byte) bool {
		if read >= weighBytes {
			next = bytes.Clone(key)
			return false
		}

		size := uint64(len(key) + len(value))
		read += size

		switch stays, _, moves := n.shardReg.Divide(s.Middle(), key, value); {
		case !moves:
			w.Lower += size
		case !stays:
			w.Upper += size
		}
		return true
	})

	return next, err
}
