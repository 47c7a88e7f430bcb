// Package suggest has the commands for autocomplete.
package suggest

import (
	"context"
	"crypto/sha256"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const service = "holdfast.suggest.v1.Suggest/"

// New returns the "suggest" command.
func New(c *cli.CLI) *cobra.Command {
	index := []string{"index"}
	settings := []string{"index", "language", "public", "min_users", "max_stale", "quota_bytes", "revision"}
	cmd := c.CommandGroup("suggest", "Complete what people type",
		cli.RPCCommand{
			Use: "create INDEX", Short: "Create an index, or change the given settings", Method: service + "PutIndex", Args: index, Columns: settings,
			Example: "  holdfast suggest create shop/de-AT --language de-AT --public\n  holdfast suggest create shop --profile name=usual --profile name=calm,trending=0",
			Flags: cli.Help{
				"language": "a tag such as de or de-AT (default en)", "public": "let anyone get suggestions, from pages of any origin",
				"min_users":            "how many users must search for a new phrase before others see it (default 20)",
				"max_stale in seconds": "how long a node serves from a cached copy that it cannot revalidate (default 10s)",
				"profiles as profile":  "name=NAME,share=1,trending=1,personal=1; repeat it for an experiment",
				"search_url":           "the page with your results, with {searchTerms}, for browsers' search fields",
				"quota_bytes":          "storage quota in bytes for phrases and users; 0 for no limit (default 20 GiB)",
				"clear":                "list to empty: profiles", "revision": cli.RevisionHelp,
			},
		},
		cli.RPCCommand{Use: "get INDEX", Short: "Show the settings of an index", Example: "  holdfast suggest get shop -o yaml", Method: service + "GetIndex", Args: index, Columns: settings},
		cli.RPCCommand{
			Use: "list", Short: "List indexes", Example: "  holdfast suggest list", Method: service + "ListIndexes", Columns: settings,
			Flags: cli.Help{"page_size": "indexes per page (default 100)", "page_token": "continue an earlier list"},
		},
		cli.RPCCommand{
			Use: "delete INDEX", Short: "Delete an index with its phrases, rules and users", Example: "  holdfast suggest delete shop",
			Method: service + "DeleteIndex", Args: index, Flags: cli.Help{"revision": cli.RevisionHelp},
		},
		cli.RPCCommand{
			Use: "try INDEX TEXT", Short: "Show the suggestions for a text", Method: service + "Complete", Args: []string{"index", "q"}, Table: suggestionsTable,
			Example: "  holdfast suggest try shop macbok --explain\n  holdfast suggest try shop nite --input voice --alt night",
			Flags: cli.Help{
				"explain": "explain the ranking of each phrase", "user": "rank for this user", "limit": "the number of suggestions (default 10)",
				"input": "text or voice (default text)", "alt": "an alternative transcription of voice input; repeatable",
			},
		},
		cli.RPCCommand{
			Use: "remove INDEX TEXT...", Short: "Delete phrases", Example: "  holdfast suggest remove shop Walkman Discman",
			Method: service + "DeletePhrases", Args: []string{"index", "texts"},
		},
		cli.RPCCommand{
			Use: "stats INDEX", Short: "Show searches, clicks and conversions, and compare the profiles", Method: service + "GetStats", Args: index, Table: statsTable,
			Example: "  holdfast suggest stats shop --days 7\n  holdfast suggest stats shop --text MacBook",
			Flags:   cli.Help{"text": "show the totals of one phrase", "days": "up to 90 (default 30)"},
		},
	)

	cmd.AddCommand(newImport(c), newBan(c), newRule(c), newUser(c))
	cmd.Example = "  holdfast suggest create shop --language en\n  holdfast suggest import shop phrases.tsv\n  holdfast suggest try shop macbok"
	return cmd
}

func suggestionsTable(r proto.Message) *cli.Table {
	resp := r.(*pb.Suggestions)
	t := &cli.Table{Header: []string{"text", "kind", "edits", "category"}}

	explains := len(resp.Suggestions) > 0 && resp.Suggestions[0].Why != ""
	if explains {
		t.Header = append(t.Header, "why")
	}

	for _, s := range resp.Suggestions {
		t.Add([]string{s.Text, s.Kind, fmt.Sprint(s.Edits), s.Category, s.Why}[:len(t.Header)]...)
	}
	return t
}

func statsTable(r proto.Message) *cli.Table {
	const barWidth = 30
	s := r.(*pb.SuggestStats)
	t := &cli.Table{Header: []string{"what", "count", ""}}
	add := func(what string, count float64, note string) { t.Add(what, fmt.Sprintf("%.0f", count), note) }

	if len(s.Profiles) > 0 { // only index-wide statistics have profiles
		add("phrases", s.Phrases, cli.FormatBytes(s.MemoryBytes)+" on each node")
		add("stored bytes", s.UsedBytes, "")
	}

	add("searched", s.Searched, "")
	add("shown", s.Shown, "")
	add("clicked", s.Clicked, fmt.Sprintf("%.1f %% of the shown", 100*s.ClickRate))
	add("converted", s.Converted, fmt.Sprintf("%.1f %% of the clicked", 100*s.ConversionRate))

	for i, clicks := range s.Positions {
		if clicks > 0 {
			add(fmt.Sprint("clicks on place ", i+1), clicks, strings.Repeat("█", int(barWidth*clicks/s.Clicked)))
		}
	}

	for _, p := range s.Profiles {
		add("users of "+p.Name, p.Users, fmt.Sprintf("%.0f have clicked (p = %.2g), %.0f converted (p = %.2g)", p.Clicked, p.PValue, p.Converted, p.ConversionPValue))
	}

	for _, top := range s.Top {
		add(fmt.Sprintf("%q", top.Text), top.Searched, strings.Repeat("█", int(barWidth*top.Searched/s.Top[0].Searched)))
	}
	return t
}

func newBan(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "ban INDEX WORD", Short: "Hide all phrases that contain a word, on all nodes at once", Args: cobra.ExactArgs(2),
		Long:    "It creates a rule, whose name it prints. To ban many words, use one rule: holdfast suggest rule put.",
		Example: "  holdfast suggest ban shop counterfeit",
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			hash := sha256.Sum256([]byte(args[1])) // the audit log shows names, and a word may be personal
			rule := &pb.SuggestRule{Index: args[0], Name: fmt.Sprintf("ban-%x", hash[:6]), Action: pb.Ban, Words: args[1:]}
			ban := suggest.RuleConfig{Action: suggest.Ban, Words: rule.Words}
			if _, err := cl.Suggest().Index(rule.Index).PutRule(ctx, rule.Name, ban); err != nil {
				return err
			}
			return c.Print(rule, rulesTable(rule))
		}),
	}
}

