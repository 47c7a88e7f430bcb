package sessions

import (
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newSearch(c *cli.CLI) *cobra.Command {
	req := &pb.SearchSessionsRequest{}
	var before, after string
	cmd := &cobra.Command{
		Use: "search", Short: "List the active sessions of all users that meet the given conditions", Args: cobra.NoArgs,
		Example: "  holdfast session search --suspicious --created-after 1h\n  holdfast session search --ip-range 198.51.100.0/24 -o json",
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if req.CreatedBefore, err = cli.ParseTimeFlag("created-before", before, true); err != nil {
				return err
			}
			if req.CreatedAfter, err = cli.ParseTimeFlag("created-after", after, true); err != nil {
				return err
			}

			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.Search, req, func(resp *pb.SearchSessionsResponse) *cli.Table {
				t := &cli.Table{Header: []string{"session", "user", "type", "state", "device", "ip", "created"}}
				for _, session := range resp.Sessions {
					t.Add(session.SessionId, session.UserId, session.Type, stateText(session), structText(session.Device), session.Ip, cli.FormatTime(session.CreatedAt))
				}

				t.AddNextPageHint(resp.NextPageToken)
				if resp.NextPageToken != "" && resp.Total != nil {
					t.Add(fmt.Sprintf("%.0f sessions in total", *resp.Total))
				}

				if resp.Unreadable > 0 {
					fmt.Fprintf(c.Stderr, "%d sessions were skipped because their encryption key is missing\n", resp.Unreadable)
				}
				return t
			})
		},
	}

	f := cmd.Flags()
	f.StringVar(&req.Type, "type", "", "web, mobile or api")
	f.StringVar(&req.Device, "device", "", "text that occurs in the description of the device, such as android")
	f.StringVar(&before, "created-before", "", "a time such as 2026-11-24T08:00:00Z, or an age such as 24h")
	f.StringVar(&req.IpRange, "ip-range", "", "an IP address, or a prefix such as 198.51.100.0/24")
	f.StringVar(&after, "created-after", "", "a time or an age, as for --created-before")
	f.StringVar(&req.UserId, "user", "", "id of a user")
	f.StringVar(&req.Service, "service", "", "name of a service")
	f.BoolVar(&req.Suspicious, "suspicious", false, "only sessions that are flagged or require a step-up")
	f.BoolVar(&req.Impersonated, "impersonated", false, "only sessions with an impersonator")
	f.Uint32Var(&req.PageSize, "page-size", 100, "number of sessions to list; a page has up to 500")
	f.StringVar(&req.PageToken, "page-token", "", "continue a search with the same conditions")
	return cmd
}
