package store

import (
	"context"
	"iter"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// heartbeatInterval is the interval of empty updates on an idle watch. The API promises a message every five seconds.
	heartbeatInterval = 4 * time.Second
	// stallTimeout is how long a watcher may take to accept a message. A blocked watcher pins an old revision in memory.
	stallTimeout = 30 * time.Second
	// maxUpdateBytes is the approximate maximum size of a message. A larger update is split into several messages.
	maxUpdateBytes = 128 << 10
	// maxDeltaItems is the number of missed items at which a watcher gets a snapshot instead of a delta. A snapshot is
	// streamed from the shared set, whereas a delta is built for each watcher.
	maxDeltaItems = 4096
)

var errClosing = serve.Errorf(serve.Unavailable, "the node is shutting down: watch another node")

// watcher is an open watch. It has no queue: the changes that a slow watcher misses are coalesced into one update. Only the
// goroutine that called Watch uses its fields, except that deliver runs in a goroutine of its own.
type watcher struct {
	*Store
	id       ID
	cluster  string
	revision uint32
	deliver  func(*pb.Update) error
	skipped  sleep.Wakeup // a test has skipped time; nil until the watcher has caught up
}

// Watch streams a set from the node's copy: first a snapshot, or the changes since the requested revision, and then each
// later change. It returns when ctx is canceled, the node shuts down or sending fails.
//
// send must not modify the items. A blocked call of send must return once Watch has returned, as Send on a gRPC stream does.
func (s *Store) Watch(ctx context.Context, req *pb.WatchRequest, send func(*pb.Update) error) error {
	id, err := ParseID(req.Project, req.Env)
	if err != nil {
		return err
	}
	if !s.Ready() {
		return serve.Errorf(serve.Unavailable, "this node has no copy of the flags yet: watch another node")
	}

	s.metrics.watchers.Inc()
	defer s.metrics.watchers.Dec()

	// The client's revision is meaningless if it comes from a different cluster.
	w := &watcher{Store: s, id: id, cluster: s.node.Topology().Cluster.ID, deliver: send}
	if req.ClusterId == "" || req.ClusterId == w.cluster {
		w.revision = req.Revision
	}

	// The client may previously have watched a node that is ahead of this one. Wait to catch up, because the client's revision must
	// never go backwards.
	r, err := w.next(ctx, w.revision, catchUpTimeout)
	if err == nil && r.set.Revision() < w.revision {
		return serve.Errorf(serve.Unavailable, "this node has revision %d of %s, not yet %d: watch another node", r.set.Revision(), id, w.revision)
	}

	markSent, untrack := s.Track(ctx, id, "holdfast")
	defer untrack()

	// The client evaluates rules at the time of the last update, so it needs a heartbeat when time is skipped.
	w.skipped = sleep.NewWakeup()
	defer serve.ClockOf(s.node).OnWake(w.skipped.Signal)()

	markSent(w.revision)
	for first := true; err == nil; first = false {
		if err = w.update(r, first); err == nil {
			markSent(w.revision)
			r, err = w.next(ctx, w.revision+1, heartbeatInterval)
		}
	}
	return err
}

