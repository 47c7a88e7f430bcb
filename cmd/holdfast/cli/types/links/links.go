// Package links contains the commands for short links.
package links

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const domainHelp = "domain of the link (default: the default domain)"

// Flags that several commands share.
var (
	settingFlags = cli.Help{
		"domain":          domainHelp,
		"expires_at":      "when the link expires: a duration such as 24h or 7d, or a time such as 2026-01-31T00:00:00Z",
		"user_id as user": "owner",
		"title":           "title, for searches and the preview",
		"tags as tag":     "tag; repeat the flag for more",
		"redirect_status": "301, 302, 307 or 308; new links have 302",
		"max_clicks":      "the link expires after exactly this many clicks",
		"password":        "password that visitors must enter",
		"active":          "--active=false switches the link off",
		"rules as rule":   "another target by device, country or language, such as device=ios,country=CH,long_url=URL, with long_url last; repeat the flag for more",
		"forward_query":   "add the query of the short URL to the target",
		"utm.source":      "utm_source for the target",
		"utm.medium":      "utm_medium for the target",
		"utm.campaign":    "utm_campaign for the target",
		"utm.term":        "utm_term for the target",
		"utm.content":     "utm_content for the target",
	}
	filterFlags = cli.Help{
		"user_id as user": "only links of this owner",
		"tag":             "only links with this tag; repeat the flag to require more",
		"domain":          "only links of this domain",
		"text":            "only links with this text in their code, targets, title or tags, or with this short URL",
		"created_after":   "only newer links: an age such as 24h or 7d, a date in UTC, or a time such as 2026-01-31T00:00:00Z",
		"created_before":  "only older links: an age, a date or a time",
	}
	pageFlags = cli.Help{"page_size": "rows to show, 1 to 1000 (default 100)", "page_token": "continue an earlier list"}
)

// New returns the command "link".
func New(c *cli.CLI) *cobra.Command {
	const service = "holdfast.links.v1.Links/"
	code := []string{"short_code"}

	details := []string{
		"short_code", "short_url", "long_url", "title", "tags", "user_id", "clicks", "max_clicks", "active", "takedown_reason", "blocked",
		"expired", "expires_at", "has_password", "redirect_status", "forward_query", "utm", "rules", "created_at", "updated_at",
	}

	cmd := c.CommandGroup("link", "Short links, their QR codes, statistics and domains",
		cli.RPCCommand{
			Use: "create URL", Short: "Create a short link",
			Example: `  holdfast link create https://example.com/a/long/path --alias home --expires-in 24h
  holdfast link create https://example.com/sale --max-clicks 100 --tag spring --utm-source poster
  holdfast link create https://example.com/app --rule device=ios,long_url=https://example.com/ios -o json`,
			Method: service + "Create", Args: []string{"long_url"}, Columns: []string{"short_code", "short_url", "long_url", "expires_at"},
			Flags: cli.MergeFlags(settingFlags, cli.Help{
				"alias":       "short code, 3 to 20 letters, digits, _ or - (default: random)",
				"code_length": "length of a random code, 2 to 20 (default: the setting of the domain)",
				"reuse":       "return the owner's existing link if it has the same target and settings",
			}),
		},
		cli.RPCCommand{
			Use: "get CODE", Short: "Show a short link", Example: "  holdfast link get home",
			Method: service + "Resolve", Args: code, Columns: details, Vertical: true, Flags: cli.Help{"domain": domainHelp},
		},
		cli.RPCCommand{
			Use: "update CODE", Short: "Change a short link; tags, rules and UTM parameters are each replaced as a whole",
			Example: `  holdfast link update home --long-url https://example.com/new
  holdfast link update home --alias start --clear password
  holdfast link update start --active=false`,
			Method: service + "Update", Args: code, Columns: details, Vertical: true,
			Flags: cli.MergeFlags(settingFlags, cli.Help{
				"long_url": "new target", "alias": "new short code", "permanent": "remove the expiry",
				"clear": "field to remove: expires_at, max_clicks, password, rules, tags, title, user_id or utm; repeat the flag for more",
			}),
		},
		cli.RPCCommand{
			Use: "list", Short: "List and search short links, newest first",
			Example: "  holdfast link list --tag spring\n  holdfast link list --user ann --text invoice --created-after 24h",
			Method:  service + "Search", Flags: cli.MergeFlags(filterFlags, pageFlags),
			Columns: []string{"short_url", "clicks", "user_id", "created_at", "long_url"},
		},
		cli.RPCCommand{
			Use: "takedown CODE", Short: "Stop a short link in a way that update cannot undo",
			Example: "  holdfast link takedown home --reason phishing\n  holdfast link takedown home --lift",
			Method:  service + "TakeDown", Args: code, Columns: []string{"short_url", "long_url", "takedown_reason"},
			Flags: cli.Help{"domain": domainHelp, "reason": "reason, which visitors do not see", "lift": "end the takedown"},
		},
		cli.RPCCommand{
			Use: "delete CODE", Short: "Delete a short link; its code can be used again", Example: "  holdfast link delete home",
			Method: service + "Delete", Args: code, Flags: cli.Help{"domain": domainHelp},
		},
		cli.RPCCommand{
			Use: "delete-stats CODE", Short: "Delete the statistics of a short link", Example: "  holdfast link delete-stats home",
			Method: "holdfast.links.v1.Statistics/DeleteStats", Args: code, Flags: cli.Help{"domain": "domain of the link"},
		},
	)

	cmd.AddCommand(newQR(c), newStats(c), newTop(c), newImport(c), newExport(c), newErase(c), newDomain(c))
	return cmd
}

func newErase(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "erase USER", Short: "Delete all links of a user and their statistics", Example: "  holdfast link erase ann",
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
			n, err := cl.Links().EraseUser(ctx, args[0])
			if err != nil {
				return err
			}
			return c.PrintValue(map[string]int{"deleted": n}, cli.TextTable(fmt.Sprint("deleted ", n)))
		}),
	}
}
