package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/nodestatus"
	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// fakeCluster is a fake Node in a cluster that is healthy until a test changes it. The cluster has two shards, whose replicas are on the
// first nodes. The first node leads all groups.
type fakeCluster struct {
	Node
	topology catalog.Topology
	outlook  nodestatus.Repair
	restore  fsm.Restore
	statuses map[string]NodeStatus
	warnings map[string][]byte
	latest   *catalog.Topology // the catalog leader's topology, if this node's copy is stale
	changes  []string          // changes made by operators
	// concurrentChange is called just before the first change, to simulate another operator.
	concurrentChange func()
}

func newFakeCluster(nodes, replicas int) *fakeCluster {
	c := &fakeCluster{statuses: make(map[string]NodeStatus), outlook: nodestatus.Repair{
		DownFor: make(map[string]time.Duration), RepairAfter: 5 * time.Minute, CatalogVoters: placement.CatalogVoters(nodes, replicas),
	}}
	c.topology.Cluster = catalog.Cluster{ID: "c", Shards: 2, Replicas: replicas}

	for i := range nodes {
		name := fmt.Sprintf("n%d", i+1)
		c.topology.Nodes = append(c.topology.Nodes, catalog.Node{ID: "id-" + name, Name: name, Peer: name + ":7401", State: catalog.Active})
		c.statuses["id-"+name] = NodeStatus{}
	}

	c.addVoters(serve.CatalogGroup, c.outlook.CatalogVoters)
	for id := range uint32(2) {
		c.topology.Shards = append(c.topology.Shards, catalog.Shard{ID: id + 1, First: uint16(id * 1000), Last: uint16(id*1000 + 999)})
		c.addVoters(id+1, min(nodes, replicas))
	}
	return c
}

// addVoters adds voters of a group on the first nodes.
func (c *fakeCluster) addVoters(group uint32, voters int) {
	var members []nodestatus.Member
	for i := range voters {
		members = append(members, nodestatus.Member{ReplicaID: catalog.ReplicaID(c.topology.Nodes[i].ID, 1), Voter: true})
	}

	for i := range voters {
		id := c.topology.Nodes[i].ID
		state := "follower"
		if i == 0 {
			state = "leader"
		}
		if group != serve.CatalogGroup {
			c.topology.Shards[group-1].Replicas = append(c.topology.Shards[group-1].Replicas, catalog.Replica{Node: id, Gen: 1, Role: catalog.Voter})
		}

		c.statuses[id] = NodeStatus{Replicas: append(c.statuses[id].Replicas, ReplicaStatus{
			Group: group, ReplicaID: members[i].ReplicaID, Members: members, State: state, Term: 5, Commit: 9000, Applied: 9000, SizeBytes: 77,
		})}
	}
}

// setCertificateExpiry gives nodes a certificate that expires after the given time, or has expired if that is negative.
func (c *fakeCluster) setCertificateExpiry(after time.Duration, names ...string) {
	for _, name := range names {
		status := c.statuses["id-"+name]
		status.CertificateExpiry = time.Now().Add(after)
		status.CertificateExpired = after < 0
		c.statuses["id-"+name] = status
	}
}

// takeDown makes a node unresponsive. away is the time since gossip last saw it, or 0 if gossip still considers it alive.
func (c *fakeCluster) takeDown(name string, away time.Duration) {
	delete(c.statuses, "id-"+name)
	if away > 0 {
		c.outlook.DownFor["id-"+name] = away
	}
}

// replica returns the status that a node reports for its replica of a group.
func (c *fakeCluster) replica(name string, group uint32) *ReplicaStatus {
	list := c.statuses["id-"+name].Replicas
	return &list[slices.IndexFunc(list, func(r ReplicaStatus) bool { return r.Group == group })]
}

// changeMembers changes the Raft configuration that the leader of a group reports.
func (c *fakeCluster) changeMembers(group uint32, change func([]nodestatus.Member) []nodestatus.Member) {
	r := c.replica("n1", group)
	r.Members = change(slices.Clone(r.Members))
}

func (c *fakeCluster) Topology() *catalog.Topology { return &c.topology }

func (c *fakeCluster) CatalogView() kv.View { return constantView{value: c.restore.Append(nil)} }

