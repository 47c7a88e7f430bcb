package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// showStatus prints the status of the cluster. With field set, JSON and YAML contain only that field.
func showStatus(ctx context.Context, c *cli.CLI, field string, toTable func(*pb.ClusterStatusResponse) *cli.Table) (resp *pb.ClusterStatusResponse, err error) {
	err = c.WithClient(ctx, func(ctx context.Context, cl *client.Client) error {
		if resp, err = pb.NewClusterClient(cl.Conn()).Status(ctx, &pb.ClusterStatusRequest{}); err != nil {
			return err
		}
		return c.PrintField(resp, field, toTable(resp))
	})
	return resp, err
}

func newStatus(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show nodes, leaders and advice; exit code 1 if the cluster is not healthy",
		Example: "  holdfast cluster status\n  holdfast cluster status -o json", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			resp, err := showStatus(cmd.Context(), c, "", statusTable)
			return errors.Join(err, healthError(resp.GetHealth()))
		},
	}
}

func newNodes(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "nodes", Short: "List the nodes with their versions and addresses", Example: "  holdfast cluster nodes", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := showStatus(cmd.Context(), c, "nodes", nodesTable)
			return err
		},
	}
}

func newShards(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "shards", Short: "List the shards and their replicas; shard 0 is the catalog", Example: "  holdfast cluster shards", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := showStatus(cmd.Context(), c, "shards", shardsTable)
			return err
		},
	}
}

// ignorableIssues lists the kinds of health issue that --ignore accepts. It is safe to restart a node despite these issues.
var ignorableIssues = []string{"settings_differ", "clock_wrong", "shard_time", "zone_at_risk"}

// healthError returns cli.ErrDenied if the cluster is unhealthy. It returns nil if h is nil, or if the cluster is only
// degraded and each of its health issues is a warning or of an ignored kind.
func healthError(h *pb.ClusterHealth, ignored ...string) error {
	isBlocking := func(f *pb.HealthFinding) bool { return !f.Warning && !slices.Contains(ignored, f.Kind) }
	if h == nil || h.Healthy || (h.State == "degraded" && !slices.ContainsFunc(h.Findings, isBlocking)) {
		return nil
	}
	return cli.ErrDenied
}

// healthPollInterval is the interval at which health --wait polls the cluster.
const healthPollInterval = 500 * time.Millisecond

func newHealth(c *cli.CLI) *cobra.Command {
	var wait time.Duration
	var ignored []string
	cmd := &cobra.Command{
		Use: "health", Short: "Check that the cluster is healthy, or wait until it is; exit code 1 if not",
		Long: `A cluster is healthy if it serves requests, and every shard and the catalog have all the voters that holdfast cluster
replicas asks for, with disk space and a connection. Clocks, shard time and shared settings must be right too. With three or
more replicas you can then restart any one node. Use --wait between the restarts of two nodes.

Failing backups and paused work are only warnings.`,
		Example: `  holdfast cluster health
  holdfast cluster health --wait 60s
  holdfast cluster health --wait 60s --ignore settings_differ     # while you change such a setting`, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if wait < 0 {
				return cli.UsageErrorf("--wait must be at least 0")
			}
			if slices.ContainsFunc(ignored, func(kind string) bool { return !slices.Contains(ignorableIssues, kind) }) {
				return cli.UsageErrorf("--ignore: use %s", strings.Join(ignorableIssues, ", "))
			}

			h, err := waitHealthy(cmd.Context(), c, wait, ignored)
			if err != nil {
				return err
			}

			t := &cli.Table{}
			addHealth(t, "", h)
			return errors.Join(c.Print(h, t), healthError(h, ignored...))
		},
	}

	cmd.Flags().DurationVar(&wait, "wait", 0, "wait up to this long for the cluster to become healthy")
	cmd.Flags().StringSliceVar(&ignored, "ignore", nil, "kinds of health issues that do not affect the exit code: "+strings.Join(ignorableIssues, ", "))
	return cmd
}

