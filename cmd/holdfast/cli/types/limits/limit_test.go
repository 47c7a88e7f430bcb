package limits

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestCheckDeniesUntilReset(t *testing.T) {
	shell.Must(t, "policy", "create", "--name", "minute", "--algorithm", "fixed_window", "--rate", "2", "--calendar", "year")
	shell.Must(t, "policy", "assign", "minute", "ann")

	for left := 1; left >= 0; left-- {
		if out := shell.Must(t, "limit", "check", "ann"); !strings.Contains(strings.ToLower(out), "allowed") {
			t.Errorf("check with %d tokens left = %s, want allowed", left, out)
		}
	}

	out, errs, code := shell.Run(t, "limit", "check", "ann")
	if code != cli.ExitRejected || !strings.Contains(strings.ToLower(out), "denied") || errs != "" {
		t.Errorf("beyond the limit: exit code %d, %q, %q", code, out, errs)
	}

	if out := shell.Must(t, "limit", "status", "ann"); !strings.Contains(out, "minute") {
		t.Errorf("limit status = %s, want the policy listed", out)
	}

	shell.Must(t, "limit", "reset", "ann")
	shell.Must(t, "limit", "check", "ann")
}

func TestRecordChargesBeyondLimit(t *testing.T) {
	shell.Must(t, "policy", "create", "--name", "cost", "--algorithm", "fixed_window", "--rate", "10", "--calendar", "year")
	shell.Must(t, "policy", "assign", "cost", "rec")
	if out := shell.Must(t, "limit", "record", "rec", "--tokens", "25"); !strings.Contains(out, "25") {
		t.Errorf("got %s, want 25 used", out)
	}

	if out, _, code := shell.Run(t, "limit", "check", "rec"); code != cli.ExitRejected {
		t.Errorf("check beyond the limit: exit code %d, %s", code, out)
	}

	shell.Must(t, "limit", "record", "rec", "--tokens", "-20")
	shell.Must(t, "limit", "check", "rec")
}

func TestCheckDeniesBlockedClient(t *testing.T) {
	shell.Must(t, "policy", "create", "--name", "gate", "--rate", "5", "--window", "60")
	shell.Must(t, "policy", "assign", "gate", "mallory", "--block")
	shell.Must(t, "policy", "assign", "gate", "robot", "--unlimited")
	shell.Must(t, "policy", "assign", "gate", "zoe", "--burst", "7")

	list := strings.Join(strings.Fields(shell.Must(t, "policy", "clients", "gate")), " ")
	for _, want := range []string{"mallory blocked", "robot unlimited", "zoe 7"} {
		if !strings.Contains(list, want) {
			t.Errorf("clients: %s; want %q", list, want)
		}
	}

	for _, verb := range []string{"check", "status"} {
		out, _, code := shell.Run(t, "limit", verb, "mallory")
		if !strings.Contains(out, "blocked") || (verb == "check" && (code != cli.ExitRejected || !strings.Contains(out, "never"))) {
			t.Errorf("limit %s: exit code %d\n%s", verb, code, out)
		}
	}

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"policy assign gate ann --block --unlimited": "only one of", "policy assign gate ann --block --rate 5": "only one of",
	})
	if out := shell.Must(t, "limit", "check", "robot", "--weight", "100"); !strings.Contains(out, "unlimited") {
		t.Errorf("check of an unlimited client = %s, want unlimited", out)
	}
}