// constantView is a view that has the same value for every key.
type constantView struct {
	kv.View
	value []byte
}

func (v constantView) Get([]byte) ([]byte, error) { return v.value, nil }

func (constantView) Close() error { return nil }

func (c *fakeCluster) RepairStatus() nodestatus.Repair { return c.outlook }

func (c *fakeCluster) Statuses(context.Context) map[string]NodeStatus { return c.statuses }

func (c *fakeCluster) Alive(id string) bool { return c.outlook.DownFor[id] == 0 }

func (c *fakeCluster) Gather(context.Context, string, []byte) map[string][]byte { return c.warnings }

func (c *fakeCluster) UnresponsivePeers() map[string]time.Duration {
	return c.statuses["id-n1"].UnresponsivePeers
}

// Query serves the topology query.
func (c *fakeCluster) Query(context.Context, uint32, []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if c.latest != nil {
		c.topology = *c.latest
	}
	return []fsm.Result{{Body: catalog.Body[catalog.Topology]{V: c.topology}.Append(nil)}}, fsm.Applied{}, nil
}

// update changes the status that a node reports.
func (c *fakeCluster) update(name string, change func(*NodeStatus)) {
	s := c.statuses["id-"+name]
	change(&s)
	c.statuses["id-"+name] = s
}

// setZones assigns zones to the nodes in order, one letter per node.
func (c *fakeCluster) setZones(letters string) {
	for i, zone := range letters {
		c.topology.Nodes[i].Zone = string(zone)
	}
}