// waitHealthy polls the cluster until it is healthy or the time is up, and returns the last response. It reconnects
// for each call, because the node that served the previous call may be restarting.
func waitHealthy(ctx context.Context, c *cli.CLI, wait time.Duration, ignored []string) (h *pb.ClusterHealth, err error) {
	bar := c.Progress("waiting", 0)
	defer bar.Done()

	for deadline := time.Now().Add(wait); ; {
		err = c.WithClient(ctx, func(ctx context.Context, cl *client.Client) (err error) {
			h, err = pb.NewClusterClient(cl.Conn()).Health(ctx, &pb.ClusterHealthRequest{})
			return err
		})
		if (err == nil && healthError(h, ignored...) == nil) || (err != nil && cli.ExitCode(err) != cli.ExitUnreachable) || time.Until(deadline) < healthPollInterval {
			return h, err
		}

		bar.SetMessage(unhealthyReason(h, err))
		if sleep.For(ctx, healthPollInterval) != nil {
			return h, err
		}
	}
}

// unhealthyReason returns a short reason why the cluster is not healthy.
func unhealthyReason(h *pb.ClusterHealth, err error) string {
	switch {
	case err != nil:
		return "no node responds"
	case len(h.Advice) > 0:
		return h.Advice[0]
	}
	return "the cluster is " + h.State
}

// addHealth adds a line with the cluster's state and fault tolerance, and then a line for each piece of advice.
func addHealth(t *cli.Table, prefix string, h *pb.ClusterHealth) {
	tolerance := "one more failure can cause an outage"
	switch {
	case h.State == "unavailable":
		tolerance = "requests for a part of the data fail"
	case h.MayFail == 1:
		tolerance = "1 more node may fail without an outage"
	case h.MayFail > 1:
		tolerance = fmt.Sprintf("any %d more nodes may fail without an outage", h.MayFail)
	}

	if h.GetZoneMayFail() {
		tolerance += ", or any one zone"
	} else if h.ZoneMayFail != nil && h.State != "unavailable" {
		tolerance += "; the loss of a zone can cause one"
	}

	t.Add(prefix + strings.ReplaceAll(h.State, "_", "-") + ": " + tolerance)
	for _, line := range h.Advice {
		t.Add(line)
	}
}

func nodeNames(resp *pb.ClusterStatusResponse) map[string]string {
	names := make(map[string]string, len(resp.Nodes))
	for _, n := range resp.Nodes {
		names[n.NodeId] = n.Name
	}
	return names
}

func statusTable(resp *pb.ClusterStatusResponse) *cli.Table {
	shardsLed := map[string]int{}
	replicas := map[string]int{}
	catalog := map[string]string{}
	for _, s := range resp.Shards {
		for _, replica := range s.Replicas {
			if s.Info.Shard == 0 {
				catalog[replica.NodeId] = replica.Role
				continue
			}
			replicas[replica.NodeId]++
		}

		switch {
		case s.Info.Shard != 0:
			shardsLed[s.Info.Leader]++
		case s.Info.Leader != "":
			catalog[s.Info.Leader] = "leader"
		}
	}

	t := &cli.Table{Header: []string{"node", "state", "leads", "replicas", "catalog", "grpc", "http", "zone"}}
	for _, n := range resp.Nodes {
		t.Add(n.Name, n.State, strconv.Itoa(shardsLed[n.NodeId]), strconv.Itoa(replicas[n.NodeId]), catalog[n.NodeId], n.GrpcAddr, n.HttpAddr, n.Zone)
	}

	if slices.ContainsFunc(resp.Nodes, func(n *pb.NodeInfo) bool { return n.CertificateExpiresAt != "" }) {
		t.Header = append(t.Header, "certificate expires")
		for i, n := range resp.Nodes {
			t.Rows[i] = append(t.Rows[i], n.CertificateExpiresAt)
		}
	}

	t.Add()
	addLeaderRules(t, resp)
	addHealth(t, fmt.Sprintf("cluster %s, shards: %d, replicas of each: %d, ", resp.ClusterId, len(resp.Shards)-1, resp.Settings.GetReplicas()), resp.Health)
	return t
}

