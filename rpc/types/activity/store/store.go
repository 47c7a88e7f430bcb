// Package store reads and writes the partitions of projects: their pages of events, Parquet files, identity links and tombstones.
package store

import (
	"context"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	pagesfsm "github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/pages"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/activity/columnar"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// Store accesses partitions through the state machine, and their files through the blob store. It is safe for concurrent use.
type Store struct {
	// Blobs has the bytes of the files.
	Blobs *blobs.Store
	// Writer encodes the files.
	Writer *columnar.Writer

	node    serve.Node
	codec   *event.Codec
	batcher *pages.Batcher[*chunk]
	quotas  quota.Tracker
}

// Open returns a store. The caller must call Close.
func Open(env serve.Env) (_ *Store, err error) {
	s := &Store{node: env.Node, Writer: columnar.NewWriter()}
	if s.codec, err = event.NewCodec(); err != nil {
		return nil, err
	}

	if s.Blobs, err = blobs.Open(env, new(machine.Type())); err != nil {
		return nil, err
	}

	s.batcher = pages.New(env.Node, func(partition string, chunks []*chunk) fsm.Call {
		return Call(machine.OpAppend, s.pageOf([]byte(partition), chunks...))
	})
	return s, nil
}

// Close stops the page batcher and closes the blob store.
func (s *Store) Close() {
	s.batcher.Close()
	s.Blobs.Close()
}

// Call encodes a request for an operation of the activity state machine.
func Call(op uint8, req proto.Message) fsm.Call { return calls.New(pb.TypeID, op, req) }

// request is a state machine request that addresses one partition.
type request interface {
	proto.Message
	GetPartition() []byte
}

// Do executes a query or an idempotent command within serve.RequestTimeout.
func Do[R any, P message.Pointer[R]](ctx context.Context, s *Store, op uint8, req request) (P, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return calls.DoAtSlot[R, P](ctx, s.node, pagesfsm.SlotOf(req.GetPartition()), Call(op, req))
}

// DoOnce executes a command as a step of the request in ctx; see serve.StepCaller.
func DoOnce[R any, P message.Pointer[R]](ctx context.Context, s *Store, step string, op uint8, req request) (P, error) {
	return calls.DoOnce[R, P](ctx, s.node, serve.StepCaller(ctx, s.node, step), 1, pagesfsm.SlotOf(req.GetPartition()), Call(op, req))
}

// EachPartition calls f for the partitions of a project, several at a time, until one call fails.
func EachPartition(ctx context.Context, p *project.Project, f func(ctx context.Context, i int, partition []byte) error) error {
	const atOnce = 16
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(atOnce)

	for i, partition := range p.Partitions {
		group.Go(func() error { return f(ctx, i, partition) })
	}
	return group.Wait()
}

// Status returns a partition's metadata row and the number of its next page, without listing its files.
func (s *Store) Status(ctx context.Context, partition []byte) (*state.Listed, error) {
	return Do[state.Listed](ctx, s, machine.OpPartition, &state.Ref{Partition: partition})
}

// Each calls f for each response of a paginated list. The responses do not form a consistent snapshot.
func (s *Store) Each(ctx context.Context, op uint8, partition []byte, only [][]byte, f func(*state.Listed) error) error {
	for q := (&state.List{Partition: partition, Only: only}); ; {
		page, err := Do[state.Listed](ctx, s, op, q)
		if err == nil {
			err = f(page)
		}
		if err != nil || len(page.Next) == 0 {
			return err
		}
		q.After = page.Next
	}
}

// List returns a consistent snapshot of a partition's row and all its files. The files and the unflushed pages remain readable
// for ten minutes, even if they are replaced in the meantime.
func (s *Store) List(ctx context.Context, partition []byte) (*state.Listed, error) {
	for {
		var all *state.Listed
		hasChanged := false
		err := s.Each(ctx, machine.OpFiles, partition, nil, func(page *state.Listed) error {
			if all == nil {
				all = page
				return nil
			}

			all.Files = append(all.Files, page.Files...)
			hasChanged = hasChanged || page.Partition.Version != all.Partition.Version
			return nil
		})
		if err != nil || !hasChanged {
			return all, err
		}
	}
}

// Drop deletes all partitions of a project.
func (s *Store) Drop(ctx context.Context, p *project.Project) error {
	return EachPartition(ctx, p, func(ctx context.Context, _ int, partition []byte) error {
		_, err := Do[state.Empty](ctx, s, machine.OpDrop, &state.Ref{Partition: partition})
		return err
	})
}

// Read returns the given columns of a file. If ids is not empty, it returns nil for a file that definitely contains none of them.
func (s *Store) Read(ctx context.Context, f *state.File, columns event.Columns, ids []string) (*columnar.Table, error) {
	r := s.Blobs.Open(ctx, f.Blob, int64(f.Bytes))
	table, err := readTable(r, columns, ids)
	if r.Err() != nil {
		return nil, r.Err()
	}
	return table, err
}

func readTable(r *blobs.ReaderAt, columns event.Columns, ids []string) (*columnar.Table, error) {
	file, err := columnar.Open(r, r.Size())
	if err != nil {
		return nil, err
	}

	if len(ids) > 0 {
		if mayHave, err := file.MayContain(ids); !mayHave || err != nil {
			return nil, err
		}
	}
	return file.Read(columns)
}
