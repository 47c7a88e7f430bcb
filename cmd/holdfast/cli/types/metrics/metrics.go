// Package metrics has the commands for time series.
package metrics

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/metrics"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const service = "holdfast.metrics.v1.Metrics/"

// commands holds the state shared by all subcommands.
type commands struct {
	*cli.CLI
	database string
}

// New returns the "metric" command.
func New(root *cli.CLI) *cobra.Command {
	c := &commands{CLI: root}
	metric := []string{"metric"}
	cmd := c.newGroup("metric", "Store and query time series, and alert on them",
		cli.RPCCommand{
			Use: "list", Short: "List metrics", Example: "  holdfast metric list --prefix node_", Method: "ListMetrics",
			Columns: []string{"name", "type", "active_series", "class", "last_hour"},
			Flags:   cli.Help{"prefix": "only names that begin with this text", "page_size": "metrics per page (default 100)", "page_token": "continue an earlier list"},
		},
		cli.RPCCommand{Use: "delete METRIC", Short: "Delete all samples of a metric", Example: "  holdfast metric delete old_total", Method: "DeleteMetric", Args: metric},
		cli.RPCCommand{
			Use: "describe METRIC", Short: "Override the metadata from senders", Example: "  holdfast metric describe sent_bytes --type counter",
			Method: "PutMetadata", Args: metric, Columns: []string{"metric", "type", "unit", "help"},
			Flags: cli.Help{"type": "counter, gauge, histogram or summary", "unit": "such as seconds", "help as description": "what it measures"},
		},
	)

	cmd.PersistentFlags().StringVar(&c.database, "database", "", "the database (default: the only one that the key may use, or default)")
	cmd.AddCommand(c.newQuery(), c.newPush(), c.newExport(), c.newRules(), c.newClass(), c.newReceiver(), c.newDatabase())
	requireClear(cmd)
	cmd.Example = `  echo 'backup_bytes{host="db1"} 52e6' | holdfast metric push -
  holdfast metric query 'sum by (job) (rate(http_requests_total[5m]))' --start 1h
  holdfast metric list --prefix backup_`
	return cmd
}

// requireClear adds --clear to the describe command, and requires it for removing a metadata override. Otherwise describe without
// flags would remove the override, although it looks like a read-only command.
func requireClear(parent *cobra.Command) {
	describe, _, _ := parent.Find([]string{"describe"}) // cannot fail: New adds this subcommand
	flags := describe.Flags()
	clears := flags.Bool("clear", false, "remove the override")
	describe.PreRunE = func(*cobra.Command, []string) error {
		if overrides := slices.ContainsFunc([]string{"type", "unit", "description"}, flags.Changed); overrides == *clears {
			return cli.UsageErrorf("give --type, --unit or --description, or else --clear; holdfast metric list shows the metrics")
		}
		return nil
	}
}

// newGroup returns a command group. If a command's Method lacks the service prefix, newGroup adds the prefix and passes --database in
// the request. A command whose Method is fully qualified ignores --database.
func (c *commands) newGroup(use, short string, subcommands ...cli.RPCCommand) *cobra.Command {
	for i, v := range subcommands {
		if method, isGlobal := strings.CutPrefix(v.Method, service); !isGlobal {
			subcommands[i].Method = service + method
			subcommands[i].Inherited = map[string]*string{"database": &c.database}
		}
	}
	return c.CommandGroup(use, short, subcommands...)
}

// withClient returns a RunE that connects to the cluster and calls run with a client for --database. It sets no timeout.
func (c *commands) withClient(run func(ctx context.Context, api *metrics.Database, args []string) error) func(*cobra.Command, []string) error {
	return c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
		return run(ctx, cl.Metrics().Database(c.database), args)
	})
}

