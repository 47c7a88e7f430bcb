package links

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newDomain(c *cli.CLI) *cobra.Command {
	const service = "holdfast.links.v1.Domains/"
	name := []string{"name"}
	columns := []string{"name", "default", "verified", "base_url"}

	details := []string{
		"name", "default", "verified", "txt_name", "txt_value", "base_url", "root_url", "not_found_url", "code_length",
		"min_alias_length", "max_alias_length",
	}

	settings := cli.Help{
		"base_url":         "prefix of short URLs (default: https://NAME)",
		"root_url":         "where visitors of / are sent",
		"not_found_url":    "where visitors of unknown codes are sent",
		"not_found_page":   "HTML for unknown codes, at most 32 KiB",
		"code_length":      "length of random codes, 2 to 20 (default 7)",
		"min_alias_length": "length of the shortest alias (default 3)",
		"max_alias_length": "length of the longest alias (default 20)",
	}

	return c.CommandGroup("domain", "Manage the domains of short links",
		cli.RPCCommand{
			Use: "add NAME", Short: "Add a domain that can be used at once", Example: "  holdfast link domain add go.example.com --default",
			Method: service + "AddDomain", Args: name, Columns: columns,
			Flags: cli.MergeFlags(settings, cli.Help{"default": "use this name for all links that were created without a domain"}),
		},
		cli.RPCCommand{
			Use: "claim NAME", Short: "Add a domain, and show the TXT record that verifies it", Example: "  holdfast link domain claim s.example.org",
			Method: service + "ClaimDomain", Args: name, Columns: []string{"name", "txt_name", "txt_value"},
		},
		cli.RPCCommand{
			Use: "verify NAME", Short: "Look for the TXT record of a claimed domain", Example: "  holdfast link domain verify s.example.org",
			Method: service + "VerifyDomain", Args: name, Columns: columns,
		},
		cli.RPCCommand{
			Use: "get NAME", Short: "Show a domain", Example: "  holdfast link domain get go.example.com",
			Method: service + "GetDomain", Args: name, Columns: details, Vertical: true,
		},
		cli.RPCCommand{
			Use: "update NAME", Short: "Change a domain; an empty string or 0 restores a default",
			Example: `  holdfast link domain update go.example.com --not-found-page "$(cat 404.html)"`,
			Method:  service + "UpdateDomain", Args: name, Columns: details, Vertical: true, Flags: settings,
		},
		cli.RPCCommand{
			Use: "list", Short: "List domains", Example: "  holdfast link domain list",
			Method: service + "ListDomains", Columns: columns, Flags: cli.MergeFlags(pageFlags, cli.Help{"text": "only names with this text"}),
		},
		cli.RPCCommand{
			Use: "delete NAME", Short: "Delete a domain that has no links", Example: "  holdfast link domain delete s.example.org",
			Method: service + "DeleteDomain", Args: name,
		},
	)
}
