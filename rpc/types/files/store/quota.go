package store

import (
	"context"
	"net/http"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Usage is the sum of a space's totals over all shards.
type Usage struct {
	*state.Usage
	// PendingBytes is the size of deleted files that are still stored.
	PendingBytes int64
	// Days holds the daily totals, keyed by days since 1970.
	Days map[uint32]*state.Day
}

// Usage returns the usage of a space. days is the number of daily totals to include, counting back from today.
func (s *Store) Usage(ctx context.Context, space string, days uint32) (*Usage, error) {
	sum := &Usage{Usage: &state.Usage{}, Days: make(map[uint32]*state.Day)}
	err := serve.EachShard(ctx, s.node, Call(machine.OpUsage, &state.ReadUsage{Space: space, Days: days}), func(_ uint32, result []byte) error {
		var totals state.Totals
		if err := totals.UnmarshalVT(result); err != nil {
			return err
		}

		machine.MergeUsage(sum.Usage, totals.Usage)
		sum.PendingBytes += totals.PendingBytes
		for _, d := range totals.Days {
			machine.MergeDay(d, sum.Days[d.Day])
			sum.Days[d.Day] = d
		}
		return nil
	})

	return sum, err
}

// UsedBytes returns the number of bytes that count against the quota.
func (u *Usage) UsedBytes() int64 {
	used := u.OtherBytes
	for _, t := range u.Types {
		used += t.Bytes
	}
	return used
}

// reserve counts bytes against the quota of a space, or rejects them with status 413. The caller must call done once the command
// that uses the bytes has been committed or has failed.
func (s *Store) reserve(ctx context.Context, space *pb.FileSpace, bytes int64) (done func(), _ error) {
	measure := func(ctx context.Context) (quota.Usage, error) {
		sum, err := s.Usage(ctx, space.Space, 0)
		return quota.Usage{Used: sum.UsedBytes(), PendingDeletion: sum.PendingBytes}, err
	}

	done, err := s.quotas.Reserve(ctx, quota.Container{ID: space.Space, Kind: "space", Quota: s.spaces.QuotaOf(space), Measure: measure}, bytes)
	if err != nil {
		s.uploads.WithLabelValues(eventOverQuota).Inc()
		return nil, rejectf(http.StatusRequestEntityTooLarge, "%v", err)
	}
	return done, nil
}
