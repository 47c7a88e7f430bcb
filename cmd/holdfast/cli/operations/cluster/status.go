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
func showStatus(ctx context.Context, c *cli.CLI, field string, show func(*pb.ClusterStatusResponse) *cli.Table) (r *pb.ClusterStatusResponse, err error) {
	err = c.With(ctx, func(ctx context.Context, cl *client.Client) error {
		if r, err = pb.NewClusterClient(cl.Conn()).Status(ctx, &pb.ClusterStatusRequest{}); err != nil {
			return err
		}
		return c.PrintField(r, field, show(r))
	})
	return r, err
}

func newStatus(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "status", Short: "Show nodes, leaders and advice; exit code 1 if the cluster is not healthy",
		Example: "  holdfast cluster status\n  holdfast cluster status -o json", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			r, err := showStatus(cmd.Context(), c, "", statusTable)
			return errors.Join(err, unhealthy(r.GetHealth()))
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

// ignorable lists the kinds of health issue that do not make it unsafe to restart a node.
var ignorable = []string{"settings_differ", "clock_wrong", "shard_time", "zone_at_risk"}

// unhealthy returns ErrDenied if the cluster is known to be unhealthy, unless all reasons are ignored. h may be nil.
func unhealthy(h *pb.ClusterHealth, ignored ...string) error {
	counts := func(f *pb.HealthFinding) bool { return !f.Warning && !slices.Contains(ignored, f.Kind) }
	if h == nil || h.Healthy || (h.State == "degraded" && !slices.ContainsFunc(h.Findings, counts)) {
		return nil
	}
	return cli.ErrDenied
}

// healthEvery is the interval at which health --wait asks the cluster.
const healthEvery = 500 * time.Millisecond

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
			if slices.ContainsFunc(ignored, func(kind string) bool { return !slices.Contains(ignorable, kind) }) {
				return cli.UsageErrorf("--ignore: use %s", strings.Join(ignorable, ", "))
			}

			h, err := waitHealthy(cmd.Context(), c, wait, ignored)
			if err != nil {
				return err
			}

			t := &cli.Table{}
			addHealth(t, "", h)
			return errors.Join(c.Print(h, t), unhealthy(h, ignored...))
		},
	}

	cmd.Flags().DurationVar(&wait, "wait", 0, "wait up to this long for the cluster to become healthy")
	cmd.Flags().StringSliceVar(&ignored, "ignore", nil, "kinds of health issues that do not affect the exit code: "+strings.Join(ignorable, ", "))
	return cmd
}

