package notifications

import (
	"context"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newResend(c *cli.CLI) *cobra.Command {
	var opts sdk.ResendOptions
	cmd := &cobra.Command{
		Use: "resend JOB", Short: "Send a job again to the recipients for whom it has failed", Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		Example: "  holdfast notify resend 6f1c0d2a9b7e4c3d8a5b1e0f2d4c6a8b --channel email",
		// A large job takes many calls, so the command as a whole has no timeout.
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
			resent, err := cl.Notifications().Resend(ctx, args[0], &opts)
			if err != nil {
				return err
			}
			return c.Print(&pb.ResendResponse{Resent: uint32(resent)}, &cli.Table{Header: []string{"resent"}, Rows: [][]string{{strconv.Itoa(resent)}}})
		}),
	}

	cmd.Flags().StringVar((*string)(&opts.Channel), "channel", "", "only the deliveries on this channel")
	cmd.Flags().BoolVar(&opts.IncludeUnknown, "include-unknown", false, "also repeat deliveries with an unknown outcome, which may then arrive twice")
	return cmd
}

func recipientsTable(response proto.Message) *cli.Table {
	page := response.(*pb.ListRecipientsResponse)
	t := &cli.Table{Header: strings.Fields("user channel state reason detail")}
	for _, r := range page.Recipients {
		for _, d := range r.Deliveries {
			t.Add(r.UserId, d.Channel, d.State, d.Reason, d.Detail)
		}
	}

	t.AddNextPageHint(page.NextPageToken)
	return t
}
