package notifications

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newItem(c *cli.CLI) *cobra.Command {
	edit := func(verb, method, short string) cli.RPCCommand {
		return cli.RPCCommand{
			Use: verb + " USER ID...", Short: short, Example: "  holdfast notify item " + verb + " ann 1798934400000000",
			Method: service + method, Args: []string{"user_id", "ids"}, Columns: []string{"unread"},
		}
	}

	return c.CommandGroup("item", "Manage the items in a user's inbox",
		edit("read", "MarkRead", "Mark items as read"),
		edit("archive", "ArchiveItems", "Move items to the archive"),
		edit("unarchive", "UnarchiveItems", "Move items from the archive back to the inbox"),
		edit("delete", "DeleteItems", "Delete items permanently"),
	)
}
