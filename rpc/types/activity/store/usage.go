package store

import (
	"context"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// UsedBytes returns the number of bytes that count against a project's quota.
func (s *Store) UsedBytes(ctx context.Context, p *project.Project) (int64, error) {
	var sum atomic.Int64
	err := EachPartition(ctx, p, func(ctx context.Context, _ int, partition []byte) error {
		bytes, err := s.bytesOf(ctx, partition)
		sum.Add(bytes)
		return err
	})
	return sum.Load(), err
}

func (s *Store) bytesOf(ctx context.Context, partition []byte) (int64, error) {
	status, err := s.Status(ctx, partition)
	if err != nil {
		return 0, err
	}

	row := status.Partition
	bytes := row.OpenWeight + row.GetStoredBytes()
	if row.StoredBytes != nil || row.Version == 0 { // version 0 has no files
		return bytes, nil
	}

	// A partition from before feature level 14 has no StoredBytes. Add up the sizes of its files instead, and ignore its identity
	// links, which are too many to list.
	listed, err := s.List(ctx, partition)
	for _, f := range listed.GetFiles() {
		bytes += int64(f.Bytes)
	}
	return bytes, err
}

// reserve counts the events of a batch against the quota of their project; see quota.Tracker.Reserve.
func (s *Store) reserve(ctx context.Context, b *Batch) (done func(), _ error) {
	p := b.project
	measure := func(ctx context.Context) (quota.Usage, error) {
		used, err := s.UsedBytes(ctx, p)
		return quota.Usage{Used: used}, err
	}
	return s.quotas.Reserve(ctx, quota.Container{ID: string(p.ID()), Kind: "project", Quota: p.Settings.GetQuotaBytes(), Measure: measure}, int64(b.Size))
}