func TestLimitExitCodes(t *testing.T) {
	shell.CheckExit(t, cli.ExitRejected, map[string]string{
		"limit check ann --policy nope":       "nope",
		"policy get nope":                     "nope",
		"limit replay limit_test.go --rate 1": "Combined Log Format",
	})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"limit check":                                              "name a client",
		"limit record ann":                                         "--tokens",
		"limit replay":                                             "Usage:",
		"limit chek ann":                                           "chek",
		"limit check ann --weight many":                            "--weight",
		"limit check ann --wait":                                   "See: holdfast limit check --help",
		"limit replay /nothing --rate 1":                           "/nothing",
		"limit replay /dev/null":                                   "--rate",
		"limit replay /dev/null --rate 5 --policy api":             "--live",
		"limit replay /dev/null --rate 5 --policy api --live":      "not both",
		"limit replay /dev/null --rate 1 --key shoe":               "--key",
		"limit replay /dev/null --rate 1 --algorithm magic":        "token_bucket",
		"limit status ann --policy a,b":                            "name one policy",
		"limit reset ann --policy a,b":                             "name one policy",
		"limit replay /dev/null --rate 1 --window 0":               "time_window",
		"limit replay /dev/null --rate 1 --window NaN":             "use a duration",
		"limit replay /dev/null --rate 1 --top -1":                 "--top",
		"limit replay /dev/null --rate 1 --callers 0":              "--callers",
		"limit replay . --rate 1":                                  "is a directory",
		"policy import .":                                          "directory",
		"policy create --name b --rate 0 --window 1":               "rate_limit",
		"policy create --name b --rate 1 --window -1":              "time_window",
		"policy create --name b --rate 1 --window 1 --rollout 101": "rollout_percent",
		"policy update b --expected-revision 0":                    "--expected-revision",
		"policy clients b --size 0":                                "--page-size",
		"policy clients b --size 1001":                             "--page-size",
		"policy create --name a --algorithm fixed_window --rate 1 --window 1 --burst 2": "burst_capacity",
		"limit replay /dev/null --algorithm sliding_log --rate 1 --burst 2":             "--burst",
		"policy create --name a": "See: holdfast policy create --help",
	})
}

func TestLimitCommandsPrintAllFormats(t *testing.T) {
	shell.Must(t, "policy", "create", "--name", "machines", "--rate", "5", "--window", "60")
	shell.Must(t, "policy", "assign", "machines", "bob", "eve")
	shell.CheckFormats(t, "policy list", "policy get machines", "policy clients machines", "policy history machines", "limit check bob", "limit check bob --peek",
		"limit status bob")
}

func TestPolicyImport(t *testing.T) {
	path := filepath.Join(t.TempDir(), "edge.yaml")
	const good = "domain: edge\ndescriptors: [{key: path, rate_limit: {unit: minute, requests_per_unit: 5}}]\n"
	for _, tt := range []struct {
		text, flag string
		code       int
		wantOutput string
	}{
		{good, "--dry-run", cli.ExitOK, "false"},
		{good, "--dry-run=false", cli.ExitOK, "true"},
		{strings.Replace(good, "minute", "fortnight", 1), "--dry-run", cli.ExitUsage, `holdfast: yaml: edge.path: unit "fortnight"`},
	} {
		if err := os.WriteFile(path, []byte(tt.text), 0o600); err != nil {
			t.Fatal(err)
		}
		out, errs, code := shell.Run(t, "policy", "import", path, tt.flag)
		if code != tt.code || !strings.Contains(out+errs, tt.wantOutput) {
			t.Errorf("%s: exit code %d, want %d and %q\n%s%s", tt.flag, code, tt.code, tt.wantOutput, out, errs)
		}
	}

	if out := shell.Must(t, "policy", "domains"); !strings.Contains(out, "edge") {
		t.Errorf("policy domains = %s, want edge listed", out)
	}

	shell.Must(t, "policy", "delete-domain", "edge")
	if out := shell.Must(t, "policy", "domains"); strings.Contains(out, "edge") {
		t.Errorf("policy domains after the delete = %s, want edge absent", out)
	}

	if out := shell.Must(t, "policy", "history", "@domains"); strings.Index(out, "delete") > strings.Index(out, "import") || !strings.Contains(out, "edge") {
		t.Errorf("history of domains, want the delete of edge listed before its import:\n%s", out)
	}
	if _, errs, code := shell.Run(t, "policy", "delete-domain", "edge"); code != cli.ExitRejected || !strings.Contains(errs, "no domain") {
		t.Errorf("deleted twice: exit code %d, %s", code, errs)
	}
}