// next waits until the set has reached a revision and returns it. After the timeout, it returns the current revision instead.
func (w *watcher) next(ctx context.Context, revision uint32, timeout time.Duration) (*publishedSet, error) {
	timedOut := time.After(timeout)
	for {
		r := w.published(w.id)
		if r.set.Revision() >= revision {
			return r, nil
		}

		select {
		case <-r.changed:
		case <-timedOut:
			return r, nil
		case <-w.skipped:
			return r, nil
		case <-w.closing:
			return nil, errClosing
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// update sends the messages that bring the client to the revision of r. If nothing has changed, it sends a heartbeat.
func (w *watcher) update(r *publishedSet, first bool) error {
	missed, ok, err := w.missed(r)
	if err != nil {
		return err
	}

	items := slices.Values(missed)
	from := w.revision

	snapshot := !ok || (first && from == 0)
	if snapshot {
		items = allItems(r.set)
		from = 0
		w.metrics.snapshots.Inc()
	}

	// Split a large update into several messages. The client applies it only after the last one.
	w.revision = r.set.Revision()
	var part []*pb.Item
	size := 0
	for item := range items {
		size += proto.Size(item)
		if size > maxUpdateBytes && len(part) > 0 {
			if err := w.send(&pb.Update{FromRevision: from, Snapshot: snapshot, Items: part, More: true}); err != nil {
				return err
			}
			part = nil
			size = proto.Size(item)
		}
		part = append(part, item)
	}

	return w.send(&pb.Update{FromRevision: from, Snapshot: snapshot, Items: part})
}

// missed returns the changes between the watcher's revision and r. ok is false if the watcher needs a snapshot.
func (w *watcher) missed(r *publishedSet) (items []*pb.Item, ok bool, err error) {
	switch w.revision {
	case r.set.Revision():
		return nil, true, nil
	case 0:
		return nil, false, nil
	case r.deltaBase:
		return r.delta, true, nil
	}

	rows, done := w.view()
	defer done()

	row, err := flags.Set(rows, w.id.String())
	if err != nil {
		return nil, false, err
	}
	if w.revision < row.Forgotten { // the tombstone of a deletion that the watcher missed has expired
		return nil, false, nil
	}

	// Also scan the writes that are newer than r: such a write may have trimmed from the change log the version that the watcher
	// missed, so it may be the only evidence that the item changed.
	var names []eval.Name
	seen := make(map[string]bool)
	err = flags.Log(rows, w.id.String(), w.revision, func(_ uint32, item string) bool {
		if !seen[item] {
			seen[item] = true
			names = append(names, nameOf(item))
		}
		return len(names) < maxDeltaItems
	})
	if err != nil {
		return nil, false, err
	}
	if len(names) == maxDeltaItems {
		return nil, false, nil
	}

	if inject.On(inject.ResumeSkipsChange) && len(names) > 0 {
		names = names[1:]
	}
	return delta(r.set, w.revision, names), true, nil
}

// send adds the watcher's revision and the node's status to an update, and delivers it within stallTimeout.
func (w *watcher) send(u *pb.Update) error {
	_, hasLeader := w.node.CatalogStatus()
	u.Revision = w.revision
	u.ClusterId = w.cluster
	u.TimeMs = w.Now().UnixMilli()
	u.Isolated = !hasLeader

	sent := make(chan error, 1)
	go func() { sent <- w.deliver(u) }() // a blocked gRPC Send is interrupted only when the handler returns

	select {
	case err := <-sent:
		return err
	case <-w.closing:
		return errClosing
	case <-time.After(stallTimeout):
		return serve.Errorf(serve.Unavailable, "the watcher has not read for %v: watch again", stallTimeout)
	}
}

// delta returns the named items that changed after revision from. A deleted item is returned without a definition.
func delta(set *eval.Set, from uint32, names []eval.Name) []*pb.Item {
	items := make([]*pb.Item, 0, len(names))
	for _, name := range names {
		if item := set.Get(name); item == nil {
			items = append(items, &pb.Item{Kind: string(name.Kind), Key: name.Key, Revision: set.Revision()})
		} else if item.Revision > from {
			items = append(items, itemWithoutTimes(item))
		}
	}
	return items
}

func allItems(set *eval.Set) iter.Seq[*pb.Item] {
	return func(yield func(*pb.Item) bool) {
		for item := range set.Items(eval.Settings, eval.Segment, eval.Flag) {
			if !yield(itemWithoutTimes(item)) {
				return
			}
		}
	}
}

func itemWithoutTimes(i *eval.Item) *pb.Item {
	return &pb.Item{Kind: string(i.Kind), Key: i.Key, Definition: i.JSON, Revision: i.Revision, KilledVariant: i.Killed}
}
