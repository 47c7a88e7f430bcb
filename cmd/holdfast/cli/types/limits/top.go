package limits

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newTop(c *cli.CLI) *cobra.Command {
	var req pb.LimitTopRequest
	cmd := &cobra.Command{
		Use:   "top",
		Short: "List the clients that were denied most often, in the whole cluster",
		Example: `  holdfast limit top
  holdfast limit top --policy api --minutes 60
  holdfast limit top --domain edge --prefix remote_address=10. -o json`,
		Args: cobra.NoArgs,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) error {
			resp, err := pb.NewLimitsClient(cl.Conn()).Top(ctx, &req)
			if err != nil {
				return err
			}
			return printTop(c, resp)
		}),
	}

	f := cmd.Flags()
	f.Uint32Var(&req.Minutes, "minutes", 5, "whole minutes to include in addition to the current one, at most 60")
	f.StringVar(&req.Policy, "policy", "", "only this policy, by id or name")
	f.StringVar(&req.Domain, "domain", "", "only the limits of this Envoy domain")
	f.StringVar(&req.ClientPrefix, "prefix", "", "only clients that start with this text")
	f.Uint32Var(&req.PageSize, "page-size", 20, "number of rows, at most 1000")
	f.StringVar(&req.PageToken, "page-token", "", "continue an earlier list")
	return cmd
}

func printTop(c *cli.CLI, resp *pb.LimitTopResponse) error {
	t := &cli.Table{Header: []string{"client", "policy", "denied", "would deny"}}
	for _, row := range resp.Clients {
		t.Add(row.Client, row.Policy, fmt.Sprintf("%.0f", row.Denied), fmt.Sprintf("%.0f", row.ShadowDenied))
	}

	t.AddNextPageHint(resp.NextPageToken)
	if err := c.Print(resp, t); err != nil || c.Format != "table" {
		return err
	}

	notes := fmt.Sprintf("\nAll clients since %s: %.0f denied, %.0f would have been denied.\n",
		resp.Since.AsTime().Local().Format(time.TimeOnly), resp.TotalDenied, resp.TotalShadowDenied)
	if resp.MaxError > 0 {
		notes += fmt.Sprintf("The counts of a client may be up to %.0f too low.\n", resp.MaxError)
	}
	if len(resp.MissingNodes) > 0 {
		notes += fmt.Sprintf("The counts are incomplete: no response from %s.\n", strings.Join(resp.MissingNodes, ", "))
	}

	_, err := fmt.Fprint(c.Stderr, notes)
	return err
}
