package load

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sort"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// batcher batches the rows for one group and sends the batches in order.
type batcher struct {
	group  uint32
	rows   []byte
	number uint64        // sequence number of the last request
	sent   chan struct{} // closed when the last request has succeeded; nil before the first
}

// loader receives rows. It is a cluster, or a dry run.
type loader interface {
	LoadRows(context.Context, *pb.LoadRowsRequest, ...grpc.CallOption) (*pb.LoadRowsResponse, error)
}

// sender sends the rows of one attempt.
type sender struct {
	api      loader
	attempt  *pb.RestoreAttempt
	requests *errgroup.Group
	slots    map[uint8]func(key, value []byte) (uint16, bool)
	batchers []batcher // one for each shard of the attempt, and then one for the catalog
}

func sendAll(ctx context.Context, api loader, attempt *pb.RestoreAttempt, src *source) (err error) {
	s := &sender{api: api, attempt: attempt, slots: make(map[uint8]func(key, value []byte) (uint16, bool))}
	s.requests, ctx = errgroup.WithContext(ctx)
	s.requests.SetLimit(maxInFlight)

	states, _ := serve.StateMachines(all.Types)
	for _, t := range states {
		s.slots[t.ID] = t.Slot
	}

	for _, shard := range attempt.Shards {
		s.batchers = append(s.batchers, batcher{group: shard.Id})
	}

	s.batchers = append(s.batchers, batcher{group: serve.CatalogGroup})
	for i := 0; i < len(src.Shards) && err == nil; i++ {
		err = s.sendShard(ctx, src, &src.Shards[i])
	}
	return cmp.Or(s.requests.Wait(), err)
}

func (s *sender) sendShard(ctx context.Context, src *source, from *backup.Shard) error {
	err := src.eachRow(ctx, from, func(stored, value []byte) error {
		typeID, key, expiry := src.ownerOf(stored)
		chosen := slices.Contains(src.types, typeID) || string(stored) == catalog.ClusterKey
		if !chosen || (expiry && typeID == audit.TypeID) { // the audit log schedules its own sweeps
			return nil
		}
		if expiry {
			value = nil
		}

		// Renew signing keys only if all nodes support it. Older nodes would sign with one key and verify with another.
		if s.attempt.Level >= fsm.IsolationLevel {
			var err error
			if value, err = withNewSigningKeys(stored, value); err != nil {
				return err
			}
		}

		batchers, err := s.batchersFor(from, typeID, key, value)
		for i := range batchers {
			b := &batchers[i]
			const lengthPrefixBytes = 10
			if len(b.rows)+len(stored)+len(value)+lengthPrefixBytes > fsm.MaxLoad {
				s.flush(ctx, b, from)
			}
			b.rows = fsm.AppendRow(b.rows, stored, value)
		}
		return cmp.Or(err, ctx.Err())
	})

	for i := 0; i < len(s.batchers) && err == nil; i++ {
		s.flush(ctx, &s.batchers[i], from)
	}
	return err
}

// batchersFor returns the batchers of the groups that must receive a row; see fsm.Type.Slot.
func (s *sender) batchersFor(from *backup.Shard, typeID uint8, key, value []byte) ([]batcher, error) {
	shards := s.attempt.Shards
	if from.ID == serve.CatalogGroup {
		return s.batchers[len(shards):], nil
	}
	if s.slots[typeID] == nil {
		return nil, fmt.Errorf("shard %d has rows of data type %d, which cannot be restored into shards", from.ID, typeID)
	}

	// A row with a hash slot goes to the shard that owns that slot. A shard-wide row goes to every shard that overlaps the source
	// shard's slots.
	first := from.First
	last := from.Last
	if slot, ok := s.slots[typeID](key, value); ok {
		first = slot
		last = slot
	}

	shardIndex := func(slot uint16) int {
		return sort.Search(len(shards)-1, func(i int) bool { return shards[i].LastSlot >= uint32(slot) })
	}
	return s.batchers[shardIndex(first) : shardIndex(max(first, last))+1], nil
}

// flush starts sending the rows of a batcher. A failure cancels ctx.
func (s *sender) flush(ctx context.Context, b *batcher, from *backup.Shard) {
	remaining := len(b.rows)
	for piece := range slices.Chunk(b.rows, fsm.MaxLoad) {
		remaining -= len(piece)
		b.number++
		req := &pb.LoadRowsRequest{Attempt: s.attempt.Attempt, Group: b.group, Number: b.number, Rows: piece, More: remaining > 0, SourceSlot: uint32(from.First)}

		previous := b.sent
		sent := make(chan struct{})
		b.sent = sent
		s.requests.Go(func() error {
			// A group must receive its requests in order.
			if previous != nil {
				select {
				case <-previous:
				case <-ctx.Done():
					return ctx.Err()
				}
			}

			_, err := withRetry(ctx, s.api.LoadRows, req)
			if err == nil {
				close(sent)
			}
			return err
		})
	}

	b.rows = nil
}
