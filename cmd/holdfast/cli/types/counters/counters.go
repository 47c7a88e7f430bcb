// Package counters implements the "holdfast counter" commands.
package counters

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// New returns the "counter" command and its subcommands.
func New(c *cli.CLI) *cobra.Command {
	const service = "holdfast.counters.v1.Counters/"
	keyArg := []string{"key"}
	changeColumns := []string{"value", "applied", "expires_at"}
	counterColumns := []string{"key", "value", "expires_at"}
	notApplied := func(resp proto.Message) bool { return !resp.(*pb.Change).Applied }

	const expiresAt, expiresAtHelp = "expires_at as expires-at", "instead of --ttl: a time, such as 2030-01-31T00:00:00Z"

	group := c.CommandGroup("counter", "Count things, such as stock or attempts",
		cli.RPCCommand{
			Use: "add KEY", Short: "Add to a counter; the exit code is 1 if the sum is out of bounds",
			Example: "  holdfast counter add visits\n  holdfast counter add stock/lamp --delta -1 --min 0\n  holdfast counter add attempts/alice --ttl 15m --max 5",
			Method:  service + "Add", Args: keyArg, Columns: changeColumns, Rejected: notApplied,
			Flags: cli.Help{
				"delta": "the amount, which may be negative (default 1)", "ttl in seconds": "if the counter has no expiry yet: when it expires, such as 15m",
				expiresAt: expiresAtHelp,
				"min":     "add only if the sum is at least this", "max": "add only if the sum is at most this",
			},
		},
		cli.RPCCommand{
			Use: "get KEY", Short: "Show a counter; one that does not exist is 0", Example: "  holdfast counter get stock/lamp",
			Method: service + "Get", Args: keyArg, Columns: counterColumns,
		},
		cli.RPCCommand{
			Use: "get-batch KEY...", Short: "Show up to 1,000 counters", Example: "  holdfast counter get-batch stock/lamp stock/desk",
			Method: service + "BatchGet", Args: []string{"keys"}, Columns: counterColumns,
		},
		cli.RPCCommand{
			Use: "set KEY VALUE", Short: "Replace a counter; the exit code is 1 if a condition does not hold",
			Example: "  holdfast counter set stock/lamp 1000\n  holdfast counter set stock/lamp 50 --if-absent\n  holdfast counter set -- balance -20",
			Method:  service + "Set", Args: []string{"key", "value"}, Columns: changeColumns, Rejected: notApplied,
			Flags: cli.Help{
				"ttl in seconds": "when the counter expires, such as 24h (default never)", expiresAt: expiresAtHelp,
				"keep_ttl": "keep the expiry that the counter has",
				"if_value": "set only if the counter has this value", "if_absent": "set only if the counter does not exist",
			},
		},
		cli.RPCCommand{
			Use: "expire KEY", Short: "Change only the expiry of a counter; the exit code is 1 if it does not exist",
			Example: "  holdfast counter expire attempts/alice --ttl 10m\n  holdfast counter expire attempts/alice --persist",
			Method:  service + "Expire", Args: keyArg, Columns: changeColumns, Rejected: notApplied,
			Flags: cli.Help{"ttl in seconds": "when the counter expires, such as 10m", expiresAt: expiresAtHelp, "persist": "remove the expiry"},
		},
		cli.RPCCommand{
			Use: "delete KEY", Short: "Delete a counter", Example: "  holdfast counter delete stock/lamp",
			Method: service + "Delete", Args: keyArg, Columns: []string{"deleted"},
		},
		cli.RPCCommand{
			Use: "list", Short: "List counters by key", Example: "  holdfast counter list --prefix stock/",
			Method: service + "List", Columns: counterColumns,
			Flags: cli.Help{"prefix": "only keys that begin with this text", "page_size": "counters per page (default 100)", "page_token": "continue an earlier list"},
		},
	)

	group.AddCommand(deletePrefix(c))
	return group
}

// deletePrefix returns a command that repeats its call until no counter is left, which a cli.RPCCommand cannot do.
func deletePrefix(c *cli.CLI) *cobra.Command {
	run := func(ctx context.Context, cl *client.Client, args []string) error {
		total := &pb.DeletePrefixResponse{}
		req := &pb.DeletePrefixRequest{Prefix: args[0]}
		for {
			callCtx, cancel := context.WithTimeout(ctx, cli.CallTimeout)
			resp, err := pb.NewCountersClient(cl.Conn()).DeletePrefix(callCtx, req)
			cancel()
			if err != nil {
				return err
			}

			total.Deleted += resp.Deleted
			req.PageToken = resp.NextPageToken
			if req.PageToken == "" {
				return c.Print(total, &cli.Table{Header: []string{"deleted"}, Rows: [][]string{{fmt.Sprint(total.Deleted)}}})
			}
		}
	}

	return &cobra.Command{
		Use: "delete-prefix PREFIX", Short: "Delete all counters whose keys begin with a prefix", Example: "  holdfast counter delete-prefix attempts/",
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions, RunE: c.Connected(run),
	}
}
