// Package counters implements the "holdfast counter" commands.
package counters

import (
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// New returns the "counter" command and its subcommands.
func New(c *cli.CLI) *cobra.Command {
	const service = "holdfast.counters.v1.Counters/"
	keyArg := []string{"key"}
	changeColumns := []string{"value", "applied", "expires_at"}
	counterColumns := []string{"key", "value", "expires_at"}
	notApplied := func(resp proto.Message) bool { return !resp.(*pb.Change).Applied }

	return c.CommandGroup("counter", "Count things, such as stock or attempts",
		cli.RPCCommand{
			Use: "add KEY", Short: "Add to a counter; the exit code is 1 if the sum is out of bounds",
			Example: "  holdfast counter add visits\n  holdfast counter add stock/lamp --delta -1 --min 0\n  holdfast counter add attempts/alice --ttl 15m --max 5",
			Method:  service + "Add", Args: keyArg, Columns: changeColumns, Rejected: notApplied,
			Flags: cli.Help{
				"delta": "the amount, which may be negative (default 1)", "ttl in seconds": "if this creates the counter: when it expires, such as 15m",
				"min": "add only if the sum is at least this", "max": "add only if the sum is at most this",
			},
		},
		cli.RPCCommand{
			Use: "get KEY", Short: "Show a counter; one that does not exist is 0", Example: "  holdfast counter get stock/lamp",
			Method: service + "Get", Args: keyArg, Columns: counterColumns,
		},
		cli.RPCCommand{
			Use: "set KEY VALUE", Short: "Replace a counter; the exit code is 1 if --if-value does not match",
			Example: "  holdfast counter set stock/lamp 1000\n  holdfast counter set stock/lamp 50 --if-value 0\n  holdfast counter set -- balance -20",
			Method:  service + "Set", Args: []string{"key", "value"}, Columns: changeColumns, Rejected: notApplied,
			Flags: cli.Help{"ttl in seconds": "when the counter expires, such as 24h (default never)", "if_value": "set only if the counter has this value"},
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
}
