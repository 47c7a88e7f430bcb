package users_test

import (
	"encoding/json"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/clitest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/operations/users"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/sessions"
)

// reply is the standard input of the next command.
var reply string

var shell = clitest.New(func(stdout, stderr io.Writer) *cobra.Command {
	root := cli.Root(&cobra.Command{Use: "holdfast"}, stdout, stderr, users.New, sessions.New)
	root.SetIn(strings.NewReader(reply))
	return root
})

func TestMain(m *testing.M) { os.Exit(shell.Main(m)) }

func exported(t *testing.T, id string) int {
	var records []map[string]any
	if err := json.Unmarshal([]byte(shell.Must(t, "user", "export", id, "-o", "json")), &records); err != nil {
		t.Fatal(err)
	}
	return len(records)
}

func TestEraseNeedsTypesAndConfirmation(t *testing.T) {
	shell.Must(t, "session", "create", "ann")
	shell.Must(t, "session", "create", "ann")
	shell.CheckFormats(t, "user show ann", "user erase bob --types all --yes")
	shell.CheckExit(t, cli.ExitUsage, map[string]string{"user erase ann --yes": "types", "user erase ann --types flags --yes": "flags"})

	for _, reply = range []string{"", "n\n"} {
		shell.CheckExit(t, cli.ExitRejected, map[string]string{"user erase ann --types all": "session: 2"})
	}
	if lines := strings.Count(shell.Must(t, "user", "export", "ann"), "\n"); lines != 2 || exported(t, "ann") != 2 {
		t.Fatalf("the export has %d lines and %d records, want both sessions", lines, exported(t, "ann"))
	}

	reply = "y\n"
	shell.Must(t, "user", "erase", "ann", "--types", "all")
	if n := exported(t, "ann"); n != 0 {
		t.Errorf("ann has %d records after the erasure, want 0", n)
	}
}
