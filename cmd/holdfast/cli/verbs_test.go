package cli_test

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/clitest"
)

// newRules returns a group of RPCCommands for the tests in this file. They call the real Policies service.
func newRules(c *cli.CLI) *cobra.Command {
	columns := []string{"name", "rate_limit", "time_window", "active", "created_at"}
	return c.CommandGroup("rules", "Rate-limit policies, from a table",
		cli.RPCCommand{
			Use: "create NAME", Short: "Create a policy", Example: "  holdfast rules create api --rate-limit 5 --time-window 60\n  holdfast rules create api",
			Method: "holdfast.v1.Policies/CreatePolicy", Args: []string{"name"}, Columns: columns,
			Flags: map[string]string{"rate_limit": "tokens per window", "time_window": "length of the window in seconds", "active": "apply the policy", "algorithm": "how to count"},
		},
		cli.RPCCommand{
			Use: "get POLICY", Short: "Show a policy", Example: "  holdfast rules get api",
			Method: "holdfast.v1.Policies/GetPolicy", Args: []string{"policy_id"}, Columns: columns,
		},
		cli.RPCCommand{
			Use: "list", Short: "List all policies", Example: "  holdfast rules list",
			Method: "holdfast.v1.Policies/ListPolicies", Columns: columns, Flags: map[string]string{"page_size": "policies to list", "page_token": "where to go on"},
		},
		cli.RPCCommand{
			Use: "assign POLICY CLIENT...", Short: "Assign clients to a policy", Example: "  holdfast rules assign api alice bob",
			Method: "holdfast.v1.Policies/AssignClients", Args: []string{"policy_id", "client_ids"}, Columns: []string{"assigned"},
		},
		cli.RPCCommand{
			Use: "delete POLICY", Short: "Delete a policy", Example: "  holdfast rules delete api",
			Method: "holdfast.v1.Policies/DeletePolicy", Args: []string{"policy_id"},
		},
	)
}

var shell = clitest.NewFor(newRules)

func TestMain(m *testing.M) { os.Exit(shell.Main(m)) }

func TestRPCCommandsCallTheirMethods(t *testing.T) {
	out := shell.Must(t, "rules", "create", "api", "--rate-limit", "5", "--time-window", "0.5", "--active", "--algorithm", "fixed_window", "-o", "json")
	var p struct {
		Name, Algorithm string
		Rate            int     `json:"rate_limit"`
		Window          float64 `json:"time_window"`
		Active          bool
	}
	if err := json.Unmarshal([]byte(out), &p); err != nil || p.Name != "api" || p.Algorithm != "fixed_window" || p.Rate != 5 || p.Window != 0.5 || !p.Active {
		t.Errorf("%v, created\n%s", err, out)
	}

	shell.Must(t, "rules", "create", "off", "--rate-limit", "1", "--time-window", "1", "--active=false")
	list := strings.Join(strings.Fields(shell.Must(t, "rules", "list")), " ")
	if !strings.HasPrefix(list, "NAME RATE LIMIT TIME WINDOW ACTIVE CREATED AT api 5 0.5 true 20") || !strings.Contains(list, " off 1 1 false 20") {
		t.Errorf("list: %s", list)
	}

	first := shell.Must(t, "rules", "list", "--page-size", "1")
	_, next, more := strings.Cut(first, "more: --page-token ")
	if rest := shell.Must(t, "rules", "list", "--page-token", strings.TrimSpace(next)); !more || strings.Contains(rest, "more:") || strings.Count(rest, "\n") != 2 {
		t.Errorf("list in two pages:\n%s%s", first, rest)
	}

	if out := shell.Must(t, "rules", "assign", "api", "ann", "bob"); out != "ASSIGNED\n2\n" {
		t.Errorf("assign: %q", out)
	}

	shell.CheckFormats(t, "rules get api", "rules list")
	if out := shell.Must(t, "rules", "delete", "api"); out != "done\n" {
		t.Errorf("delete: %q", out)
	}
}

func TestRPCCommandsUseStandardExitCodes(t *testing.T) {
	shell.CheckExit(t, cli.ExitRejected, map[string]string{
		"rules get nope": `no policy "nope"`,
	})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"rules create":                     "Usage: holdfast rules create NAME",
		"rules create a b":                 "accepts 1 arg(s), received 2",
		"rules assign a":                   "requires at least 2 arg(s)",
		"rules list all":                   "Usage: holdfast rules list",
		"rules create a --rate-limit many": `invalid argument "many" for "--rate-limit" flag: not of type uint32`,
		"rules create a --speed 1":         "unknown flag: --speed",
		"rules create a --active=maybe":    "--active",
		"rules create a --rate-limit 0":    "rate_limit",
		"rules greate":                     "greate",
	})

	if _, errs, code := shell.RunAt(t.Context(), "127.0.0.1:1", "rules", "list"); code != cli.ExitUnreachable {
		t.Errorf("without a node: exit code %d\n%s", code, errs)
	}
}

func TestRPCCommandHelp(t *testing.T) {
	help := shell.Must(t, "rules", "create", "--help")
	for _, want := range []string{"Create a policy\n", "holdfast rules create NAME [flags]", "holdfast rules create api --rate-limit 5", "--rate-limit uint32 ", "--active ", "tokens per window"} {
		if !strings.Contains(help, want) {
			t.Errorf("the help has no %q:\n%s", want, help)
		}
	}

	if help := shell.Must(t, "rules", "--help"); !strings.Contains(help, "  holdfast rules create api --rate-limit 5 --time-window 60\n  holdfast rules get api\n") {
		t.Errorf("the help of the group has no examples:\n%s", help)
	}
}

func TestRPCCommandWithUnknownNamePanics(t *testing.T) {
	for name, v := range map[string]cli.RPCCommand{
		"method":   {Method: "holdfast.v1.Policies/Nope"},
		"argument": {Method: "holdfast.v1.Policies/GetPolicy", Args: []string{"nope"}},
		"flag":     {Method: "holdfast.v1.Policies/GetPolicy", Flags: map[string]string{"nope": ""}},
		"column":   {Method: "holdfast.v1.Policies/GetPolicy", Columns: []string{"name", "nope"}},
	} {
		t.Run(name, func(t *testing.T) {
			defer func() {
				if text, _ := recover().(string); !strings.Contains(strings.ToLower(text), "nope") {
					t.Errorf("got panic %q, want one that mentions the unknown %s", text, name)
				}
			}()
			new(cli.CLI).CommandGroup("x", "", v)
		})
	}
}
