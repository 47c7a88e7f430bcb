package links

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// shownValues is the number of top values that a table shows for each breakdown of the clicks, such as by referrer.
const shownValues = 10

func newStats(c *cli.CLI) *cobra.Command {
	req := new(pb.StatsRequest)
	var asCSV bool
	cmd := &cobra.Command{
		Use: "stats CODE", Short: "Show the clicks of a short link", Args: cobra.ExactArgs(1),
		Example: `  holdfast link stats home
  holdfast link stats home --from 2026-03-01 --to 2026-03-31 --time-zone Europe/Zurich --exclude-bots
  holdfast link stats home --interval hour --csv > clicks.csv`,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			for _, bound := range []*string{&req.From, &req.To} {
				if age, err := cli.ParseDuration(*bound); err == nil {
					*bound = time.Now().Add(-age).Format(time.RFC3339)
				}
			}

			req.ShortCode = args[0]
			api := pb.NewStatisticsClient(cl.Conn())
			if asCSV {
				file, err := api.StatsCSV(ctx, req)
				if err == nil {
					_, err = c.Stdout.Write(file.Data)
				}
				return err
			}

			resp, err := api.Stats(ctx, req)
			if err != nil {
				return err
			}
			return c.Print(resp, statsTable(resp))
		}),
	}

	cli.AddFlags(cmd, req, map[string]string{
		"domain":       "domain of the link",
		"from":         "first day, such as 2026-03-01, a time such as 2026-03-01T12:00:00Z, or an age such as 7d (default: all time)",
		"to":           "last day, or the time at which the range ends",
		"interval":     "hour, day or month (default: day)",
		"time_zone":    "time zone such as Europe/Zurich (default: UTC)",
		"exclude_bots": "count only the clicks of people",
	})

	cmd.Flags().BoolVar(&asCSV, "csv", false, "print CSV, whatever --output says")
	return cmd
}

func statsTable(resp *pb.StatsResponse) *cli.Table {
	t := &cli.Table{Header: []string{"GROUP", "VALUE", "CLICKS", "VISITORS"}}
	note := ""
	if resp.Approximate {
		note = "(boundaries are approximate)"
	}

	t.Add("total", note, fmt.Sprint(resp.Clicks), fmt.Sprint(resp.UniqueVisitors))
	t.Add("bots", "", fmt.Sprint(resp.BotClicks), "")
	if resp.LinkClicks != resp.Clicks {
		t.Add("counter", "(all time, with imports)", fmt.Sprint(resp.LinkClicks), "")
	}

	for _, p := range resp.Series {
		t.Add(resp.Interval, p.Start, fmt.Sprint(p.Clicks), fmt.Sprint(p.UniqueVisitors))
	}

	for name, values := range resp.Breakdowns {
		var rest uint64
		for i, v := range values {
			if i < shownValues {
				t.Add(name, v.Value, fmt.Sprint(v.Clicks), "")
			} else {
				rest += uint64(v.Clicks)
			}
		}

		if rest > 0 {
			t.Add(name, fmt.Sprintf("(%d more)", len(values)-shownValues), fmt.Sprint(rest), "")
		}
	}

	return t
}
