package cluster

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func (c *fakeCluster) view() placement.View {
	return placement.View{DownFor: c.outlook.DownFor, Catalog: map[string]bool{"id-n1": true, "id-n2": true, "id-n3": true}}
}

func (c *fakeCluster) DryRun(change func(*catalog.Topology)) (steps []catalog.Step) {
	for _, s := range placement.DryRun(&c.topology, c.view(), change) {
		steps = append(steps, catalog.Step{Shard: s.Shard, Node: s.Node, Remove: s.Remove, Replaces: s.Replaces, Reason: s.Reason})
	}
	return steps
}

func (c *fakeCluster) CheckRemove(id string, force bool) error {
	if err := placement.CheckRemove(&c.topology, c.view(), id, force); err != nil {
		return fsm.Errorf(fsm.Conflict, "%v", err)
	}
	return nil
}

func (c *fakeCluster) SetNode(_ context.Context, id string, state catalog.NodeState, force bool, _ string) error {
	c.applyConcurrentChange()
	c.changes = append(c.changes, fmt.Sprintf("%s %s %t", id, state, force))

	for i := range c.topology.Nodes {
		if c.topology.Nodes[i].ID == id {
			c.topology.Nodes[i].State = state
		}
	}
	return nil
}

func (c *fakeCluster) Configure(_ context.Context, s catalog.SetCluster) error {
	c.applyConcurrentChange()
	c.changes = append(c.changes, fmt.Sprintf("replicas %d, repair after %d", s.Replicas, s.RepairAfter))
	if s.Replicas != 0 {
		c.topology.Cluster.Replicas = s.Replicas
	}
	if s.RepairAfter != 0 {
		c.topology.Cluster.RepairAfter = s.RepairAfter
	}
	return nil
}

// applyConcurrentChange applies the simulated concurrent change, at most once.
func (c *fakeCluster) applyConcurrentChange() {
	if c.concurrentChange != nil {
		c.concurrentChange()
		c.concurrentChange = nil
	}
}

func TestOperatorChanges(t *testing.T) {
	drain := func(node string, dryRun bool) func(context.Context, *service) (*pb.PlacementPlan, error) {
		return func(ctx context.Context, s *service) (*pb.PlacementPlan, error) {
			return s.Drain(ctx, &pb.DrainRequest{Node: node, DryRun: dryRun})
		}
	}

	remove := func(node string, force bool) func(context.Context, *service) (*pb.PlacementPlan, error) {
		return func(ctx context.Context, s *service) (*pb.PlacementPlan, error) {
			return s.RemoveNode(ctx, &pb.RemoveNodeRequest{Node: node, Force: force})
		}
	}

	configure := func(req *pb.ConfigureRequest) func(context.Context, *service) (*pb.PlacementPlan, error) {
		return func(ctx context.Context, s *service) (*pb.PlacementPlan, error) { return s.Configure(ctx, req) }
	}

	for name, tt := range map[string]struct {
		nodes   int
		prepare func(*fakeCluster)
		do      func(context.Context, *service) (*pb.PlacementPlan, error)
		steps   int
		change  string // "" for no change
		err     string
	}{
		"drain with room":                      {4, nil, drain("n3", false), 4, "id-n3 draining false", ""},
		"drain by id":                          {4, nil, drain("id-n3", false), 4, "id-n3 draining false", ""},
		"dry run of a drain":                   {4, nil, drain("n3", true), 4, "", ""},
		"drain without room":                   {3, nil, drain("n3", false), 0, "", "no other node can take 2 of its replicas"},
		"drain with only a dead node left":     {4, func(c *fakeCluster) { c.takeDown("n4", time.Minute) }, drain("n3", false), 0, "", "no other node can take"},
		"an unknown node":                      {3, nil, drain("n9", false), 0, "", `no node "n9"`},
		"a removed node":                       {3, func(c *fakeCluster) { c.topology.Nodes[2].State = catalog.Removed }, drain("n3", false), 0, "", "it was removed"},
		"a removed node by id":                 {3, func(c *fakeCluster) { c.topology.Nodes[2].State = catalog.Removed }, drain("id-n3", false), 0, "", "it was removed"},
		"a name of two nodes":                  {4, func(c *fakeCluster) { c.topology.Nodes[2].Name = "n4" }, drain("n4", false), 0, "", `2 nodes are called "n4": use the id of one, such as id-n3`},
		"name of an active and a removed node": {4, func(c *fakeCluster) { c.topology.Nodes[3].State, c.topology.Nodes[3].Name = catalog.Removed, "n3" }, drain("n3", true), 0, "", "no other node can take"},
		"remove a node in use":                 {4, nil, remove("n3", false), 0, "", "drain it first"},
		"remove an empty node":                 {4, nil, remove("n4", false), 0, "id-n4 removed false", ""},
		"remove a dead node":                   {4, func(c *fakeCluster) { c.takeDown("n3", time.Minute) }, remove("n3", true), 2, "id-n3 removed true", ""},
		"remove the majority":                  {3, func(c *fakeCluster) { c.takeDown("n2", time.Minute); c.takeDown("n3", time.Minute) }, remove("n3", true), 0, "", "has no majority without n3"},
		"more replicas":                        {5, nil, configure(&pb.ConfigureRequest{Replicas: new(uint32(5))}), 4, "replicas 5, repair after 0", ""},
		"more replicas than nodes":             {3, nil, configure(&pb.ConfigureRequest{Replicas: new(uint32(5))}), 0, "", "add nodes first"},
		"no replicas":                          {3, nil, configure(&pb.ConfigureRequest{Replicas: new(uint32(0))}), 0, "", "use 1 to 9"},
		"no repairs":                           {3, nil, configure(&pb.ConfigureRequest{RepairAfter: new(0.0)}), 0, "replicas 0, repair after -1", ""},
		"repairs":                              {3, nil, configure(&pb.ConfigureRequest{RepairAfter: new(90.0)}), 0, "replicas 0, repair after 90000", ""},
		"repairs after half a second":          {3, nil, configure(&pb.ConfigureRequest{RepairAfter: new(0.5)}), 0, "", "1 to"},
		"no change":                            {3, nil, configure(&pb.ConfigureRequest{}), 0, "", "nothing to change"},
	} {
		c := newFakeCluster(tt.nodes, 3)
		if tt.prepare != nil {
			tt.prepare(c)
		}

		plan, err := tt.do(t.Context(), &service{node: c})
		if tt.err != "" {
			if err == nil || !strings.Contains(err.Error(), tt.err) || status.Code(err) == codes.Internal || len(c.changes) > 0 {
				t.Errorf("%s: got error %v and changes %q, want an error with %q and no change", name, err, c.changes, tt.err)
			}
			continue
		}

		if err != nil || len(plan.Steps) != tt.steps || strings.Join(c.changes, "; ") != tt.change {
			t.Errorf("%s: got error %v, %d steps and changes %q; want %d steps and %q\n%v", name, err, len(plan.GetSteps()), c.changes, tt.steps, tt.change, plan)
		}
	}
}

