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
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	heartbeat = 4 * time.Second // the API promises five
	// stallTime is how long a watcher may take to accept a message. Until then it keeps an old revision in memory.
	stallTime = 30 * time.Second
	// updateBytes is the size at which an update continues in another message.
	updateBytes = 128 << 10
	// maxResumed is the number of missed items from which a watcher gets a snapshot, which needs no memory.
	maxResumed = 4096
)

var errClosing = serve.Errorf(serve.Unavailable, "the node is shutting down: watch another node")

// watcher is an open watch. It has no queue: a slow watcher gets all that it has missed in one update.
type watcher struct {
	*Store
	id       ID
	cluster  string
	revision uint32
	deliver  func(*pb.Update) error
}

// Watch sends a set and then its changes from the node's copy, until ctx ends or the node closes. send must not change
// the items. A blocked call of send must end after Watch has returned, as that of a gRPC stream does.
func (s *Store) Watch(ctx context.Context, q *pb.WatchRequest, send func(*pb.Update) error) error {
	id, err := ParseID(q.Project, q.Env)
	if err != nil {
		return err
	}
	if !s.Ready() {
		return serve.Errorf(serve.Unavailable, "this node has no copy of the flags yet: watch another node")
	}

	s.metrics.watchers.Inc()
	defer s.metrics.watchers.Dec()

	w := &watcher{Store: s, id: id, cluster: s.node.Topology().Cluster.ID, deliver: send}
	if q.ClusterId == "" || q.ClusterId == w.cluster {
		w.revision = q.Revision
	}

	r, err := w.next(ctx, w.revision, catchUpTime)
	if err == nil && r.set.Revision() < w.revision {
		return serve.Errorf(serve.Unavailable, "this node has revision %d of %s, not yet %d: watch another node", r.set.Revision(), id, w.revision)
	}

	sent, end := s.Track(ctx, id, "holdfast")
	defer end()

	sent(w.revision)
	for first := true; err == nil; first = false {
		if err = w.update(r, first); err == nil {
			sent(w.revision)
			r, err = w.next(ctx, w.revision+1, heartbeat)
		}
	}
	return err
}

// next returns the set as soon as it has a revision, or as it is after the timeout.
func (w *watcher) next(ctx context.Context, revision uint32, timeout time.Duration) (*replica, error) {
	late := time.After(timeout)
	for {
		r := w.replica(w.id)
		if r.set.Revision() >= revision {
			return r, nil
		}

		select {
		case <-r.changed:
		case <-late:
			return r, nil
		case <-w.closing:
			return nil, errClosing
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// update brings the watcher to the revision of r.
func (w *watcher) update(r *replica, first bool) error {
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

	w.revision = r.set.Revision()
	var part []*pb.Item
	size := 0
	for item := range items {
		if size += proto.Size(item); size > updateBytes && len(part) > 0 {
			if err := w.send(&pb.Update{FromRevision: from, Snapshot: snapshot, Items: part, More: true}); err != nil {
				return err
			}
			part, size = nil, proto.Size(item)
		}
		part = append(part, item)
	}

	return w.send(&pb.Update{FromRevision: from, Snapshot: snapshot, Items: part})
}

// missed returns the changes between the watcher's revision and r. ok is false if the watcher needs a snapshot.
func (w *watcher) missed(r *replica) (items []*pb.Item, ok bool, err error) {
	switch w.revision {
	case r.set.Revision():
		return nil, true, nil
	case 0:
		return nil, false, nil
	case r.from:
		return r.delta, true, nil
	}

	rows, done := w.view()
	defer done()

	row, err := flags.Set(rows, w.id.String())
	if err != nil || w.revision < row.Forgotten {
		return nil, false, err
	}

	// This includes writes after r, because they may have pushed earlier versions of their items out of the log.
	var names []eval.Name
	seen := make(map[string]bool)
	err = flags.Log(rows, w.id.String(), w.revision, func(_ uint32, item string) bool {
		if !seen[item] {
			seen[item], names = true, append(names, nameOf(item))
		}
		return len(names) < maxResumed
	})
	if err != nil || len(names) == maxResumed {
		return nil, false, err
	}

	if inject.On(inject.ResumeShort) && len(names) > 0 {
		names = names[1:]
	}
	return delta(r.set, w.revision, names), true, nil
}

func (w *watcher) send(u *pb.Update) error {
	_, led := w.node.CatalogStatus()
	u.Revision, u.ClusterId, u.TimeMs, u.Isolated = w.revision, w.cluster, w.Now().UnixMilli(), !led
	sent := make(chan error, 1)
	go func() { sent <- w.deliver(u) }() // only returning from the handler interrupts a blocked stream

	select {
	case err := <-sent:
		return err
	case <-w.closing:
		return errClosing
	case <-time.After(stallTime):
		return serve.Errorf(serve.Unavailable, "the watcher has not read for %v: watch again", stallTime)
	}
}

// delta returns the named items that are newer than a revision, or that the set does not have.
func delta(set *eval.Set, from uint32, names []eval.Name) []*pb.Item {
	items := make([]*pb.Item, 0, len(names))
	for _, name := range names {
		if item := set.Get(name); item == nil {
			items = append(items, &pb.Item{Kind: string(name.Kind), Key: name.Key, Revision: set.Revision()})
		} else if item.Revision > from {
			items = append(items, withoutTimes(item))
		}
	}
	return items
}

func allItems(set *eval.Set) iter.Seq[*pb.Item] {
	return func(yield func(*pb.Item) bool) {
		for _, kind := range []eval.Kind{eval.Settings, eval.Segment, eval.Flag} {
			for item := range set.All(kind, "") {
				if !yield(withoutTimes(item)) {
					return
				}
			}
		}
	}
}

func withoutTimes(i *eval.Item) *pb.Item {
	return &pb.Item{Kind: string(i.Kind), Key: i.Key, Definition: i.JSON, Revision: i.Revision, KilledVariant: i.Killed}
}
