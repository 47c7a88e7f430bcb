package kv

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/clitest"
)

var shell = clitest.NewFor(New)

func TestMain(m *testing.M) { os.Exit(shell.Main(m)) }

func TestEntriesAreSetReadListedAndDeleted(t *testing.T) {
	for _, step := range []struct {
		line, want string
		code       int
	}{
		{"set job:lock @ann --if-absent --ttl 1h", "true 20", cli.ExitOK},
		{"set job:lock bob --if-absent", "false 20", cli.ExitRejected},
		{"get job:lock", "@ann", cli.ExitOK},
		{"set job:lock bob --if-value @ann --keep-ttl", "true 20", cli.ExitOK},
		{"set job:lock bob --expires-at 2100-01-31T00:00:00Z", "true 2100-01-31", cli.ExitOK},
		{"expire job:lock --expires-at 2101-01-31T00:00:00Z", "true 2101-01-31", cli.ExitOK},
		{"expire job:lock --persist -o json", `"expires_at": null`, cli.ExitOK},
		{"expire job:none --ttl 1h", "false", cli.ExitRejected},
		{"increment job:runs --delta -5", "-5", cli.ExitOK},
		{"increment job:lock", "integer", cli.ExitRejected},
		{"set @1/job:~FF 1", "true", cli.ExitOK},
		{"list --prefix job:", "job:lock 3 B job:runs 2 B", cli.ExitOK},
		{"list --prefix @1/", "@1/job:~FF 1 B", cli.ExitOK},
		{"delete job:lock --if-value @ann", "false", cli.ExitRejected},
		{"delete job:lock --if-value=", "false", cli.ExitRejected},
		{"delete job:lock --if-value bob", "true", cli.ExitOK},
		{"get job:lock", "holdfast:", cli.ExitRejected},
		{"quota 1GiB", "1 GiB", cli.ExitOK},
		{"usage", "1 GiB", cli.ExitOK},
		{"set job:lock", "either VALUE or --file", cli.ExitUsage},
		{"set job:lock ann --file -", "either VALUE or --file", cli.ExitUsage},
		{"set job:lock ann --ttl 0", "--ttl is 0", cli.ExitUsage},
		{"get caf\xe9", "~FF", cli.ExitUsage},
	} {
		stdout, stderr, code := shell.Run(t, append([]string{"kv"}, strings.Fields(step.line)...)...)
		if got := strings.Join(strings.Fields(stdout+stderr), " "); code != step.code || !strings.Contains(got, step.want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", step.line, got, code, step.want, step.code)
		}
	}
}

func TestPipeGetsExactlyTheStoredBytes(t *testing.T) {
	for _, value := range []string{"", "text\n", "\x00\xff\x1b[2J"} {
		path := filepath.Join(t.TempDir(), "value")
		if err := os.WriteFile(path, []byte(value), 0o600); err != nil {
			t.Fatal(err)
		}

		for _, source := range []string{value, "--file=" + path} {
			shell.Must(t, "kv", "set", "blob", source)
			if got := shell.Must(t, "kv", "get", "blob"); got != value {
				t.Errorf("after set %q: got %q, want %q", source, got, value)
			}
			shell.Must(t, "kv", "delete", "blob", "--if-binary-value", "@"+path)
		}
	}
}

func TestValuesCannotControlTheTerminal(t *testing.T) {
	for value, want := range map[string]string{
		"Grüße\n\tAnn\n": "Grüße\n\tAnn",
		"\x1b[2J":        `"\x1b[2J"`,
		"a\rb":           `"a\rb"`,
		"\u009b2J":       `"\u009b2J"`,
		"\x9b2J":         `"\x9b2J"`,
	} {
		if got := forTerminal(value); got != want {
			t.Errorf("%q is shown as %q, want %q", value, got, want)
		}
	}

	shell.Must(t, "kv", "set", "escape", "\x1b\x7f\u009b")
	for _, format := range []string{"json", "yaml"} {
		if got := shell.Must(t, "kv", "get", "escape", "-o", format); strings.ContainsAny(got, "\x1b\x7f\u009b") {
			t.Errorf("-o %s prints %q, want no control characters", format, got)
		}
	}
}
