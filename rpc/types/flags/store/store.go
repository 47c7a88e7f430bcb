// Package store reads and writes flag sets, and keeps a compiled copy of all of them in the memory of each node.
//
// A flag set holds the items (flags, segments and settings) of one environment of a project. The sets are stored in the
// catalog, which every node replicates. Each commit increments the revision of its set, and also a sequence number that
// orders the commits of all sets.
//
// # Writes
//
// Writes use optimistic concurrency control. The node that receives a request brings its copy up to date, builds a draft of
// the edits (write.go), validates it (draft.go, caps.go), and proposes a commit that includes the revision it has read
// (commit.go). The state machine, fsm/types/flags, does not interpret definitions. It only reports a commit as stale if a
// conflicting one came first, and the node then starts again. A writer that loses repeatedly reserves the set for a short
// time, so that faster writers cannot starve it.
//
// Each commit is a step of its request (see serve.StepCaller), so a request with an idempotency key takes effect once.
//
// # Reads
//
// Current, and the RPC methods that read definitions or history, are linearizable: they query the catalog's leader for its
// sequence number and wait until the node's copy has reached it. Methods without a context, as well as Watch and ListCopies,
// use only local copies. They work without a leader, but may be stale. Shard splits affect none of this, because the
// catalog is never split.
//
// # From a commit to the SDK
//
// One goroutine, started by Open and stopped by Close, watches the node's catalog. It compiles the changed items, syncs the
// catalog to disk, and publishes a new immutable revision of each changed set (store.go). That wakes the watchers, each of
// which sends its client a delta or a snapshot (watch.go). Package client/flags applies these updates, and evaluates flags
// with internal/protocol/flags/eval.
//
// # Locking
//
// Store.mu guards the published revisions, and watches.mu guards the list of streams. They are never held together, nor
// while waiting for Raft or a client. A published revision can be read without a lock.
package store

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// topicAwait is the node-to-node topic on which a node responds once its copy has reached the requested sequence number.
	topicAwait = "flags/await"
	// catchUpTimeout is how long writers and watchers wait for a node that is behind.
	catchUpTimeout = 2 * time.Second
	// joinPollInterval is how often a joining node checks whether it has the whole catalog.
	joinPollInterval = 20 * time.Millisecond
	// maxJitterMs is the largest backward jump of the node's time that Now ignores by repeating its last result. A larger jump is
	// treated as a clock correction.
	maxJitterMs = 1000
)

// Store holds a node's copy of all flag sets. It is safe for concurrent use.
type Store struct {
	node      serve.Node
	log       *slog.Logger
	closing   <-chan struct{}
	metrics   metrics
	memoryCap int64
	watches   watches
	now       atomic.Int64 // the last result of Now, in Unix milliseconds
	ready     atomic.Bool
	// retryLocks holds striped locks, indexed by the hash of a set's name, on which writers queue after a conflict.
	retryLocks [64]chan struct{}

	mu       sync.RWMutex // guards the fields below
	sets     map[ID]*publishedSet
	missing  *publishedSet // placeholder for every set that does not exist
	memory   int64         // estimated size of all sets, in bytes
	totals   *pb.CatalogRow
	advanced chan struct{} // closed when totals is replaced
}

// publishedSet is one immutable revision of a set in the node's copy.
type publishedSet struct {
	set     *eval.Set
	changed chan struct{} // closed when a newer revision is published
	// delta holds the changes since revision deltaBase, which is 0 if there is no delta. All up-to-date watchers share it.
	delta     []*pb.Item
	deltaBase uint32
}