func TestHealth(t *testing.T) {
	for name, tt := range map[string]struct {
		nodes, replicas int
		change          func(*fakeCluster)
		state           string
		mayFail         uint32
		advice          string // part of the advice, or "" for none
	}{
		"three nodes":                     {3, 3, nil, stateHealthy, 1, ""},
		"held upgrade":                    {1, 1, func(c *fakeCluster) { c.update("n1", func(s *NodeStatus) { s.Level = 1 }) }, stateHealthy, 0, "run holdfast cluster finalize"},
		"unfinished upgrade that is held": {3, 3, func(c *fakeCluster) { c.update("n1", func(s *NodeStatus) { s.Level = 1 }) }, stateHealthy, 1, "upgrade n2 and n3"},
		"an issue that two services of a node report": {1, 1, func(c *fakeCluster) {
			c.warnings = map[string][]byte{"id-n1": []byte(`[{"Kind":"k","Advice":"on {node}: it fails"},{"Kind":"k","Advice":"on {node}: it fails"}]`)}
		}, stateHealthy, 0, "on n1: it fails"},
		"unfinished upgrade":                 {3, 3, func(c *fakeCluster) { c.topology.Nodes[0].Level++ }, stateHealthy, 1, "upgrade n2 and n3"},
		"unfinished restore":                 {3, 3, func(c *fakeCluster) { c.restore.Phase = fsm.Loading }, stateUnavailable, 0, "a restore is unfinished"},
		"restore without resume":             {3, 3, func(c *fakeCluster) { c.restore.Held = true }, stateHealthy, 1, "holdfast backup resume"},
		"certificate that expires soon":      {3, 3, func(c *fakeCluster) { c.setCertificateExpiry(time.Hour, "n2") }, stateHealthy, 1, "a certificate of n2 expires at"},
		"one expired certificate":            {3, 3, func(c *fakeCluster) { c.setCertificateExpiry(-time.Hour, "n2") }, stateDegraded, 1, "a certificate of n2 expired at"},
		"two expired certificates":           {3, 3, func(c *fakeCluster) { c.setCertificateExpiry(-time.Hour, "n2", "n3") }, stateDegraded, 0, "a certificate of n3 expired at"},
		"five replicas":                      {5, 5, nil, stateHealthy, 2, ""},
		"one replica by choice":              {1, 1, nil, stateHealthy, 0, ""},
		"one node for three replicas":        {1, 3, nil, stateUnderReplicated, 0, "only 1 node can have one: add 2 nodes, or run holdfast cluster replicas 1"},
		"dead node without a replacement":    {3, 3, func(c *fakeCluster) { c.takeDown("n3", 40*time.Second) }, stateUnderReplicated, 0, "n3 has been down for 40s: no other node can take its replicas"},
		"node that just died":                {3, 3, func(c *fakeCluster) { c.takeDown("n3", 0) }, stateUnderReplicated, 0, "n3 does not respond"},
		"dead node with a replacement":       {4, 3, func(c *fakeCluster) { c.takeDown("n3", 40*time.Second) }, stateUnderReplicated, 0, "n3 has been down for 40s: it is replaced in 4m20s"},
		"node that died long ago":            {4, 3, func(c *fakeCluster) { c.takeDown("n3", 6*time.Minute) }, stateUnderReplicated, 0, "its replicas are being replaced"},
		"dead node without automatic repair": {4, 3, func(c *fakeCluster) { c.takeDown("n3", time.Hour); c.outlook.RepairAfter = 0 }, stateUnderReplicated, 0, "holdfast cluster remove n3 --force"},
		"dead node in a partition":           {4, 3, func(c *fakeCluster) { c.takeDown("n3", time.Hour); c.outlook.Partitioned = true }, stateUnderReplicated, 0, "too many nodes are down"},
		"dead node without replicas":         {4, 3, func(c *fakeCluster) { c.takeDown("n4", time.Hour) }, stateHealthy, 1, "remove it with holdfast cluster remove n4"},
		"no majority":                        {3, 3, func(c *fakeCluster) { c.takeDown("n2", 0); c.takeDown("n3", 0) }, stateUnavailable, 0, "no majority of voters in the catalog and shards 1 and 2: start n2 and n3 again; if that is impossible, see holdfast cluster recover --help"},
		"dead node of a lost majority":       {3, 3, func(c *fakeCluster) { c.takeDown("n2", 0); c.takeDown("n3", 0) }, stateUnavailable, 0, "n3 does not respond: start it again with its data"},
		"no leader yet":                      {3, 3, func(c *fakeCluster) { c.replica("n1", 2).State = "follower" }, stateUnavailable, 0, "no leader yet in shard 2"},
		"voter that is slightly behind":      {3, 3, func(c *fakeCluster) { c.replica("n2", 1).Applied -= maxLag }, stateHealthy, 1, ""},
		"voter that is far behind":           {3, 3, func(c *fakeCluster) { c.replica("n2", 1).Applied -= maxLag + 1 }, stateUnderReplicated, 0, "n2 is up to 1001 entries behind in 1 shard"},
		"catalog replica that is far behind": {3, 3, func(c *fakeCluster) { c.replica("n2", serve.CatalogGroup).Applied = 1 }, stateUnderReplicated, 0, "n2 is up to 8999 entries behind"},
		"follower of an earlier term":        {3, 3, func(c *fakeCluster) { c.replica("n2", 1).Term = 4 }, stateUnderReplicated, 0, "replicas are missing in shard 1"},
		"candidate":                          {3, 3, func(c *fakeCluster) { c.replica("n2", 1).State = "candidate" }, stateUnderReplicated, 0, "replicas are missing in shard 1"},
		"deposed leader":                     {3, 3, func(c *fakeCluster) { r := c.replica("n2", 1); r.State, r.Term = "leader", 4 }, stateUnderReplicated, 0, "replicas are missing in shard 1"},
		"learner instead of a voter": {3, 3, func(c *fakeCluster) {
			c.changeMembers(1, func(m []nodestatus.Member) []nodestatus.Member { m[2].Voter = false; return m })
		}, stateUnderReplicated, 0, "replicas are missing in shard 1"},
		"catalog with too few voters": {3, 3, func(c *fakeCluster) {
			c.changeMembers(0, func(m []nodestatus.Member) []nodestatus.Member { return m[:2] })
		}, stateUnderReplicated, 0, "replicas are missing in the catalog"},
		"node without open replicas": {3, 3, func(c *fakeCluster) { c.statuses["id-n3"] = NodeStatus{} }, stateUnderReplicated, 0, "replicas are missing in the catalog and shards 1 and 2"},
		"four voters with one dead": {4, 3, func(c *fakeCluster) { // the other three are alive, but none of them may fail
			c.changeMembers(1, func(m []nodestatus.Member) []nodestatus.Member {
				return append(m, nodestatus.Member{ReplicaID: "id-n4/2", Voter: true})
			})
			c.takeDown("n4", 0)
		}, stateUnderReplicated, 0, "n4 does not respond"},
		"node that gossip considers dead": {3, 3, func(c *fakeCluster) { c.outlook.DownFor["id-n2"] = time.Second }, stateUnderReplicated, 0, "n2 responds, but gossip has not found it yet"},
		"full disk": {3, 3, func(c *fakeCluster) {
			c.statuses["id-n2"] = NodeStatus{Report: nodestatus.Report{DiskFull: true}, Replicas: c.statuses["id-n2"].Replicas}
		}, stateUnderReplicated, 0, "the disk of n2 is nearly full"},
		"full disks in a majority": {3, 3, func(c *fakeCluster) {
			c.update("n2", func(s *NodeStatus) { s.DiskFull = true })
			c.update("n3", func(s *NodeStatus) { s.DiskLow = true })
		}, stateUnavailable, 0, "the disk of n3 is low on space"},
		"full disk without replicas": {4, 3, func(c *fakeCluster) { c.update("n4", func(s *NodeStatus) { s.DiskFull = true }) }, stateHealthy, 1, "the disk of n4"},
		"slow disk":                  {3, 3, func(c *fakeCluster) { c.update("n2", func(s *NodeStatus) { s.SlowSync = 200 * time.Millisecond }) }, stateHealthy, 1, "the disk of n2 takes 200ms"},
		"closed peer port": {3, 3, func(c *fakeCluster) {
			c.takeDown("n3", 0)
			c.update("n1", func(s *NodeStatus) { s.UnresponsivePeers = map[string]time.Duration{"id-n3": time.Minute} })
		}, stateUnderReplicated, 0, "n3 is alive, but its --peer n3:7401 cannot be reached from n1"},
		"cut between two followers": {3, 3, func(c *fakeCluster) {
			c.update("n2", func(s *NodeStatus) { s.UnresponsivePeers = map[string]time.Duration{"id-n3": 3 * time.Second} })
		}, stateUnderReplicated, 0, "cannot be reached from n2"},
		"cut between two followers, in both directions": {3, 3, func(c *fakeCluster) {
			c.update("n2", func(s *NodeStatus) { s.UnresponsivePeers = map[string]time.Duration{"id-n3": time.Minute} })
			c.update("n3", func(s *NodeStatus) { s.UnresponsivePeers = map[string]time.Duration{"id-n2": time.Minute} })
		}, stateUnderReplicated, 0, "cannot be reached from n3"},
		"hanging disk": {3, 3, func(c *fakeCluster) { c.update("n2", func(s *NodeStatus) { s.DiskStalled = true }) }, stateUnderReplicated, 0, "the disk of n2 has not finished"},
		"one slow response": {3, 3, func(c *fakeCluster) {
			c.update("n2", func(s *NodeStatus) { s.UnresponsivePeers = map[string]time.Duration{"id-n3": time.Second} })
		}, stateHealthy, 1, ""},
		"wrong clock":      {3, 3, func(c *fakeCluster) { c.update("n2", func(s *NodeStatus) { s.ClockAhead = -time.Hour }) }, stateDegraded, 1, "the clock of n2 is 1h0m0s behind"},
		"disputed clock":   {3, 3, func(c *fakeCluster) { c.update("n2", func(s *NodeStatus) { s.ClockDisputed = true }) }, stateDegraded, 1, "no majority says which is right"},
		"shard time ahead": {3, 3, func(c *fakeCluster) { c.replica("n1", 2).Ahead = 24 * time.Hour }, stateDegraded, 1, "the time of shard 2 is up to 24h0m0s ahead"},
		"rewind":           {3, 3, func(c *fakeCluster) { c.replica("n1", 2).Rewinding = true }, stateUnavailable, 0, "the time of shard 2 is being set back"},
		"different settings": {3, 3, func(c *fakeCluster) {
			c.update("n1", func(s *NodeStatus) { s.Settings = []nodestatus.Setting{{Name: "heartbeat", Value: "1s"}} })
			c.update("n3", func(s *NodeStatus) { s.Settings = []nodestatus.Setting{{Name: "heartbeat", Value: "20s"}} })
		}, stateDegraded, 1, "--heartbeat must be the same on all nodes, but is 1s on n1; 20s on n3"},
		"keys during a rotation": {3, 3, func(c *fakeCluster) {
			c.update("n1", func(s *NodeStatus) {
				s.Settings = []nodestatus.Setting{{Name: "session-keys", Value: "a", Accepts: []string{"b"}}}
			})
			c.update("n3", func(s *NodeStatus) {
				s.Settings = []nodestatus.Setting{{Name: "session-keys", Value: "b", Accepts: []string{"a"}}}
			})
		}, stateHealthy, 1, ""},
		"failing backups": {3, 3, func(c *fakeCluster) {
			warning := []byte(`[{"Kind": "backup_failing", "Advice": "backups fail on {node}"}]`)
			c.warnings = map[string][]byte{"id-n2": warning, "id-n1": warning}
		}, stateHealthy, 1, "backups fail on n1 and n2"},
		"three zones":               {3, 3, func(c *fakeCluster) { c.setZones("abc"); c.outlook.ZoneFaultTolerant = true }, stateHealthy, 1, ""},
		"two zones":                 {3, 3, func(c *fakeCluster) { c.setZones("aab") }, stateHealthy, 1, `the loss of zone "a" would stop the catalog and shards 1 and 2: to survive`},
		"zone that has just joined": {4, 3, func(c *fakeCluster) { c.setZones("aabc"); c.outlook.ZoneFaultTolerant = true }, stateDegraded, 1, "wait until replicas and votes have moved"},
		"dead node and only a full replacement": {4, 3, func(c *fakeCluster) {
			c.takeDown("n3", 40*time.Second)
			c.statuses["id-n4"] = NodeStatus{Report: nodestatus.Report{DiskFull: true}}
		}, stateUnderReplicated, 0, "no other node can take its replicas"},
	} {
		c := newFakeCluster(tt.nodes, tt.replicas)
		if tt.change != nil {
			tt.change(c)
		}

		h, err := (&service{node: c}).Health(t.Context(), &pb.ClusterHealthRequest{})
		if err != nil {
			t.Fatal(err)
		}

		advice := strings.Join(h.Advice, "\n")
		if h.State != tt.state || h.Healthy != (tt.state == stateHealthy) || h.MayFail != tt.mayFail || !strings.Contains(advice, tt.advice) || (tt.advice == "" && advice != "") {
			t.Errorf("%s: got %s, %d nodes may fail, advice %q; want %s, %d, %q", name, h.State, h.MayFail, advice, tt.state, tt.mayFail, tt.advice)
		}
	}
}