func (c *commands) newDatabase() *cobra.Command {
	return c.newGroup("database", "Manage databases and their quotas; the first write creates one",
		cli.RPCCommand{
			Use: "list", Short: "List databases", Example: "  holdfast metric database list", Method: service + "ListDatabases",
			Flags: cli.Help{"page_size": "databases per page (default 100)", "page_token": "continue an earlier list"},
			Table: func(resp proto.Message) *cli.Table {
				t := &cli.Table{Header: []string{"database"}}
				for _, name := range resp.(*pb.MetricDatabases).Databases {
					t.Add(name)
				}
				t.AddNextPageHint(resp.(*pb.MetricDatabases).NextPageToken)
				return t
			},
		},
		cli.RPCCommand{
			Use: "put NAME", Short: "Set the quota of a database", Example: "  holdfast metric database put staging --quota-bytes 5000000000",
			Method: service + "PutDatabase", Args: []string{"database"}, Columns: []string{"database", "quota_bytes", "revision"},
			Flags: cli.Help{"quota_bytes": "storage quota in bytes; 0 for no limit (default 20 GiB, or 1 TiB with a bucket)", "revision": cli.RevisionHelp},
		},
		cli.RPCCommand{
			Use: "get NAME", Short: "Show the settings of a database", Example: "  holdfast metric database get staging",
			Method: service + "GetDatabase", Args: []string{"database"}, Columns: []string{"database", "quota_bytes", "revision"},
		},
		cli.RPCCommand{
			Use: "usage NAME", Short: "Show how much of its quota a database uses", Example: "  holdfast metric database usage staging",
			Method: service + "GetUsage", Args: []string{"database"}, Columns: []string{"used_bytes", "quota_bytes"},
		},
		cli.RPCCommand{
			Use: "delete NAME", Short: "Delete a database with its samples, rules and classes", Example: "  holdfast metric database delete staging",
			Method: service + "DeleteDatabase", Args: []string{"database"}, Flags: cli.Help{"revision": cli.RevisionHelp},
		},
	)
}

func classTable(classes ...*pb.MetricClass) *cli.Table {
	t := &cli.Table{Header: []string{"name", "match", "priority", "max series", "days: raw", "1m", "5m", "1h", "1d"}}
	for _, c := range classes {
		row := []string{c.Name, strings.Join(c.Match, " "), c.Priority}
		for _, n := range []uint32{c.MaxSeries, c.KeepDays.GetRaw(), c.KeepDays.GetM1(), c.KeepDays.GetM5(), c.KeepDays.GetH1(), c.KeepDays.GetD1()} {
			row = append(row, fmt.Sprint(n))
		}
		t.Add(row...)
	}
	return t
}

func (c *commands) newClass() *cobra.Command {
	name := []string{"name"}
	return c.newGroup("class", "Set the retention, cardinality limit and priority of metrics",
		cli.RPCCommand{
			Use: "put NAME", Short: "Create or replace a class", Method: "PutClass", Args: name,
			Example: "  holdfast metric class put debug --match 'go_*' --priority low --keep-raw 2 --keep-1m 0",
			Table:   func(resp proto.Message) *cli.Table { return classTable(resp.(*pb.MetricClass)) },
			Flags: cli.Help{
				"match": "a name, or a prefix with * at its end; repeatable", "priority": "normal, or low to keep one sample per minute under load (default normal)",
				"max_series": "maximum active series per metric (default 100000)", "keep_days.raw as keep-raw": "retention in days for raw samples (default 15)",
				"keep_days.m1 as keep-1m": "retention in days for rollups of a minute (default 15)", "keep_days.m5 as keep-5m": "retention in days for rollups of five minutes (default 90)",
				"keep_days.h1 as keep-1h": "retention in days for rollups of an hour (default 730)", "keep_days.d1 as keep-1d": "retention in days for rollups of a day (default 2557)",
			},
		},
		cli.RPCCommand{
			Use: "list", Short: "List classes", Example: "  holdfast metric class list", Method: "ListClasses",
			Table: func(resp proto.Message) *cli.Table { return classTable(resp.(*pb.MetricClasses).Classes...) },
		},
		cli.RPCCommand{Use: "delete NAME", Short: "Delete a class", Example: "  holdfast metric class delete debug", Method: "DeleteClass", Args: name},
	)
}

