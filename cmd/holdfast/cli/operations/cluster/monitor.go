package cluster

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newMetric(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "metric NAME [LABEL=VALUE]...", Short: "Show the recent values of a metric on all nodes; counters as rates per second",
		Example: `  holdfast cluster metric holdfast_raft_log_sync_seconds --quantile 0.99
  holdfast cluster metric holdfast_queue_tasks state=ready --by queue --last 1h --points 6`,
		Args: cobra.MinimumNArgs(1),
	}

	query := &pb.MetricQuery{Limit: 1000}
	cmd.Flags().StringVar(&query.By, "by", "node", "label to group by; each value gets a row")
	cmd.Flags().Float64Var(&query.Quantile, "quantile", 0, "quantile of a histogram, such as 0.99")
	cmd.Flags().Uint32Var(&query.Points, "points", 1, "number of values per row, oldest first")

	last := cmd.Flags().Duration("last", time.Minute, "how far to look back")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *last < 5*time.Second || *last > 24*time.Hour {
			return cli.UsageErrorf("--last must be 5s to 24h")
		}

		query.Metric, query.Where, query.Seconds = args[0], args[1:], uint32(last.Seconds())
		req := &pb.QueryMetricsRequest{Queries: []*pb.MetricQuery{query}}
		return cli.Call(c, cmd, pb.NewMonitorClient, pb.MonitorClient.QueryMetrics, req, func(resp *pb.QueryMetricsResponse) *cli.Table {
			t := &cli.Table{}
			for _, s := range resp.Results[0].Series {
				row := []string{s.Name}
				for _, v := range s.Values {
					row = append(row, fmt.Sprintf("%.6g", v))
				}
				t.Add(row...)
			}

			if len(t.Rows) == 0 {
				t.Add("no values: the metric was 0, does not exist, or needs another grant")
			}
			if resp.Results[0].Incomplete {
				fmt.Fprintln(c.Stderr, "holdfast: the metric has too many series, so some are left out")
			}

			warnUnresponsive(c, resp.Silent)
			return t
		})
	}

	return cmd
}

func warnUnresponsive(c *cli.CLI, nodes []string) {
	if len(nodes) > 0 {
		fmt.Fprintln(c.Stderr, "holdfast: no response from", strings.Join(nodes, ", "))
	}
}

func newDiagnostics(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "diagnostics", Short: "List the slow calls of all nodes; with -o json, also their settings and builds",
		Example: "  holdfast cluster diagnostics\n  holdfast cluster diagnostics -o json > report.json", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Call(c, cmd, pb.NewMonitorClient, pb.MonitorClient.Inspect, &pb.InspectRequest{}, func(resp *pb.InspectResponse) *cli.Table {
				t := &cli.Table{Header: []string{"NODE", "TIME", "AREA", "OPERATION", "SLOW CALLS", "SLOWEST"}}
				for _, n := range resp.Nodes {
					for _, s := range n.SlowCalls {
						t.Add(n.Name, time.Unix(int64(s.At), 0).UTC().Format(time.RFC3339), s.Area, s.Operation, fmt.Sprint(s.Count), fmt.Sprintf("%.3fs", s.Seconds))
					}
				}

				warnUnresponsive(c, resp.Silent)
				return t
			})
		},
	}
}

func newProfile(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use: "profile NODE KIND FILE", Short: "Save a profile or a runtime trace of a node",
		Long: `For go tool pprof, KIND is cpu, heap, allocs or goroutine. For go tool trace, it is trace for the next seconds, or
flight for the last seconds of a node that runs with --flight-recorder.`,
		Example: "  holdfast cluster profile n2 cpu cpu.pprof", Args: cobra.ExactArgs(3), ValidArgsFunction: completeNode(c, 0),
	}

	seconds := cmd.Flags().Uint32("seconds", 5, "how long to record cpu and trace, 1 to 5")
	cmd.RunE = c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
		resp, err := pb.NewMonitorClient(cl.Conn()).Profile(ctx, &pb.ProfileRequest{Node: args[0], Kind: args[1], Seconds: *seconds})
		if err != nil {
			return err
		}

		if err := os.WriteFile(args[2], resp.Data, 0o600); err != nil {
			return err
		}

		t := cli.TextTable(fmt.Sprintf("wrote %d bytes to %s", len(resp.Data), args[2]))
		return c.PrintValue(map[string]any{"file": args[2], "bytes": len(resp.Data)}, t)
	})

	return cmd
}
