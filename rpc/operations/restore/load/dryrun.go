package load

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"sync"

	"github.com/tidwall/btree"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// dryRun executes a restore in this process, with the state machines of a catalog and of one shard. A backup is thus validated by
// the same code that later loads it.
type dryRun struct {
	level int
	now   fsm.Time

	mu     sync.Mutex
	groups [2]*fsm.Machine // the catalog and the shard
}

// loadDryRun loads the backup in a dry run and returns the error that a cluster at the given feature level would return.
func (s *source) loadDryRun(ctx context.Context, level int) error {
	run := &dryRun{level: level, now: fsm.Time(s.begin.TimeMs)}
	if err := run.open(); err != nil {
		return err
	}
	defer run.close()

	bootstrap := catalog.Bootstrap{ClusterID: "dry-run", Shards: 1, Replicas: 1, Node: catalog.Node{ID: "dry-run", Level: level}}
	if err := run.apply(serve.CatalogGroup, catalog.Call(catalog.OpBootstrap, bootstrap)); err != nil {
		return err
	}

	step := fsm.Restore{Attempt: 1, Types: s.types, Base: s.begin.Index}.Append(nil)
	if err := run.applyInAll(fsm.Call{Op: fsm.OpBeginRestore, Body: step}, fsm.Call{Op: fsm.OpClear, Body: step}); err != nil {
		return err
	}

	s.startPass("check")
	attempt := &pb.RestoreAttempt{Attempt: 1, Level: uint32(level), Shards: []*pb.RestoreShard{{Id: 1, LastSlot: math.MaxUint16}}}
	if err := sendAll(ctx, run, attempt, s); err != nil {
		return err
	}
	return run.applyInAll(fsm.Call{Op: fsm.OpCommitRestore, Body: step})
}

func (r *dryRun) open() error {
	inShards, inCatalog := serve.StateMachines(all.Types)
	inCatalog = append(inCatalog, catalog.Type(all.Types.SettingOwners()...))

	for group, types := range [][]fsm.Type{inCatalog, inShards} {
		registry, err := fsm.New(types...)
		if err != nil {
			return err
		}
		if r.groups[group], err = fsm.Open(registry, newScratch(types)); err != nil {
			return err
		}
	}
	return nil
}

func (r *dryRun) close() {
	for _, m := range r.groups {
		_ = m.Close() // scratch cannot fail
	}
}

// LoadRows implements loader.
func (r *dryRun) LoadRows(_ context.Context, req *pb.LoadRowsRequest, _ ...grpc.CallOption) (*pb.LoadRowsResponse, error) {
	from := fsm.Origin{First: uint16(req.SourceSlot), OwnsFirstSlot: req.Group != serve.CatalogGroup}
	load := fsm.Load{Attempt: req.Attempt, Number: req.Number, More: req.More, Rows: req.Rows, From: from}
	return &pb.LoadRowsResponse{}, r.apply(req.Group, load.Call())
}

func (r *dryRun) applyInAll(calls ...fsm.Call) error {
	for group := range r.groups {
		for _, call := range calls {
			if err := r.apply(uint32(group), call); err != nil {
				return err
			}
		}
	}
	return nil
}

func (r *dryRun) apply(group uint32, call fsm.Call) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	m := r.groups[group]
	entry := fsm.Entry{Kind: fsm.Commands, Time: r.now, Level: r.level, Frames: []fsm.Frame{{Calls: []fsm.Call{call}}}}
	outcomes, err := m.Apply([]fsm.LogEntry{{Index: m.Applied().Index + 1, Data: entry.Append(nil)}})
	if err == nil {
		_, err = serve.SingleResult(outcomes[0].Frames[0])
	}
	if err != nil {
		// The cause is not wrapped, so that withRetry does not treat it as a transient error.
		return fmt.Errorf("%w: %s", backup.ErrCorrupt, err.Error())
	}
	return nil
}

// scratch is the in-memory store of a dry run. To save memory, it discards the expiry index and all rows that belong to a hash slot,
// which together are nearly all of the data. This is safe because Load reads only shard-wide rows, such as totals, to decide whether
// it accepts a row.
//
// A dry run has no concurrent readers and never rolls back, so the store is its own batch and view.
type scratch struct {
	rows  btree.Map[string, []byte]
	slots [256]func(key, value []byte) (uint16, bool) // fsm.Type.Slot, indexed by type ID
}

func newScratch(types []fsm.Type) *scratch {
	s := &scratch{}
	for _, t := range types {
		s.slots[t.ID] = t.Slot
	}
	return s
}

func (s *scratch) Set(stored, value []byte) {
	typeID, key, isExpiry := fsm.OwnerOf(stored)
	if isExpiry {
		return
	}

	if slot := s.slots[typeID]; slot != nil {
		if _, hasSlot := slot(key, value); hasSlot {
			return
		}
	}

	s.rows.Set(string(stored), bytes.Clone(value))
}

func (s *scratch) Delete(key []byte) { s.rows.Delete(string(key)) }

func (s *scratch) Get(key []byte) ([]byte, error) {
	value, found := s.rows.Get(string(key))
	if !found {
		return nil, kv.ErrNotFound
	}
	return value, nil
}

func (s *scratch) Iter(lower, upper []byte) (kv.Iterator, error) {
	return &scratchIter{rows: s.rows.Copy().Iter(), lower: string(lower), upper: bytes.Clone(upper)}, nil
}

func (s *scratch) NewBatch() kv.Batch      { return s }
func (s *scratch) View() kv.View           { return s }
func (s *scratch) Next() (kv.Batch, error) { return s, nil }
func (s *scratch) Commit()                 {}
func (s *scratch) Wait() error             { return nil }
func (s *scratch) Close() error            { return nil }

type scratchIter struct {
	rows    btree.MapIter[string, []byte]
	lower   string
	upper   []byte // nil means no bound
	started bool
}

func (it *scratchIter) Next() bool {
	var found bool
	if it.started {
		found = it.rows.Next()
	} else {
		found = it.rows.Seek(it.lower)
		it.started = true
	}
	return found && (it.upper == nil || it.rows.Key() < string(it.upper))
}

func (it *scratchIter) Key() []byte   { return []byte(it.rows.Key()) }
func (it *scratchIter) Value() []byte { return it.rows.Value() }
func (it *scratchIter) Err() error    { return nil }
func (it *scratchIter) Close() error  { return nil }