func TestStatusOmitsStatsOfUnresponsiveReplica(t *testing.T) {
	c := newFakeCluster(3, 3)
	c.takeDown("n3", 0)
	c.topology.Nodes = append(c.topology.Nodes, catalog.Node{ID: "id-old", Name: "old", State: catalog.Removed})
	r, err := (&service{node: c}).Status(t.Context(), &pb.ClusterStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}

	states := ""
	for _, n := range r.Nodes {
		states += n.Name + " " + n.State + ", "
	}

	if want := "n1 up, n2 up, n3 down, "; states != want {
		t.Errorf("got nodes %q, want %q", states, want)
	}
	if len(r.Shards) != 3 || r.Shards[0].Info.Shard != serve.CatalogGroup || r.Shards[0].Info.Leader != "id-n1" {
		t.Fatalf("got shards %v, want the catalog first", r.Shards)
	}

	for i, want := range []string{"commit_index lag size_bytes", ""} {
		text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(r.Shards[1].Replicas[i+1])
		if err != nil {
			t.Fatal(err)
		}

		var fields map[string]any
		if err := json.Unmarshal(text, &fields); err != nil {
			t.Fatal(err)
		}

		var got []string
		for _, name := range []string{"commit_index", "lag", "size_bytes"} {
			if _, ok := fields[name]; ok {
				got = append(got, name)
			}
		}

		if strings.Join(got, " ") != want {
			t.Errorf("replica %d: got the fields %v, want %q", i+1, got, want)
		}
	}
}