// waitForChange needs its own timeout: another operator may undo the change before this node sees it, and the client may have no deadline.
func TestWaitForChangeTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		(&service{node: newFakeCluster(3, 3)}).waitForChange(ctx, func(*catalog.Topology) bool { return false })
		if ctx.Err() != nil {
			t.Error("waitForChange returned only when the client's context ended, want its own timeout")
		}
	})
}

// Two operators may make conflicting changes, each without having seen the other's change.
func TestConflictingConcurrentChangeIsRolledBack(t *testing.T) {
	drain := func(ctx context.Context, s *service) error {
		_, err := s.Drain(ctx, &pb.DrainRequest{Node: "n3"})
		return err
	}

	addReplicas := func(ctx context.Context, s *service) error {
		_, err := s.Configure(ctx, &pb.ConfigureRequest{Replicas: new(uint32(4))})
		return err
	}

	drained := func(c *fakeCluster) { c.topology.Nodes[3].State = catalog.Draining }
	for name, tt := range map[string]struct {
		do    func(context.Context, *service) error
		other func(*fakeCluster)
		want  string
	}{
		"two nodes are drained":     {drain, drained, "id-n3 draining false; id-n3 active false"},
		"drain and more replicas":   {drain, func(c *fakeCluster) { c.topology.Cluster.Replicas = 4 }, "id-n3 draining false; id-n3 active false"},
		"more replicas and a drain": {addReplicas, drained, "replicas 4, repair after 0; replicas 3, repair after 0"},
	} {
		c := newFakeCluster(4, 3)
		c.concurrentChange = func() { tt.other(c) }
		err := tt.do(t.Context(), &service{node: c})
		if got := strings.Join(c.changes, "; "); serve.CodeOf(err) != fsm.Conflict || got != tt.want {
			t.Errorf("%s: got error %v and changes %q, want a conflict and %q", name, err, got, tt.want)
		}
	}
}

// joiningCluster is a cluster whose fourth node is joining until the given time.
type joiningCluster struct {
	*fakeCluster
	until time.Time
}

func (c *joiningCluster) Topology() *catalog.Topology {
	if len(c.changes) == 0 {
		c.topology.Nodes[3].State = catalog.Active
		if time.Now().Before(c.until) {
			c.topology.Nodes[3].State = catalog.Joining
		}
	}
	return &c.topology
}

// Scripts may drain a node right after starting it. If Drain did not wait, the node would become active once it had joined,
// and the drain would be lost.
func TestDrainWaitsUntilNodeHasJoined(t *testing.T) {
	for name, tt := range map[string]struct {
		joinDelay time.Duration
		err       string
	}{
		"it joins soon":  {2 * time.Second, ""},
		"it never joins": {time.Hour, "still joining"},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := &joiningCluster{newFakeCluster(4, 3), time.Now().Add(tt.joinDelay)}
			_, err := (&service{node: c}).Drain(t.Context(), &pb.DrainRequest{Node: "n4"})
			if (tt.err == "" && (err != nil || len(c.changes) != 1)) || (tt.err != "" && (err == nil || !strings.Contains(err.Error(), tt.err) || len(c.changes) != 0)) {
				t.Errorf("%s: got error %v and changes %q, want error %q", name, err, c.changes, tt.err)
			}
		})
	}
}

func TestConfigureWarnsIfLeaderZoneHasNoVoters(t *testing.T) {
	c := newFakeCluster(4, 3)
	c.setZones("abcd")

	for zone, want := range map[string]int{"a": 0, "d": 1} {
		ctx := serve.WithWarnings(t.Context())
		if _, err := (&service{c}).Configure(ctx, &pb.ConfigureRequest{LeaderZone: &zone, DryRun: true}); err != nil || len(serve.Warnings(ctx)) != want {
			t.Errorf("zone %s: got %v and the warnings %q, want %d", zone, err, serve.Warnings(ctx), want)
		}
	}
}