func (c *commands) newReceiver() *cobra.Command {
	name := []string{"name"}
	columns := []string{"name", "database", "kind", "url", "paused"}
	cmd := c.newGroup("receiver", "Manage the receivers of alerts",
		cli.RPCCommand{
			Use: "put NAME KIND URL", Short: "Create or replace a receiver; KIND is alertmanager or webhook", Method: "PutReceiver",
			Example: "  holdfast metric receiver put pager alertmanager http://alertmanager:9093", Args: []string{"name", "kind", "url"}, Columns: columns,
			Flags: cli.Help{"labels as label": "NAME=VALUE that each alert gets; repeatable", "secret": "`file` with the secret that signs requests (default: keep it)"},
		},
		cli.RPCCommand{
			Use: "list", Short: "List the receivers of all databases", Example: "  holdfast metric receiver list", Method: service + "ListReceivers",
			Columns: slices.Concat(columns, []string{"delivery.state", "delivery.error"}),
		},
		cli.RPCCommand{Use: "delete NAME", Short: "Delete a receiver", Example: "  holdfast metric receiver delete pager", Method: service + "DeleteReceiver", Args: name},
	)

	cli.SecretsFromFiles(cmd, "secret")
	return cmd
}

func (c *commands) newRules() *cobra.Command {
	cmd := c.newGroup("rules", "Manage recording and alerting rules",
		cli.RPCCommand{
			Use: "list", Short: "List rules with their states", Example: "  holdfast metric rules list", Method: "ListAlerts",
			Columns: []string{"file", "group", "name", "state", "alert_count", "error"},
		},
		cli.RPCCommand{Use: "delete NAME", Short: "Delete a rule file", Example: "  holdfast metric rules delete alerts", Method: "DeleteRules", Args: []string{"name"}},
	)

	cmd.AddCommand(c.newApply(), &cobra.Command{
		Use: "get NAME", Short: "Print a rule file", Example: "  holdfast metric rules get alerts > alerts.yml", Args: cobra.ExactArgs(1),
		RunE: c.withClient(func(ctx context.Context, api *metrics.Database, args []string) error {
			file, err := api.GetRuleFile(ctx, args[0])
			switch {
			case err != nil:
				return err
			case c.Format != "table":
				return c.Print(file, nil)
			}

			_, err = fmt.Fprint(c.Stdout, file.Yaml)
			return err
		}),
	})

	return cmd
}

func (c *commands) newApply() *cobra.Command {
	var name string
	cmd := &cobra.Command{
		Use: "apply FILE", Short: "Create or replace a rule file in Prometheus' format", Example: "  holdfast metric rules apply alerts.yml", Args: cobra.ExactArgs(1),
		RunE: c.withClient(func(ctx context.Context, api *metrics.Database, args []string) error {
			if name == "" && args[0] == "-" {
				return cli.UsageErrorf("rules from standard input need --name")
			}
			if name == "" {
				name = strings.TrimSuffix(filepath.Base(args[0]), filepath.Ext(args[0]))
			}

			text, err := cli.ReadFile(args[0])
			if err != nil {
				return cli.UsageErrorf("%w", err)
			}

			file, err := api.PutRuleFile(ctx, name, strings.ToValidUTF8(string(text), "\uFFFD"))
			if err != nil {
				return err
			}
			return c.Print(file, &cli.Table{Header: []string{"name", "groups"}, Rows: [][]string{{file.Name, strings.Join(file.Groups, ", ")}}})
		}),
	}

	cmd.Flags().StringVar(&name, "name", "", "its name in the database (default: the name of FILE without its extension)")
	return cmd
}
