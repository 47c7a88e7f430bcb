package backup

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
)

func TestCreateListPruneAndVerify(t *testing.T) {
	dir := t.TempDir()
	shell.CheckFormats(t, "backup create "+dir, "backup list "+dir, "backup verify "+dir, "backup prune --keep 2 "+dir)

	var list struct{ Backups []summary }
	if err := json.Unmarshal([]byte(shell.Must(t, "backup", "list", dir, "-o", "json")), &list); err != nil || len(list.Backups) != 2 || list.Backups[0].Rows == 0 {
		t.Fatalf("list after prune: %+v, %v; want two backups with rows", list, err)
	}

	if err := os.RemoveAll(filepath.Join(dir, "chunks")); err != nil {
		t.Fatal(err)
	}

	shell.CheckExit(t, cli.ExitRejected, map[string]string{
		"backup verify " + dir:           "is missing",
		"backup verify --id ../x " + dir: "no backup found",
		"backup verify " + t.TempDir():   "no backup found",
	})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"backup prune " + dir:           "which backups to keep",
		"backup create --rate 1 " + dir: "at least 64KiB",
	})
}

func TestEncryptedBackupNeedsItsKeys(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(t.TempDir(), "keys.json")
	ring, err := keyring.New()
	if err == nil {
		err = ring.Create(file)
	}
	if err != nil {
		t.Fatal(err)
	}

	shell.Must(t, "backup", "create", dir, "--keys", file)
	shell.Must(t, "backup", "verify", dir, "--keys-command", "cat "+file)
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"backup verify " + dir: "it is encrypted", "backup create " + dir: "has encrypted backups"})
}

func TestBackupIsAudited(t *testing.T) {
	shell.Must(t, "backup", "create", t.TempDir())
	for r, err := range shell.Client().Audit().List(t.Context(), nil) {
		if err != nil {
			t.Fatal(err)
		}
		if r.Operation == "Backup" {
			return
		}
	}

	t.Error("the audit log has no record of the backup")
}

func TestScheduleFlagsOfEncryptedNode(t *testing.T) {
	for line, want := range map[string]string{
		"":                                 "",
		"--backup-dir d --backup-plain":    "",
		"--backup-dir d":                   "--backup-keys",
		"--backup-every 2h":                "need --backup-dir",
		"--backup-dir d --backup-every 1s": "at least 1m",
		"--backup-dir d --backup-keys missing.json":      "missing.json",
		"--backup-dir d --backup-plain --backup-keep -1": "which backups to keep",
	} {
		var s ScheduleFlags
		f := pflag.NewFlagSet("", pflag.ContinueOnError)
		s.Add(f)
		if err := f.Parse(strings.Fields(line)); err != nil {
			t.Fatal(err)
		}

		if _, err := s.Schedule(t.Context(), true); (err == nil) != (want == "") || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("%q: got %v, want %q", line, err, want)
		}
	}
}