// Open loads the node's copy, and keeps it current until env.Table is closed.
func Open(env serve.Env) (*Store, error) {
	s := &Store{
		node: env.Node, log: env.Log, closing: env.Closing, memoryCap: memoryCap(env.Memory), sets: make(map[ID]*publishedSet),
		missing: &publishedSet{changed: make(chan struct{})}, advanced: make(chan struct{}), watches: watches{open: make(map[*watch]bool)},
	}
	s.registerMetrics(env)

	for i := range s.retryLocks {
		s.retryLocks[i] = make(chan struct{}, 1)
	}

	// Subscribe before the first load, so that no change is missed. Notifications are coalesced.
	notify := sleep.NewWakeup()
	env.OnClose(s.node.WatchCatalog(notify.Signal))

	if err := s.refresh(); err != nil {
		return nil, fmt.Errorf("load the feature flags: %w", err)
	}
	env.Go(func(ctx context.Context) { s.follow(ctx, notify) })

	ctx, cancel := context.WithCancel(context.Background())
	env.OnClose(cancel)
	s.node.HandleGather(topicCopy, s.describeCopy)
	s.node.HandleGather(topicAwait, func(request []byte) ([]byte, error) {
		sequence, n := binary.Uvarint(request)
		if n <= 0 {
			return nil, errors.New("malformed sequence number")
		}

		ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
		defer cancel()
		return nil, s.await(ctx, sequence)
	})

	return s, nil
}

// Set returns the node's copy of a set, and a channel that is closed when the set next changes. If the set does not exist, the
// result is nil, which is a valid empty set, and the channel is closed when any set is created.
func (s *Store) Set(id ID) (set *eval.Set, changed <-chan struct{}) {
	r := s.published(id)
	return r.set, r.changed
}

// Lookup validates a project and environment name and returns the node's copy of that set. It fails unless the store is Ready.
func (s *Store) Lookup(project, env string) (ID, *eval.Set, error) {
	id, err := ParseID(project, env)
	if err == nil && !s.Ready() {
		err = serve.Errorf(serve.Unavailable, "this node has no copy of the flags yet: try again")
	}
	return id, s.published(id).set, err
}

// published returns the current revision of a set, or s.missing if the set does not exist.
func (s *Store) published(id ID) *publishedSet {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if r := s.sets[id]; r != nil {
		return r
	}
	return s.missing
}

// Ready reports whether the copy has at least everything that was written before the node joined its cluster. It is
// false while flags are being restored.
func (s *Store) Ready() bool { return s.ready.Load() }

// Now returns the catalog's shard time. Between log entries, it advances with the time that a majority of nodes agrees on. It
// goes backwards only when the node learns that its clock was ahead, and never to before the last entry.
func (s *Store) Now() time.Time {
	for {
		last := s.now.Load() // before reading the clock, so that a delayed caller cannot store an old time
		now := int64(s.node.Now(serve.CatalogGroup))
		if now <= last && last-now <= maxJitterMs {
			return time.UnixMilli(last)
		}
		if s.now.CompareAndSwap(last, now) {
			return time.UnixMilli(now)
		}
	}
}

// IDs returns the IDs of all flag sets except templates, sorted by project and environment.
func (s *Store) IDs() []ID {
	var ids []ID
	s.mu.RLock()
	for id := range s.sets {
		if id != id.template() {
			ids = append(ids, id)
		}
	}
	s.mu.RUnlock()

	slices.SortFunc(ids, ID.compare)
	return ids
}

// Changed returns a channel that is closed at the next change of any set.
func (s *Store) Changed() <-chan struct{} {
	_, advanced := s.currentTotals()
	return advanced
}

// currentTotals returns the sequence number and capacity usage of the node's copy, and a channel that is closed when they change.
func (s *Store) currentTotals() (*pb.CatalogRow, <-chan struct{}) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.totals, s.advanced
}

// await waits until the node's copy has reached a sequence number.
func (s *Store) await(ctx context.Context, sequence uint64) error {
	for {
		totals, advanced := s.currentTotals()
		if totals.GetSequence() >= sequence {
			return nil
		}

		select {
		case <-advanced:
		case <-ctx.Done():
			return fmt.Errorf("wait for this node's copy of the flags: %w", ctx.Err())
		}
	}
}

// view returns the rows of the node's catalog, which may be ahead of the copy. The caller must call done.
func (s *Store) view() (rows *fsm.View, done func()) {
	v := s.node.CatalogView()
	return fsm.NewView(v, flags.TypeID), func() { _ = v.Close() }
}

