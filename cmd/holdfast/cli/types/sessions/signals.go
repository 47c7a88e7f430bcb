package sessions

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newRiskSignals(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "signs", Short: "List the latest risk signals, such as a session used from another network", Example: "  holdfast session signs -o json", Args: cobra.NoArgs,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) error {
			resp, err := cl.Sessions().GetRiskSignals(ctx)
			if err != nil {
				return err
			}

			t := &cli.Table{Header: []string{"at", "session", "sign", "action"}}
			for _, s := range resp.Signs {
				t.Add(cli.FormatTime(s.At), s.SessionId, s.Sign, s.Action)
			}

			if len(resp.MissingNodes) > 0 {
				fmt.Fprintf(c.Stderr, "The list is incomplete: no response from %s.\n", strings.Join(resp.MissingNodes, ", "))
			}
			return c.Print(resp, t)
		}),
	}
}

func newRequireStepUp(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "require-step-up SESSION", Short: "Make a session invalid until its user has authenticated again",
		Example: "  holdfast session require-step-up ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB", Args: cobra.ExactArgs(1),
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			if err := cl.Sessions().RequireStepUp(ctx, args[0]); err != nil {
				return err
			}
			return c.Print(&emptypb.Empty{}, cli.TextTable("step-up required"))
		}),
	}
}
