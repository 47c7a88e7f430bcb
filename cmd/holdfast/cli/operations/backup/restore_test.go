package backup

import (
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestOldTokensAreValidAfterARestore(t *testing.T) {
	issued, err := shell.ClientFor(t).Sessions().Create(t.Context(), sessions.Login{UserID: "ann"})
	if err != nil {
		t.Fatal(err)
	}
	dir, target := t.TempDir(), *shell
	target.Cluster = holdfasttest.Start(t, 1)
	shell.Must(t, "backup", "create", dir)
	if out := target.Must(t, "backup", "restore", dir); !strings.Contains(out, "sessions") {
		t.Errorf("restore printed %q, want a row for sessions", out)
	}
	if v, err := target.ClientFor(t).Sessions().Validate(t.Context(), issued.Token); err != nil || !v.Valid {
		t.Errorf("got %+v and error %v, want a valid session", v, err)
	}
	target.CheckFormats(t, "backup restore --type keys "+dir, "backup status", "backup resume")
	target.CheckExit(t, cli.ExitRefused, map[string]string{"backup restore " + dir: "already has data of", "backup abort": "nothing to undo"})
	target.CheckExit(t, cli.ExitUsage, map[string]string{"backup restore --type cats " + dir: "no data type"})
}
