package cluster

import (
	"context"
	"encoding/json"
	"regexp"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// The cluster has four nodes and three replicas per shard. Node n4 is drained, undrained and then removed. Node n3 is stopped and
// restarted.
func TestCommandsThatMoveReplicas(t *testing.T) {
	c := holdfasttest.Start(t, 4)
	for _, step := range []struct {
		line       string
		code       int
		wantOutput string
	}{
		{"cluster health --wait 60s", cli.ExitOK, "healthy: 1 more node may fail"},
		{"cluster rebalance", cli.ExitOK, "the cluster is balanced"},
		{"cluster drain n4 --dry-run", cli.ExitOK, "n4 is draining"},
		{"cluster drain n4", cli.ExitOK, "n4 is empty"},
		{"cluster status", cli.ExitOK, "draining"},
		{"cluster replicas 4", cli.ExitRejected, "add nodes first"},
		{"cluster drain n3", cli.ExitRejected, "no other node can take"},
		{"cluster undrain n4", cli.ExitOK, "n4 takes replicas"},
		{"cluster repair-after off", cli.ExitOK, "not replaced"},
		{"cluster repair-after 10m", cli.ExitOK, "replaced after 10m\n"},
		{"cluster remove n4", cli.ExitOK, "n4 is removed"},
		{"cluster remove n4", cli.ExitRejected, "it was removed"},
		{"cluster events", cli.ExitOK, "node removed"},
		{"cluster replicas 1", cli.ExitOK, "replicas of each shard: 1"},
		{"cluster replicas 3", cli.ExitOK, "replicas of each shard: 3"},
		{"stop", cli.ExitOK, ""},
		{"cluster status", cli.ExitRejected, "n3 (does not respond|has been down for)"},
		{"cluster remove n3", cli.ExitRejected, "--force"},
		{"start", cli.ExitOK, ""},
		{"cluster health --wait 60s", cli.ExitOK, "healthy"},
	} {
		switch step.line {
		case "stop":
			c.StopNode(2)
			continue
		case "start":
			c.StartNode(2)
			continue
		}

		out, errs, code := runOn(t.Context(), c, step.line)

		// Retry status: it fails during leadership transfers, which continue after the replicas have moved.
		for deadline := time.Now().Add(time.Minute); step.line == "cluster status" && code != step.code && time.Now().Before(deadline); {
			time.Sleep(100 * time.Millisecond)
			out, errs, code = runOn(t.Context(), c, step.line)
		}

		if code != step.code || !regexp.MustCompile(step.wantOutput).MatchString(out+errs) {
			t.Fatalf("holdfast %s: exit code %d, want %d and %q\n%s%s", step.line, code, step.code, step.wantOutput, out, errs)
		}
	}
}

// runOn runs a command line against cluster c.
func runOn(ctx context.Context, c *holdfasttest.Cluster, line string) (stdout, stderr string, code int) {
	return shell.RunAt(ctx, strings.Join(c.Addrs(), ","), strings.Fields(line)...)
}

func TestInterruptedCommandPrintsHint(t *testing.T) {
	c := holdfasttest.Start(t, 2)
	c.StopNode(1)                                  // without a quorum, the command has to wait
	ctx, cancel := context.WithCancel(t.Context()) // with a deadline, the server would time out first
	defer time.AfterFunc(2*time.Second, cancel).Stop()

	_, errs, code := runOn(ctx, c, "cluster replicas 1")
	if code != cli.ExitRejected || !strings.Contains(errs, "interrupted: ") {
		t.Errorf("exit code %d, want %d and a message about the interruption\n%s", code, cli.ExitRejected, errs)
	}
}

func TestClusterExitCodes(t *testing.T) {
	shell.CheckExit(t, cli.ExitOK, map[string]string{
		"cluster status":    "",
		"cluster health":    "",
		"cluster rebalance": "",
	})

	shell.CheckExit(t, cli.ExitRejected, map[string]string{
		"cluster transfer 99 n1":  "no shard 99",
		"cluster transfer 1 nope": "no node",
		"cluster drain n1":        "no other node can take",
		"cluster drain nope":      "no node",
		"cluster remove n1":       "no other node can take",
		"cluster replicas 3":      "add nodes first",
	})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"cluster transfer one n1":     "not a number",
		"cluster health --wait -1s":   "--wait",
		"cluster replicas 0":          "use 1 to 9",
		"cluster replicas many":       "1 to 9",
		"cluster repair-after 5":      "90s",
		"cluster events --limit 1001": "at most 1000",
	})
}

func TestClusterCommandsPrintAllFormats(t *testing.T) {
	shell.CheckFormats(t, "cluster status", "cluster health", "cluster nodes", "cluster shards", "cluster events", "cluster rebalance --dry-run")
}

func TestNodesAndShardsPrintOnlyOneField(t *testing.T) {
	for _, field := range []string{"nodes", "shards"} {
		var resp map[string][]any
		text := shell.Must(t, "cluster", field, "-o", "json")
		if err := json.Unmarshal([]byte(text), &resp); err != nil || len(resp) != 1 || len(resp[field]) == 0 {
			t.Errorf("cluster %s: %v\n%s", field, err, text)
		}
	}
}

func TestRebalanceWaitsForJoiningNodes(t *testing.T) {
	s := &pb.ClusterStatusResponse{Nodes: []*pb.NodeInfo{{State: "up"}, {State: "joining"}, {State: "down"}}}
	if got := remainingSteps(s, &pb.PlacementPlan{}); got != 1 {
		t.Errorf("got %d steps, want 1", got)
	}
}