func rulesTable(rules ...*pb.SuggestRule) *cli.Table {
	t := &cli.Table{Header: []string{"name", "action", "what", "from", "until"}}
	for _, r := range rules {
		what := fmt.Sprintf("%.80s", strings.Join(r.Words, ", "))
		switch r.Action {
		case pb.Pin:
			what = fmt.Sprintf("%q for %q", r.Text, r.Prefix)
		case pb.Boost:
			what = fmt.Sprintf("%q ×%v", r.Text, r.Factor)
		}
		t.Add(r.Name, r.Action, what, cli.FormatTime(r.From), cli.FormatTime(r.Until))
	}
	return t
}

func newRule(c *cli.CLI) *cobra.Command {
	return c.CommandGroup("rule", "Ban, pin, boost and demote phrases",
		cli.RPCCommand{
			Use: "put INDEX NAME ACTION", Short: "Create or replace a rule; ACTION is ban, pin or boost", Method: service + "PutRule", Args: []string{"index", "name", "action"},
			Example: "  holdfast suggest rule put shop rude ban --word damn --word heck\n  holdfast suggest rule put shop launch pin --prefix mac --text MacBook --until 7d\n" +
				"  holdfast suggest rule put shop old boost --text Walkman --factor 0.01",
			Table: func(r proto.Message) *cli.Table { return rulesTable(r.(*pb.SuggestRule)) },
			Flags: cli.Help{
				"words as word": "for ban: a word; repeatable", "prefix": "for pin: the query", "text": "for pin and boost: the phrase",
				"factor": "for boost: multiplies the score; below 1 it demotes", "from": "when it begins: a time, or a duration from now", "until": "when it ends",
			},
		},
		cli.RPCCommand{
			Use: "list INDEX", Short: "List rules", Example: "  holdfast suggest rule list shop", Method: service + "ListRules", Args: []string{"index"},
			Table: func(r proto.Message) *cli.Table { return rulesTable(r.(*pb.SuggestRules).Rules...) },
		},
		cli.RPCCommand{Use: "delete INDEX NAME", Short: "Delete a rule", Example: "  holdfast suggest rule delete shop launch", Method: service + "DeleteRule", Args: []string{"index", "name"}},
	)
}

func newUser(c *cli.CLI) *cobra.Command {
	args := []string{"index", "user"}
	return c.CommandGroup("user", "Manage a user's categories, searches and tickets",
		cli.RPCCommand{
			Use: "get INDEX USER", Short: "Show a user's categories and searches", Example: "  holdfast suggest user get shop ann",
			Method: service + "GetUser", Args: args, Columns: []string{"user", "categories", "recent"},
		},
		cli.RPCCommand{
			Use: "put INDEX USER", Short: "Replace the categories that a user prefers", Example: "  holdfast suggest user put shop ann --category books",
			Method: service + "PutUser", Args: args, Columns: []string{"user", "categories"}, Flags: cli.Help{"categories as category": "a category; repeatable"},
		},
		cli.RPCCommand{Use: "delete INDEX USER", Short: "Delete a user's categories and searches", Example: "  holdfast suggest user delete shop ann", Method: service + "DeleteUser", Args: args},
		cli.RPCCommand{
			Use: "ticket INDEX USER", Short: "Let a browser act as one user", Example: "  holdfast suggest user ticket shop ann --ttl 30m",
			Method: service + "CreateTicket", Args: args, Columns: []string{"ticket", "expires_at", "read_only"},
			Flags: cli.Help{"ttl in seconds": "how long it lasts, up to 24h (default 1h)", "read_only": "do not allow reporting events"},
		},
	)
}
