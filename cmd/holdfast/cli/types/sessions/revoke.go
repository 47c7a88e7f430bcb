package sessions

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func revokedTable(resp *pb.RevokedSessions) *cli.Table {
	return &cli.Table{Header: []string{"sessions ended"}, Rows: [][]string{{formatUint(resp.Revoked)}}}
}

func formatUint[T uint32 | uint64](n T) string { return strconv.FormatUint(uint64(n), 10) }

func newRevoke(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "revoke SESSION", Short: "End a session", Example: "  holdfast session revoke ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB",
		Method: sessionsService + "Revoke", Args: []string{"session_id"}, Table: cli.TableOf(revokedTable),
	})
}

func newClearFlag(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "clear-flag SESSION", Short: "Clear the flag of a session that was marked as suspicious",
		Example: "  holdfast session clear-flag ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB",
		Method:  sessionsService + "ClearFlag", Args: []string{"session_id"},
		Table: func(proto.Message) *cli.Table { return cli.TextTable("flag cleared") },
	})
}

func newRevokeUser(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "revoke-user USER", Short: "End the sessions of a user: all, all but one, or those of one login",
		Example: `  holdfast session revoke-user ann
  holdfast session revoke-user ann --except ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB
  holdfast session revoke-user ann --login sso-7`,
		Method: sessionsService + "RevokeUser", Args: []string{"user_id"}, Table: cli.TableOf(revokedTable),
		Flags: cli.Help{"except": "id of a session to keep", "login": "end only the sessions of this login"},
	})
}

func newEraseUser(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "erase-user USER", Aliases: []string{"erase"}, Short: "End a user's sessions and delete all their data, including the history (GDPR)",
		Example: "  holdfast session erase-user ann", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.EraseUser, &pb.EraseUserRequest{UserId: args[0]}, revokedTable)
		},
	}
}

// sweepResult is the output of the "session sweep" command.
type sweepResult struct {
	Scanned uint64 `json:"scanned"`
	Matched uint64 `json:"matched"`
	Revoked uint64 `json:"revoked"`
	// Unreadable is the number of sessions whose encryption key is missing. The sweep skips them.
	Unreadable uint64  `json:"unreadable"`
	Percent    float64 `json:"percent"`
	// Next is the cursor to pass as --next to resume. It is empty when the sweep is complete.
	Next string `json:"next"`
}

func newSweep(c *cli.CLI) *cobra.Command {
	req := &pb.RevokeMatchingRequest{}
	var before string
	cmd := &cobra.Command{
		Use:   "sweep",
		Short: "End or count all sessions that meet the given conditions",
		Long: `sweep scans all sessions of the cluster in steps and ends those that meet all conditions. If it is interrupted, it
prints the value of --next from which you can continue. It may miss sessions that are created during the scan.`,
		Example: `  holdfast session sweep --type web --created-before 24h --dry-run
  holdfast session sweep --created-before 2026-11-24T08:00:00Z
  holdfast session sweep --ip-range 198.51.100.0/24 --device android`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if req.CreatedBefore, err = cli.ParseTimeFlag("created-before", before, true); err != nil {
				return err
			}
			return c.Connect(cmd.Context(), func(cl *client.Client) error { return sweepAll(cmd.Context(), c, cl, req) })
		},
	}

	f := cmd.Flags()
	f.StringVar(&req.Type, "type", "", "web, mobile or api")
	f.StringVar(&req.Device, "device", "", "text that occurs in the description of the device, such as android")
	f.StringVar(&before, "created-before", "", "a time such as 2026-11-24T08:00:00Z, or an age such as 24h")
	f.StringVar(&req.IpRange, "ip-range", "", "an IP address, or a prefix such as 198.51.100.0/24")
	f.StringVar(&req.Next, "next", "", "continue an interrupted sweep with the same conditions")
	f.BoolVar(&req.DryRun, "dry-run", false, "only count the sessions")
	return cmd
}

// percentScale converts a percentage to the integer unit of the progress bar.
const percentScale = 100

func sweepAll(ctx context.Context, c *cli.CLI, cl *client.Client, req *pb.RevokeMatchingRequest) error {
	service := pb.NewSessionsClient(cl.Conn())
	return runSweep(c, req, func(req *pb.RevokeMatchingRequest) (*pb.RevokeMatchingResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, cli.CallTimeout)
		defer cancel()
		return service.RevokeMatching(ctx, req)
	})
}

// runSweep calls step, which makes one RevokeMatching call, with each new cursor until the sweep is complete. It then prints the totals.
func runSweep(c *cli.CLI, req *pb.RevokeMatchingRequest, step func(*pb.RevokeMatchingRequest) (*pb.RevokeMatchingResponse, error)) error {
	label := "ending sessions"
	if req.DryRun {
		label = "counting sessions"
	}

	bar := c.Progress(label, 100*percentScale)
	total := sweepResult{Next: req.Next}
	for more := true; more; more = total.Next != "" {
		req.Next = total.Next
		resp, err := step(req)
		if err != nil {
			bar.Done()
			if total.Next != "" {
				fmt.Fprintf(c.Stderr, "Stopped at %.1f %%: %d of %d sessions matched. To continue, use the same conditions and --next %s\n",
					total.Percent, total.Matched, total.Scanned, total.Next)
			}
			return err
		}

		bar.Add(int64((resp.Percent - total.Percent) * percentScale))
		total.Scanned += uint64(resp.Scanned)
		total.Matched += uint64(resp.Revoked)
		total.Unreadable += uint64(resp.Unreadable)
		total.Percent = resp.Percent
		total.Next = resp.Next
	}

	bar.Done()
	if total.Unreadable > 0 {
		fmt.Fprintf(c.Stderr, "%d sessions were skipped because their encryption key is missing\n", total.Unreadable)
	}
	if !req.DryRun {
		total.Revoked = total.Matched
	}

	t := &cli.Table{Header: []string{"scanned", "matched", "ended"}}
	t.Add(formatUint(total.Scanned), formatUint(total.Matched), formatUint(total.Revoked))
	return c.PrintValue(total, t)
}
