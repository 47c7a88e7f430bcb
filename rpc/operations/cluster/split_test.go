package cluster

import (
	"context"
	"fmt"
	"math"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
)

// SplitSlots begins a split that does not finish.
func (c *fakeCluster) SplitSlots(_ context.Context, shard uint32, _ fsm.SlotRange, _ string) (uint32, error) {
	c.changes = append(c.changes, "split")
	c.topology.Shards[shard-1].Split = &catalog.Split{Child: 3}
	return 3, context.DeadlineExceeded
}

func TestRejectedSplitReportsReason(t *testing.T) {
	for want, change := range map[string]func(*fakeCluster){
		"may have been split already": func(c *fakeCluster) { c.topology.Shards[0].Last = 499 },
		"is being split already":      func(c *fakeCluster) { c.topology.Shards[0].Split = new(catalog.Split) },
		"only one slot":               func(c *fakeCluster) { c.topology.Shards[0].First = 999 },
		"are changing":                func(c *fakeCluster) { c.topology.Shards[0].Replicas[2].Role = catalog.Leaving },
		"a restore is unfinished":     func(c *fakeCluster) { c.restore.Phase = fsm.Loading },
		"disk of n2 is nearly full":   func(c *fakeCluster) { c.statuses["id-n2"] = NodeStatus{Report: nodestatus.Report{DiskFull: true}} },
		"has no majority":             func(c *fakeCluster) { c.takeDown("n2", 0); c.takeDown("n3", 0) },
		"disk of n3 has too little free space": func(c *fakeCluster) {
			c.statuses["id-n2"] = NodeStatus{Report: nodestatus.Report{DiskHeadroom: new(uint64(77))}, Replicas: c.statuses["id-n2"].Replicas} // just enough
			c.statuses["id-n3"] = NodeStatus{Report: nodestatus.Report{DiskHeadroom: new(uint64(76))}, Replicas: c.statuses["id-n3"].Replicas}
		},
	} {
		c := newFakeCluster(3, 3)
		change(c)
		_, err := (&service{c}).SplitShard(t.Context(), &pb.SplitShardRequest{Shard: 1, LastSlot: new(uint32(999))})
		if !strings.Contains(fmt.Sprint(err), want) || len(c.changes) > 0 {
			t.Errorf("got %v, %v, want %q and no change", err, c.changes, want)
		}
	}
}

func TestSplitWithIdempotencyKeyNeedsNoLastSlot(t *testing.T) {
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(options.HeaderKey, "k"))
	c := newFakeCluster(3, 3)
	if _, err := (&service{c}).SplitShard(ctx, &pb.SplitShardRequest{Shard: 1}); err != nil || len(c.changes) != 1 {
		t.Errorf("got %v, %v, want one split", err, c.changes)
	}
}

func TestUnfinishedSplitIsShown(t *testing.T) {
	s := &service{newFakeCluster(3, 3)}
	resp, err := s.SplitShard(t.Context(), &pb.SplitShardRequest{Shard: 2})
	if err != nil || resp.Finished || resp.NewShard != 3 || resp.SplitSlot != 1500 {
		t.Fatalf("got %v, %v, want an unfinished split at slot 1500", resp, err)
	}

	status, err := s.Status(t.Context(), nil)
	if err != nil || !status.Shards[2].Splitting || !strings.Contains(fmt.Sprint(status.Health.Advice), "into shards 2 and 3") {
		t.Errorf("got %v, %v, want the split of shard 2", status, err)
	}
}

func TestBadSplitSettingsAreRejected(t *testing.T) {
	c := newFakeCluster(1, 1)
	for _, bad := range []float64{-1, 4, math.NaN(), math.Inf(1)} {
		for _, req := range []*pb.ConfigureRequest{{SplitBytes: &bad}, {SplitAfter: &bad}} {
			if _, err := settingsOf(&c.topology, req); !strings.Contains(fmt.Sprint(err), "use 0 for never") {
				t.Errorf("%v: got %v, want the valid range", req, err)
			}
		}
	}
}

func TestSplitRefreshesStaleTopologyBeforeRejecting(t *testing.T) {
	c := newFakeCluster(3, 3)
	c.latest = &newFakeCluster(3, 3).topology
	c.latest.Cluster.Epoch++

	c.topology.Shards[0].Split = new(catalog.Split) // the split has finished, but this node's topology is stale
	if _, err := (&service{c}).SplitShard(t.Context(), &pb.SplitShardRequest{Shard: 1, DryRun: true}); err != nil {
		t.Error(err)
	}
}