// waitHealthy polls the cluster until it is healthy or the time is up, and returns the last response. It connects anew
// for each call, because the previous node may be restarting.
func waitHealthy(ctx context.Context, c *cli.CLI, wait time.Duration, ignored []string) (h *pb.ClusterHealth, err error) {
	bar := c.Progress("waiting", 0)
	defer bar.Done()

	for end := time.Now().Add(wait); ; {
		err = c.With(ctx, func(ctx context.Context, cl *client.Client) (err error) {
			h, err = pb.NewClusterClient(cl.Conn()).Health(ctx, &pb.ClusterHealthRequest{})
			return err
		})
		if (err == nil && unhealthy(h, ignored...) == nil) || (err != nil && cli.ExitCode(err) != cli.ExitUnreachable) || time.Until(end) < healthEvery {
			return h, err
		}

		bar.Say(unhealthyReason(h, err))
		if sleep.For(ctx, healthEvery) != nil {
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

// addHealth adds a line with the state of the cluster, and one for each piece of advice.
func addHealth(t *cli.Table, about string, h *pb.ClusterHealth) {
	spare := "one more failure can cause an outage"
	switch {
	case h.State == "unavailable":
		spare = "requests for a part of the data fail"
	case h.MayFail == 1:
		spare = "1 more node may fail without an outage"
	case h.MayFail > 1:
		spare = fmt.Sprintf("any %d more nodes may fail without an outage", h.MayFail)
	}

	if h.GetZoneMayFail() {
		spare += ", or any one zone"
	} else if h.ZoneMayFail != nil && h.State != "unavailable" {
		spare += "; the loss of a zone can cause one"
	}

	t.Add(about + strings.ReplaceAll(h.State, "_", "-") + ": " + spare)
	for _, line := range h.Advice {
		t.Add(line)
	}
}

func nodeNames(r *pb.ClusterStatusResponse) map[string]string {
	names := make(map[string]string, len(r.Nodes))
	for _, n := range r.Nodes {
		names[n.NodeId] = n.Name
	}
	return names
}

func statusTable(r *pb.ClusterStatusResponse) *cli.Table {
	leads := map[string]int{}
	replicas := map[string]int{}
	catalog := map[string]string{}
	for _, s := range r.Shards {
		for _, x := range s.Replicas {
			if s.Info.Shard == 0 {
				catalog[x.NodeId] = x.Role
				continue
			}
			replicas[x.NodeId]++
		}

		switch {
		case s.Info.Shard != 0:
			leads[s.Info.Leader]++
		case s.Info.Leader != "":
			catalog[s.Info.Leader] = "leader"
		}
	}

	t := &cli.Table{Header: []string{"node", "state", "leads", "replicas", "catalog", "grpc", "http", "zone"}}
	for _, n := range r.Nodes {
		t.Add(n.Name, n.State, strconv.Itoa(leads[n.NodeId]), strconv.Itoa(replicas[n.NodeId]), catalog[n.NodeId], n.GrpcAddr, n.HttpAddr, n.Zone)
	}

	if slices.ContainsFunc(r.Nodes, func(n *pb.NodeInfo) bool { return n.CertificateExpiresAt != "" }) {
		t.Header = append(t.Header, "certificate expires")
		for i, n := range r.Nodes {
			t.Rows[i] = append(t.Rows[i], n.CertificateExpiresAt)
		}
	}

	t.Add()
	addLeaderRules(t, r)
	addHealth(t, fmt.Sprintf("cluster %s, shards: %d, replicas of each: %d, ", r.ClusterId, len(r.Shards)-1, r.Settings.GetReplicas()), r.Health)
	return t
}

// addLeaderRules adds a line for each leader placement rule that an operator has set.
func addLeaderRules(t *cli.Table, r *pb.ClusterStatusResponse) {
	if zone := r.Settings.GetLeaderZone(); zone != "" {
		t.Add("leaders prefer zone " + zone)
	}

	for _, n := range r.Nodes {
		var pinned []string
		for _, s := range r.Shards {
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

func nodesTable(r *pb.ClusterStatusResponse) *cli.Table {
	t := &cli.Table{Header: []string{"name", "id", "state", "version", "level", "grpc", "http", "zone"}}
	for _, n := range r.Nodes {
		t.Add(n.Name, n.NodeId, n.State, cmp.Or(n.Version, "-"), formatCount(&n.Level), n.GrpcAddr, n.HttpAddr, n.Zone)
	}
	return t
}

func shardsTable(r *pb.ClusterStatusResponse) *cli.Table {
	names := nodeNames(r)
	t := &cli.Table{Header: []string{"shard", "slots", "node", "role", "state", "term", "applied", "lag", "size", "split"}}
	for _, s := range r.Shards {
		for i, x := range s.Replicas {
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

			name := names[x.NodeId]
			if name == "" { // the node was removed, but is still a member of the Raft group
				name = x.NodeId
			}
			t.Add(shard, slots, name, x.Role, x.State, formatCount(x.Term), formatCount(x.AppliedIndex), formatCount(x.Lag), cli.BytesText(x.GetSizeBytes()), split)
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
			return c.With(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				r, err := pb.NewClusterClient(cl.Conn()).Events(ctx, &pb.ClusterEventsRequest{Limit: limit})
				if err != nil {
					return err
				}

				t := &cli.Table{Header: []string{"time", "shard", "node", "event", "reason"}}
				for _, e := range r.Events {
					shard := ""
					if e.Shard != 0 {
						shard = strconv.Itoa(int(e.Shard))
					}
					t.Add(e.At.AsTime().Format(time.RFC3339), shard, e.Node, e.What, e.Reason)
				}
				return c.Print(r, t)
			})
		},
	}

	cmd.Flags().Uint32Var(&limit, "limit", 50, "number of events to list, 1 to 1000")
	return cmd
}
