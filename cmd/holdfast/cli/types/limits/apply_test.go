package limits

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const policiesFile = `
policies:
  - name: apply-second
    rate_limit: 10
    time_window: 1
    clients:
      - client_id: "*"
      - {client_id: alice, override_rate_limit: 500, effective_to: 2099-01-31T00:00:00Z}
      - {client_id: mallory, blocked: true}
  - name: apply-day
    algorithm: fixed_window
    rate_limit: 1000
    calendar: day
    time_zone: Europe/Zurich
    active: false
`

func TestPolicyApply(t *testing.T) {
	path := filepath.Join(t.TempDir(), "policies.yaml")
	if err := os.WriteFile(path, []byte(policiesFile), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, tt := range []struct{ flag, want string }{
		{"--dry-run", "create"}, {"--dry-run=false", "create"}, {"--dry-run=false", "no changes"},
	} {
		if out := shell.Must(t, "policy", "apply", "-f", path, tt.flag); !strings.Contains(out, tt.want) {
			t.Errorf("%s: %s; want %q", tt.flag, out, tt.want)
		}
	}

	// Applying an export must change nothing.
	exported := shell.Must(t, "policy", "export")
	if want := `
  - name: apply-second
    algorithm: token_bucket
    rate_limit: 10
    time_window: 1
    scope: client
    clients:
      - client_id: '*'
      - client_id: alice
        override_rate_limit: 500
        effective_to: "2099-01-31T00:00:00Z"
      - client_id: mallory
        blocked: true
  - name: apply-day
    algorithm: fixed_window
    rate_limit: 1000
    active: false
    scope: client
    calendar: day
    time_zone: Europe/Zurich
`; !strings.Contains(exported, want) {
		t.Errorf("exported:\n%s\nwant a part like\n%s", exported, want)
	}

	if err := os.WriteFile(path, []byte(exported), 0o600); err != nil {
		t.Fatal(err)
	}
	if out := shell.Must(t, "policy", "apply", "-f", path, "--prune"); !strings.Contains(out, "no changes") {
		t.Errorf("applying the export: got %s, want no changes", out)
	}
}

// If apply truncated the file, --prune would delete the policies in the unread part.
func TestPolicyApplyReadsLargeFileCompletely(t *testing.T) {
	path := filepath.Join(t.TempDir(), "policies.yaml")
	text := "policies:\n" + strings.Repeat("# "+strings.Repeat("x", 1<<20)+"\n", 6) + "  - {name: at-the-end, rate_limit: 1, time_window: 1}\n"
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}

	if out := shell.Must(t, "policy", "apply", "-f", path, "--dry-run"); !strings.Contains(out, "at-the-end") {
		t.Errorf("got %s, want the policy at the end of the file", out)
	}
}

func TestPolicyApplyRejectsInvalidFiles(t *testing.T) {
	path := filepath.Join(t.TempDir(), "policies.yaml")
	for text, want := range map[string]string{
		"policies: [{name: a, rate: 5}]":          `policy a: unknown field "rate"`,
		"policies: [{name: a, rate_limit: many}]": "policy a: invalid value for uint32",
		"policy: []":                           "field policy not found",
		"- a":                                  "not a list of policies",
		"policies: [{name: a, rate_limit: 5}]": `policy "a", number 1 in the list: time_window`,
		"policies: [{name: a, rate_limit: 5, clients: [{id: b}]}]": `policy a: unknown field "id"`,
		"policies: []": "has no policies",
		"policies: [{name: a}]\n---\npolicies: [{name: b}]": "several YAML documents",
	} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if out, errs, code := shell.Run(t, "policy", "apply", "-f", path, "--prune", "--dry-run"); code != cli.ExitUsage || !strings.Contains(errs, want) {
			t.Errorf("%s: exit code %d, want %q\n%s%s", text, code, want, out, errs)
		}
	}
}

func TestPolicyExportRoundTripsAsYAMLAndJSON(t *testing.T) {
	shell.Must(t, "policy", "create", "exported", "--rate", "7", "--window", "1m")
	t.Cleanup(func() { shell.RunAt(context.Background(), shell.Addrs()[0], "policy", "delete", "exported") })

	for name, beginning := range map[string]string{"policies.yaml": "policies:", "policies.json": "{"} {
		path := filepath.Join(t.TempDir(), name)
		shell.Must(t, "policy", "export", path)
		if text, err := os.ReadFile(path); err != nil || !strings.HasPrefix(string(text), beginning) {
			t.Errorf("%s: got %q and the error %v, want a text that begins with %q", name, text, err, beginning)
		}

		if out := shell.Must(t, "policy", "apply", "-f", path); out != "no changes\n" {
			t.Errorf("%s: got %q, want no changes", name, out)
		}
	}
}
