package links

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newTop(c *cli.CLI) *cobra.Command {
	req := new(pb.SearchRequest)
	cmd := &cobra.Command{
		Use: "top", Short: "Show the most visited links, and the clicks by tag and domain", Args: cobra.NoArgs,
		Example: "  holdfast link top\n  holdfast link top --tag spring --limit 50",
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, _ []string) error {
			progress := c.Progress("adding up", 0)
			summary, err := cl.Links().GetSummary(ctx, req)
			progress.Done()
			if err != nil {
				return err
			}
			return c.Print(summary, summaryTable(summary, int(cmp.Or(req.PageSize, shownValues))))
		}),
	}

	cli.AddFlags(cmd, req, cli.MergeFlags(filterFlags, cli.Help{"page_size as limit": "links, tags and domains to show, 1 to 100 (default 10)"}))
	return cmd
}

func summaryTable(summary *pb.Summary, rows int) *cli.Table {
	t := &cli.Table{Header: []string{"GROUP", "VALUE", "CLICKS", "LINKS"}}
	t.Add("total", "", fmt.Sprint(summary.Clicks), fmt.Sprint(summary.Links))

	for _, l := range summary.MostVisited {
		t.Add("link", l.ShortUrl, fmt.Sprint(l.Clicks), "")
	}

	add := func(group string, sums []*pb.Sum) {
		for _, s := range sums[:min(len(sums), rows)] {
			t.Add(group, cmp.Or(s.Name, "(default)"), fmt.Sprint(s.Clicks), fmt.Sprint(s.Links))
		}
		if len(sums) > rows {
			t.Add(group, fmt.Sprintf("(%d more: use -o json)", len(sums)-rows), "", "")
		}
	}

	add("tag", summary.Tags)
	add("domain", summary.Domains)
	return t
}
