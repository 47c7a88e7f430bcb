// Package links contains the commands for short links.
package links

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// New returns the command "link".
func New(c *cli.CLI) *cobra.Command {
	columns := []string{"short_code", "long_url", "created_at", "expires_at"}
	const expiry = "when the link expires: a duration such as 24h, or a time such as 2026-01-31T00:00:00Z"
	return c.Parent("link", "Short links: create, get, update, delete",
		cli.Verb{
			Use: "create URL", Short: "Create a short link",
			Example: "  holdfast link create https://example.com/a/long/path --alias home --expires-in 24h\n  holdfast link create https://example.com -o json",
			Method:  "holdfast.links.v1.Links/Create", Args: []string{"long_url"}, Columns: columns,
			Flags: map[string]string{"alias": "short code, 3 to 20 letters, digits, _ or - (default: random)", "expires_at": expiry},
		},
		cli.Verb{
			Use: "get CODE", Short: "Show a short link", Example: "  holdfast link get home",
			Method: "holdfast.links.v1.Links/Resolve", Args: []string{"short_code"}, Columns: columns,
		},
		cli.Verb{
			Use: "update CODE", Short: "Change a short link; fields without a flag stay as they are",
			Example: "  holdfast link update home --long-url https://example.com/new\n  holdfast link update home --permanent",
			Method:  "holdfast.links.v1.Links/Update", Args: []string{"short_code"}, Columns: columns,
			Flags: map[string]string{"long_url": "new URL", "expires_at": expiry, "permanent": "remove the expiry"},
		},
		cli.Verb{
			Use: "delete CODE", Short: "Delete a short link; its code can be used again", Example: "  holdfast link delete home",
			Method: "holdfast.links.v1.Links/Delete", Args: []string{"short_code"},
		},
	)
}
