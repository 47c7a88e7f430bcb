package cluster

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// SplitShard implements the service.
func (s *service) SplitShard(ctx context.Context, req *pb.SplitShardRequest) (*pb.SplitShardResponse, error) {
	// The dispatcher runs a retry only if no response is stored. Without last_slot, it could split a shard that has already been split.
	if !req.DryRun && req.LastSlot == nil && serve.CallerOf(ctx, s.node).IsRetry {
		return nil, serve.Errorf(serve.OutcomeUnknown, "an earlier attempt may have split the shard: see holdfast cluster shards")
	}

	state := takeSurvey(ctx, s.node)
	shard, err := state.splittable(req)
	if err != nil && s.catchUp(ctx, state.topology.Cluster.Epoch) { // the error may come from a stale copy of the catalog
		shard, err = takeSurvey(ctx, s.node).splittable(req)
	}
	if err != nil {
		return nil, err
	}

	resp := &pb.SplitShardResponse{Shard: shard.ID, FirstSlot: uint32(shard.First), SplitSlot: uint32(shard.MiddleSlot()), LastSlot: uint32(shard.Last)}
	if req.DryRun {
		return resp, nil
	}

	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()

	if resp.NewShard, err = s.node.SplitSlots(ctx, shard.ID, shard.Slots(), "asked by "+serve.Actor(ctx)); resp.NewShard == 0 {
		return nil, err
	}

	resp.Finished = err == nil
	return resp, nil
}

// catchUp waits until this node's topology is up to date, and reports whether it is newer than knownEpoch.
func (s *service) catchUp(ctx context.Context, knownEpoch uint64) bool {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()

	latest, err := serve.QueryCatalog[catalog.Topology](ctx, s.node, catalog.Call(catalog.OpTopology, catalog.Empty{}))
	if err != nil {
		return false
	}

	s.waitForChange(ctx, func(t *catalog.Topology) bool { return t.Cluster.Epoch >= latest.Cluster.Epoch })
	return latest.Cluster.Epoch > knownEpoch
}

// splittable returns the requested shard, or the reason why it cannot split now.
func (s *survey) splittable(req *pb.SplitShardRequest) (*catalog.Shard, error) {
	i := slices.IndexFunc(s.topology.Shards, func(x catalog.Shard) bool { return x.ID == req.Shard })
	switch {
	case req.Shard == serve.CatalogGroup:
		return nil, serve.Invalidf("shard 0 is the catalog, which cannot split")
	case i < 0:
		return nil, fsm.Errorf(fsm.NotFound, "no shard %d: see holdfast cluster shards", req.Shard)
	case req.LastSlot != nil && *req.LastSlot != uint32(s.topology.Shards[i].Last):
		return nil, fsm.Errorf(fsm.Conflict, "the last slot of shard %d is %d, not %d: it may have been split already", req.Shard, s.topology.Shards[i].Last, *req.LastSlot)
	case len(s.topology.Shards) >= catalog.MaxShards:
		return nil, fsm.Errorf(fsm.Conflict, "a cluster has at most %d shards", catalog.MaxShards)
	case s.restore.Phase != fsm.Idle:
		return nil, fsm.Errorf(fsm.Conflict, "a restore is unfinished: wait for it, run it again, or undo it with holdfast backup abort")
	}

	// s.groups begins with the catalog, so shard i is at index i+1.
	if s.lacksQuorum(&s.groups[i+1]) {
		return nil, fsm.Errorf(fsm.Conflict, "shard %d has no majority: see holdfast cluster health", req.Shard)
	}

	shard := &s.topology.Shards[i]
	for _, r := range shard.Replicas {
		if s.statuses[r.Node].DiskFull {
			return nil, fsm.Errorf(fsm.Conflict, "the disk of %s is nearly full, and a split rewrites half of the shard: add disk space first", s.name(r.Node))
		}
	}

	for _, r := range s.groups[i+1].replicas {
		// Require space for a full copy of the shard: all rows may move to the new shard, and their old copies remain on disk until
		// compactions remove them.
		if spare := s.statuses[r.node].DiskHeadroom; spare != nil && *spare < r.SizeBytes {
			return nil, fsm.Errorf(fsm.Conflict, "the disk of %s has too little free space for a copy of shard %d: add at least %d MiB first", s.name(r.node), req.Shard, (r.SizeBytes-*spare)>>20+1)
		}
	}
	return shard, shard.CheckSplit()
}

// unfinishedSplits returns advice about each split that has begun but not finished.
func unfinishedSplits(t *catalog.Topology) (list []string) {
	for i := range t.Shards {
		if shard := &t.Shards[i]; shard.Split != nil && shard.Split.Child != shard.ID {
			list = append(list, fmt.Sprintf("shard %d is being split into shards %d and %d: its replicas cannot move until that has finished", shard.ID, shard.ID, shard.Split.Child))
		}
	}
	return list
}

// Bounds of the settings for automatic splits. The minimums catch a forgotten unit (64 instead of 64 MiB), which would create hundreds
// of shards.
const (
	minSplitBytes, maxSplitBytes = 64 << 20, 1 << 50
	minSplitAfter, maxSplitAfter = 60, 24 * 60 * 60
)

// addSplitSettings validates the settings for automatic splits and adds them to c.
func addSplitSettings(c *catalog.SetCluster, req *pb.ConfigureRequest) error {
	switch size := req.GetSplitBytes(); {
	case req.SplitBytes == nil:
	case size == 0:
		c.AutoSplit.Bytes = -1
		c.Reason += ", splits by size off"
	case size >= minSplitBytes && size <= maxSplitBytes:
		c.AutoSplit.Bytes = int64(size)
		c.Reason += fmt.Sprintf(", splits at %d MiB", c.AutoSplit.Bytes>>20)
	default:
		return serve.Invalidf("split_bytes is %.0f: use 0 for never, or 64 MiB to 1 PiB", size)
	}

	switch seconds := req.GetSplitAfter(); {
	case req.SplitAfter == nil:
	case seconds == 0:
		c.AutoSplit.After = -1
		c.Reason += ", splits by load off"
	case seconds >= minSplitAfter && seconds <= maxSplitAfter:
		c.AutoSplit.After = fsm.Millis(seconds * 1000)
		c.Reason += ", splits when busy for " + formatSeconds(time.Duration(seconds)*time.Second)
	default:
		return serve.Invalidf("split_after is %v: use 0 for never, or %d to %d seconds", seconds, minSplitAfter, maxSplitAfter)
	}

	c.Reason = strings.TrimPrefix(c.Reason, ", ")
	return nil
}
