package main

import (
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/clitest"
)

var shell = clitest.New(newRoot)

func TestMain(m *testing.M) {
	// The file worker starts its image decoder with an empty environment, so that subprocess is recognized by its argument.
	if os.Getenv(runAsHoldfastEnv) != "" || slices.Contains(os.Args, "decode-image") {
		main()
	}
	os.Exit(shell.Main(m))
}

func TestExitCodes(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"limti":                                              "--help",
		"cluster status -o xml":                              "table, json or yaml",
		"start --shards 0":                                   "--shards",
		"dev --grpc 0.0.0.0:1":                               "--insecure",
		"start --gossip 0.0.0.0:1":                           "--advertise",
		"start --join-secret-file /nothing":                  "--join-secret-file",
		"start --peer 0.0.0.0:1":                             "--advertise",
		"start --http :1 --insecure":                         "--advertise",
		"start --advertise 192.0.2.7:7400":                   "without a port",
		"start --peer-advertise 192.0.2.7:7401":              "without a port",
		"start --founder n1":                                 "--founder needs --join",
		"start --founder n1 --join a:7402,b:7402":            "--founder needs --name",
		"start --grpc 127.0.0.1:7400 --http 127.0.0.1:7400":  "--grpc 127.0.0.1:7400 and --http 127.0.0.1:7400",
		"start --peer localhost:7402":                        "--peer localhost:7402 and --gossip 127.0.0.1:7402",
		"dev --grpc 127.0.0.1:1 --http 0.0.0.0:1 --insecure": "--http 0.0.0.0:1 use the same port",
		"start --http 127.0.0.1:70000":                       `--http "127.0.0.1:70000"`,
		"start --grpc 127.0.0.1:http":                        `--grpc "127.0.0.1:http"`,
		"start --join 127.0.0.1":                             `--join "127.0.0.1"`,
		"start --join localhost:7402":                        "this node's own --gossip address",
		"start --host https://db.example.com":                "--host",
		"start --name=":                                      "--name",
		"start --data=":                                      "--data",
		"start --heartbeat 0s":                               "--heartbeat",
		"completion foo":                                     `"foo" for "holdfast completion"`,
		"help foo":                                           "foo",
		"bench limit-check --keys 0":                         "--keys",
		"bench limit-check --clients 0":                      "--clients",
		"bench limit-check --duration 0s":                    "--duration",
		"bench limit-check --warmup -1s":                     "--warmup",
		"bench limit-check --zipf 1":                         "--zipf",
		"bench limit-check --zipf NaN":                       "--zipf",
		"bench limit-check --rate -1":                        "--rate",
		"bench limit-check --rate NaN":                       "--rate",
		"bench nothing":                                      "limit-check",
		"start --session-keys /nowhere":                      "--session-keys",
		"dev --session-keys root_test.go":                    "chmod 600",
		"bench session-create --cached 1s":                   "--cached is for session-validate",
		"bench session-validate --cached -1s":                "--cached must be",
	})

	for _, addr := range []string{"", "nonsense", "127.0.0.1", "127.0.0.1:0", "127.0.0.1:grpc"} {
		if _, errs, code := shell.RunAt(t.Context(), addr, "cluster", "status"); code != cli.ExitUsage || !strings.Contains(errs, "HOST:PORT") {
			t.Errorf("--addr %s: exit code %d\n%s", addr, code, errs)
		}
	}

	_, errs, code := shell.RunAt(t.Context(), "127.0.0.1:1", "cluster", "status")
	if code != cli.ExitUnreachable || !strings.Contains(errs, "holdfast dev") || strings.Contains(errs, "holdfast: holdfast:") {
		t.Errorf("without a node: exit code %d\n%s", code, errs)
	}
}

func TestEmptyFlagValueIsRejectedUnlessAllowed(t *testing.T) {
	wantErrors := make(map[string]string)
	for _, line := range []string{
		"session sweep --type web --ip-range=", "flag kill banner --env=", "policy assign api ann --unlimited --to=", "limit reset ann --policy=",
		"link delete home --domain=", "link create https://example.com --password=", "link export --user=", "notify send welcome --user ann --channel=",
	} {
		wantErrors[line] = "is empty"
	}

	shell.CheckExit(t, cli.ExitUsage, wantErrors)
	for _, line := range []string{
		"policy create cleared --rate 1 --window 1 --resource /a", "policy update cleared --resource= --description=", "policy delete cleared",
		"queue configure cleared --rate-policy=", "queue remove cleared", "queue list --page-token=",
	} {
		shell.Must(t, strings.Fields(line)...)
	}
}

func TestZeroIsRejectedWhereItWouldMeanNoLimit(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"file ticket photos ann --max-bytes 0":  "--max-bytes is 0",
		"file ticket photos ann --expires-in 0": "--expires-in is 0",
	})
}

func TestMistypedCommandsPrintHint(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"queue lis": "did you mean list", "help queue nope": `unknown command "nope"`, "counter set c -5": "write -- before a negative number",
	})
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"flag export --project mistyped": "there is no flag set mistyped/default"})
}

func TestShellCompletionOfOutputFormats(t *testing.T) {
	var out strings.Builder
	run(t.Context(), []string{"__complete", "cluster", "status", "-o", ""}, &out, io.Discard)
	if !strings.HasPrefix(out.String(), "table\njson\nyaml\n") {
		t.Errorf("got the completions %q, want table, json and yaml", out.String())
	}
}

// Users copy the examples, so each must be an existing command with existing flags.
func TestExamplesInHelpAreValid(t *testing.T) {
	root := newRoot(os.Stdout, os.Stderr)
	examples := 0
	var walk func(cmd *cobra.Command)
	walk = func(cmd *cobra.Command) {
		if cmd.Runnable() && !cmd.HasSubCommands() && cmd.Example == "" && !cmd.Hidden && cmd.Name() != "help" && cmd.Parent().Name() != "completion" {
			t.Errorf("%s has no example", cmd.CommandPath())
		}

		if cmd.Parent() == nil || cmd.Parent().Name() != "completion" {
			for line := range strings.Lines(cmd.Example) {
				line, _, _ = strings.Cut(strings.TrimSpace(line), " # ") // explanatory text must be written as a shell comment
				if strings.Contains(strings.TrimSpace(line), "   ") {
					t.Errorf("%q has an explanation without #", line)
				}
				if !strings.HasPrefix(line, "holdfast ") {
					continue
				}

				examples++
				found, rest, err := root.Find(strings.Fields(line)[1:])
				if err != nil || (found != cmd && found.Parent() != cmd) {
					t.Errorf("example %q of %s runs %v, %v", line, cmd.CommandPath(), found.CommandPath(), err)
					continue
				}

				if err := found.ParseFlags(rest); err != nil {
					t.Errorf("%q: %v", line, err)
				}
			}
		}

		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}

	walk(root)
	if examples < 15 {
		t.Errorf("found only %d examples, want at least 15", examples)
	}
}

func TestVersionPrintsAllFormats(t *testing.T) { shell.CheckFormats(t, "version") }