// follow refreshes the copy whenever the catalog changes, until ctx is canceled. It also polls after an error, and until
// the store is ready.
func (s *Store) follow(ctx context.Context, notify <-chan struct{}) {
	var err error
	for {
		var retry <-chan time.Time
		if err != nil {
			retry = time.After(time.Second)
		} else if !s.Ready() {
			retry = time.After(joinPollInterval)
		}

		select {
		case <-ctx.Done():
			return
		case <-notify:
		case <-retry:
		}

		if err = s.refresh(); err != nil {
			s.log.Error("cannot read the feature flags; the previous ones stay in use", "error", err)
		}
	}
}

// refresh brings the copy up to date with the node's catalog.
func (s *Store) refresh() error {
	complete, _ := s.node.CatalogStatus() // read first, so that if it is true, it is also true of the view
	view := s.node.CatalogView()
	defer view.Close()

	restore, err := fsm.ReadRestore(view)
	if err != nil {
		return err
	}

	// While a restore is loading the flags, the rows are incomplete and must not be published.
	if restore.IsFenced(flags.TypeID) {
		s.ready.Store(false)
		return nil
	}

	rows := fsm.NewView(view, flags.TypeID)
	totals, err := flags.Totals(rows)
	if err != nil {
		return err
	}

	if old, _ := s.currentTotals(); totals.Sequence > old.GetSequence() {
		names, err := flags.ChangedSets(rows, old.GetSequence())
		if err != nil {
			return err
		}

		loaded := make(map[ID]*publishedSet, len(names))
		for _, name := range names {
			if loaded[idOf(name)], err = s.load(rows, idOf(name)); err != nil {
				return err
			}
		}

		// Sync before publishing. After a crash the node cannot reapply its log without a leader, so it would otherwise
		// serve an older revision than it did before.
		if err := s.node.SyncCatalog(); err != nil {
			return err
		}
		s.publish(loaded, totals)
	}

	if complete {
		s.ready.Store(true)
	}
	return nil
}

// load builds the next revision of a set. It compiles only the items that have changed since the published revision.
func (s *Store) load(rows *fsm.View, id ID) (*publishedSet, error) {
	row, err := flags.Set(rows, id.String())
	if err != nil {
		return nil, err
	}

	// If a tombstone newer than the published revision has expired, the set's change log no longer shows that deletion. Load the
	// set from scratch.
	old := s.published(id).set
	if old.Revision() < row.Forgotten {
		old = nil
	}

	var put []*eval.Item
	var names, remove []eval.Name
	err = flags.EachNewestVersion(rows, id.String(), old.Revision(), func(stored string, v *pb.Version) {
		name := nameOf(stored)
		names = append(names, name)
		if v.Definition == "" {
			remove = append(remove, name)
			return
		}

		item, err := eval.Parse(name, []byte(v.Definition))
		if err != nil {
			// Keep the previous definition, so that the other changes still take effect and this item can still be killed.
			s.log.Error("cannot compile a stored flag or segment; upgrade this node", "revision", v.Revision)
			previous := s.published(id).set.Get(name)
			if previous == nil {
				return
			}
			item = new(*previous)
		}

		item.Revision = v.Revision
		item.Killed = v.KilledVariant
		put = append(put, item)
	})
	if err != nil {
		return nil, err
	}

	r := &publishedSet{set: old.With(row.Revision, put, remove), changed: make(chan struct{}), deltaBase: old.Revision()}
	if r.deltaBase > 0 {
		r.delta = delta(r.set, r.deltaBase, names)
	}
	return r, nil
}

// publish atomically installs the loaded revisions, and wakes the watchers and writers that wait for them.
func (s *Store) publish(loaded map[ID]*publishedSet, totals *pb.CatalogRow) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for id, r := range loaded {
		old := s.sets[id]
		if old == nil {
			old = s.missing
			s.missing = &publishedSet{changed: make(chan struct{})}
		}

		s.sets[id] = r
		s.memory += r.set.Memory() - old.set.Memory()
		close(old.changed)
	}

	close(s.advanced)
	s.totals = totals
	s.advanced = make(chan struct{})
}
