package notifications

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const (
	scopeHelp = "users to whom it applies, such as 'shop/*' (default: those of the API key)"
	// importBatchSize is the number of entries in one request.
	importBatchSize = 500
)

func newSuppression(c *cli.CLI) *cobra.Command {
	columns := []string{"address", "channel", "reason", "scope", "created_at", "detail"}
	cmd := c.CommandGroup("suppression", "Manage the addresses that receive no messages",
		cli.RPCCommand{
			Use: "list", Short: "List suppressed addresses", Example: "  holdfast notify suppression list --user ann",
			Method: service + "ListSuppressions", Columns: columns,
			Flags: cli.Help{
				"address": "only this address", "user_id as user": "only the addresses and devices of this user",
				"page_size": paging["page_size"], "page_token": paging["page_token"],
			},
		},
		cli.RPCCommand{
			Use: "lift", Short: "Let an address receive messages again",
			Example: "  holdfast notify suppression lift --address ann@example.com\n  holdfast notify suppression lift --user ann --channel sms",
			Method:  service + "LiftSuppression",
			Flags: cli.Help{
				"address": "the address", "user_id as user": "instead of --address: all addresses and devices of this user",
				"channel": "only this channel", "scope": "only the entry with this scope",
			},
		},
		cli.RPCCommand{
			Use: "report TYPE", Short: "Report that a message has bounced, or that its recipient has complained",
			Example: "  holdfast notify suppression report bounced --address ann@example.com\n  holdfast notify suppression report complained --message-id '<6f1c…@example.com>'",
			Method:  service + "ReportBounce", Args: []string{"type"}, Columns: columns, Vertical: true,
			Flags: cli.Help{
				"message_id": "Message-ID of the mail", "address": "e-mail address or phone number, if the Message-ID is absent or unknown",
				"channel": "email, sms or voice (default: by the address)", "scope": scopeHelp, "detail": "a note, such as the diagnostic code",
			},
		},
	)

	cmd.AddCommand(newImportSuppressions(c))
	return cmd
}

func newImportSuppressions(c *cli.CLI) *cobra.Command {
	defaults := &pb.Suppression{}
	cmd := &cobra.Command{
		Use: "import FILE", Short: "Suppress the addresses in a CSV file; - for standard input", Args: cobra.ExactArgs(1),
		Long: `Suppress the addresses in a CSV file, such as an export from Amazon SES, SendGrid or Postmark.

Columns are recognized by their headers. Without a header, they are the address, the reason and the time, and only the first is needed.
Invalid lines are reported and skipped, and the exit code is then 1. Importing a file again changes nothing.`,
		Example: `  holdfast notify suppression import bounces.csv --reason bounced
  echo ann@example.com | holdfast notify suppression import -`,
	}

	cmd.RunE = c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
		text, err := cli.ReadFile(args[0])
		if err != nil {
			return cli.UsageErrorf("%w", err)
		}

		rows, err := readExport(string(text), defaults)
		if err != nil {
			return cli.UsageErrorf("%s: %w", args[0], err)
		}

		total := &pb.ImportSuppressionsResponse{}
		for batch := range slices.Chunk(rows, importBatchSize) {
			if err := importBatch(ctx, cl, batch, total); err != nil {
				return fmt.Errorf("import from line %d on: %w", batch[0].line, err)
			}
		}

		table := &cli.Table{Header: []string{"imported", "rejected"}}
		table.Add(fmt.Sprint(total.Imported), fmt.Sprint(len(total.Rejected)))
		for _, r := range total.Rejected {
			cmd.PrintErrf("line %d: %q\n", rows[r.Index].line, r.Detail)
		}

		if err := c.Print(total, table); err != nil || len(total.Rejected) == 0 {
			return err
		}
		return cli.ErrDenied
	})

	cli.AddFlags(cmd, defaults, cli.Help{
		"reason":  "for lines without a known reason: bounced, complained, unsubscribed, stopped or manual (default)",
		"channel": "email, sms, voice or push (default: by the address)", "scope": scopeHelp,
	})
	return cmd
}

// importBatch imports the rows that follow those in total, and adds the result to total.
func importBatch(ctx context.Context, cl *client.Client, rows []exportRow, total *pb.ImportSuppressionsResponse) error {
	ctx, cancel := context.WithTimeout(ctx, cli.CallTimeout)
	defer cancel()

	req := &pb.ImportSuppressionsRequest{}
	for _, row := range rows {
		req.Suppressions = append(req.Suppressions, row.entry)
	}

	resp, err := pb.NewNotificationsClient(cli.Retrying(cl)).ImportSuppressions(ctx, req)
	if err != nil {
		return err
	}

	offset := total.Imported + uint32(len(total.Rejected))
	for _, r := range resp.Rejected {
		r.Index += offset
	}

	total.Imported += resp.Imported
	total.Rejected = append(total.Rejected, resp.Rejected...)
	return nil
}
