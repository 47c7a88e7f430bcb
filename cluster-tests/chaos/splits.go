package chaos

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// The names of the two test plans (see Plan.Name) in which shards split.
const splitting, splittingBehind = "splits", "splits-behind"

// widestShard returns one of the shards with the largest range of hash slots, so that every shard is eventually split.
func (r *run) widestShard() (uint32, error) {
	s, err := r.c.Status(context.Background())
	if err != nil {
		return 0, err
	}

	shards := slices.DeleteFunc(s.Shards, func(s *pb.ShardStatus) bool { return s.Info.Shard == 0 })
	return slices.MaxFunc(shards, func(a, b *pb.ShardStatus) int {
		return int(a.Info.LastSlot-a.Info.FirstSlot) - int(b.Info.LastSlot-b.Info.FirstSlot)
	}).Info.Shard, nil
}

// split requests a split until one succeeds, and returns the new shard. If a response is lost, the shard splits twice.
func (r *run) split(shard uint32) (child int, took time.Duration, err error) {
	begun := r.w.now()
	err = r.c.wait(recoveryTimeout, fmt.Sprint("split of shard ", shard), func() error {
		ctx, cancel := context.WithTimeout(context.Background(), sdkTimeout)
		defer cancel()
		resp, err := pb.NewClusterClient(r.w.clients[0].Conn()).SplitShard(ctx, &pb.SplitShardRequest{Shard: shard})
		child, took = int(resp.GetNewShard()), r.w.now()-begun
		return err
	})
	if err != nil {
		return 0, 0, err
	}

	err = r.c.wait(recoveryTimeout, fmt.Sprint("shard ", child), func() error {
		s, err := r.c.Status(context.Background())
		if err == nil && len(s.Shards) <= child { // s.Shards includes the catalog, so it needs child+1 elements
			err = fmt.Errorf("there are %d shards", len(s.Shards)-1)
		}
		return err
	})
	return child, took, err
}

// splitAlone splits a shard while no other fault is active.
func (r *run) splitAlone() (func() error, error) {
	shard, err := r.widestShard()
	if err != nil {
		return nil, err
	}

	r.describe(fmt.Sprintf("shard %d splits", shard))
	child, took, err := r.split(shard)
	r.c.opts.Shards = max(r.c.opts.Shards, child)
	r.splitTime = took
	return func() error { return nil }, err
}

// faultDuringSplit wraps strike so that it starts a shard split first, and hits that shard's leader at a random moment of the split.
func faultDuringSplit(strike func(*run, *Node) (func() error, error)) func(*run) (func() error, error) {
	return func(r *run) (func() error, error) {
		shard, err := r.widestShard()
		if err != nil {
			return nil, err
		}

		leads, err := r.awaitLeaders()
		if err != nil {
			return nil, err
		}

		var child int
		done := make(chan error, 1)
		r.beforeInject = func(f *Fault) {
			go func() { // undoing the fault waits for this goroutine
				var err error
				child, _, err = r.split(shard)
				done <- err
			}()

			delay := time.Duration(r.rng.Int64N(int64(max(r.splitTime, 30*time.Millisecond))))
			f.What += fmt.Sprintf(", %v into a split of shard %d", delay.Round(time.Millisecond), shard)
			time.Sleep(delay)
		}

		undo, err := strike(r, r.c.Nodes[slices.IndexFunc(r.c.Nodes, func(n *Node) bool { return slices.Contains(leads[n], shard) })])
		r.beforeInject = nil

		return func() error {
			err := errors.Join(undo(), <-done)
			r.c.opts.Shards = max(r.c.opts.Shards, child)
			return err
		}, err
	}
}

// splitDuringFault wraps strike so that it injects the fault first, and then splits a shard while the fault is active.
func splitDuringFault(strike func(*run) (func() error, error)) func(*run) (func() error, error) {
	return func(r *run) (func() error, error) {
		shard, err := r.widestShard()
		if err != nil {
			return nil, err
		}

		undo, err := strike(r)
		if err != nil {
			return nil, err
		}

		r.faults[len(r.faults)-1].What += fmt.Sprintf(", and shard %d splits", shard)
		child, _, err := r.split(shard)
		r.c.opts.Shards = max(r.c.opts.Shards, child)
		return undo, err
	}
}
