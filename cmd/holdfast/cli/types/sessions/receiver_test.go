package sessions

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestReceiverPutListDelete(t *testing.T) {
	const put = "session receiver put chat http://127.0.0.1:1/in --service none"
	_, secret, found := strings.Cut(shell.Must(t, strings.Fields(put)...), "whsec_")
	if !found {
		t.Fatal("receiver put did not print the generated secret")
	}

	file := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte("whsec_"+secret), 0o600); err != nil {
		t.Fatal(err)
	}

	shell.Must(t, append(strings.Fields(put), "--secret-file", file, "--reasons", "idle", "--reasons", "erased")...)
	if out := shell.Must(t, "session", "receiver", "list", "-o", "json"); !strings.Contains(out, "idle") || strings.Contains(out, "whsec_") {
		t.Errorf("got %s, want the reasons and no secret", out)
	}

	shell.CheckFormats(t, "session receiver list")
	shell.CheckExit(t, cli.ExitUsage, map[string]string{put + " --reasons bored": "logged_out", "session receiver set-key --private-key-file " + file: "PEM"})
	shell.Must(t, "session", "receiver", "delete", "chat")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"session receiver delete chat": "no receiver"})
}
