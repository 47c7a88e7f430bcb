package flags

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
)

func (s *scope) usage() *cobra.Command {
	req := &pb.UsageRequest{}
	return bindOptions(s.command("usage KEY", "Show how often each variant of a flag was served", "  holdfast flag usage new-checkout --days 7", func(ctx context.Context, c invocation) error {
		req.Key = c.args[0]
		resp, err := pb.NewFlagUsageClient(c.retrying).GetUsage(ctx, scoped(s, req))
		if err != nil {
			return err
		}

		t := &cli.Table{Header: []string{"variant", "date", "count"}}
		for _, v := range resp.Variants {
			for _, d := range v.Days {
				t.Add(cmp.Or(v.Variant, "(client's default)"), d.Date, fmt.Sprintf("%.0f", d.Count))
			}
		}
		return s.Print(resp, t)
	}), req, cli.Help{"days": "days to show, up to 90 (default 30)"})
}

func (s *scope) stale() *cobra.Command {
	req := &pb.ListStaleRequest{}
	cmd := s.command("stale", "List flags that can be deleted: unused, or always the same variant", "  holdfast flag stale --days 60", func(ctx context.Context, c invocation) error {
		stale := conn.Pages("", func(token string) ([]*pb.StaleFlag, string, error) {
			page, err := pb.NewFlagUsageClient(c.retrying).ListStale(ctx, scoped(s, &pb.ListStaleRequest{Days: req.Days, PageToken: token}))
			return page.GetFlags(), page.GetNextPageToken(), err
		})

		resp := &pb.ListStaleResponse{}
		t := &cli.Table{Header: []string{"key", "reason", "variant", "last reported", "owners"}}
		for f, err := range stale {
			if err != nil {
				return err
			}
			resp.Flags = append(resp.Flags, f)
			t.Add(f.Key, f.Reason, f.Variant, cli.FormatTime(f.LastReportedAt), strings.Join(f.Owners, ", "))
		}
		return s.Print(resp, t)
	})

	cmd.Long = cmd.Short + ".\n\nClients of flagd.sync report no usage: flags that only they evaluate are listed as unused."
	return bindOptions(cmd, req, cli.Help{"days": "how long a flag must have been stale, up to 90 (default 30)"})
}