// addLeaderRules adds a line for each leader placement rule that an operator has set.
func addLeaderRules(t *cli.Table, resp *pb.ClusterStatusResponse) {
	if zone := resp.Settings.GetLeaderZone(); zone != "" {
		t.Add("leaders prefer zone " + zone)
	}

	for _, n := range resp.Nodes {
		var pinned []string
		for _, s := range resp.Shards {
			if s.PinnedLeader == n.NodeId {
				pinned = append(pinned, strconv.Itoa(int(s.Info.Shard)))
			}
		}

		if len(pinned) > 0 {
			t.Add(fmt.Sprintf("shards that were transferred to %s and stay there: %s", n.Name, strings.Join(pinned, ", ")))
		}
		if n.NoLeaders {
			t.Add("the leadership of " + n.Name + " is drained")
		}
	}
}

func nodesTable(resp *pb.ClusterStatusResponse) *cli.Table {
	t := &cli.Table{Header: []string{"name", "id", "state", "version", "level", "grpc", "http", "zone"}}
	for _, n := range resp.Nodes {
		t.Add(n.Name, n.NodeId, n.State, cmp.Or(n.Version, "-"), formatCount(&n.Level), n.GrpcAddr, n.HttpAddr, n.Zone)
	}
	return t
}

func shardsTable(resp *pb.ClusterStatusResponse) *cli.Table {
	names := nodeNames(resp)
	t := &cli.Table{Header: []string{"shard", "slots", "node", "role", "state", "term", "applied", "lag", "size", "split"}}
	for _, s := range resp.Shards {
		for i, replica := range s.Replicas {
			shard := ""
			slots := ""
			split := ""
			if i == 0 {
				split = splitText(s)
				shard, slots = strconv.Itoa(int(s.Info.Shard)), fmt.Sprintf("%d-%d", s.Info.FirstSlot, s.Info.LastSlot)
			}

			if i == 0 && s.Info.Shard == 0 {
				slots = "catalog"
			}

			name := cmp.Or(names[replica.NodeId], replica.NodeId) // a removed node has no name, but may still be in the Raft group
			t.Add(shard, slots, name, replica.Role, replica.State, formatCount(replica.Term), formatCount(replica.AppliedIndex), formatCount(replica.Lag), cli.FormatBytes(replica.GetSizeBytes()), split)
		}
	}

	return t
}

// formatCount formats a whole number. An unknown number (nil) becomes a dash.
func formatCount[N uint32 | float64](n *N) string {
	if n == nil {
		return "-"
	}
	return fmt.Sprintf("%.0f", float64(*n))
}

func newEvents(c *cli.CLI) *cobra.Command {
	var limit uint32
	cmd := &cobra.Command{
		Use: "events", Short: "List changes to nodes, shards and replicas with their reasons, newest first",
		Example: "  holdfast cluster events\n  holdfast cluster events --limit 500 -o json", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Call(c, cmd, pb.NewClusterClient, pb.ClusterClient.Events, &pb.ClusterEventsRequest{Limit: limit}, eventsTable)
		},
	}
	cmd.Flags().Uint32Var(&limit, "limit", 50, "number of events to list, 1 to 1000")
	return cmd
}

func eventsTable(resp *pb.ClusterEventsResponse) *cli.Table {
	t := &cli.Table{Header: []string{"time", "shard", "node", "event", "reason"}}
	for _, e := range resp.Events {
		shard := ""
		if e.Shard != 0 {
			shard = strconv.Itoa(int(e.Shard))
		}
		t.Add(e.At.AsTime().Format(time.RFC3339), shard, e.Node, e.What, e.Reason)
	}
	return t
}
