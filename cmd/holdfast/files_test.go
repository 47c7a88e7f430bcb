package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestFilesOnCommandLine(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CACHE_HOME", dir)

	expect := func(line, want string, wantCode int) {
		t.Helper()
		stdout, stderr, code := shell.Run(t, strings.Fields("file "+line)...)
		if got := strings.Join(strings.Fields(stdout+stderr), " "); code != wantCode || !strings.Contains(got, want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", line, got, code, want, wantCode)
		}
	}

	source := filepath.Join(dir, "note.txt")
	copied := filepath.Join(dir, "copy.txt")
	noError(t, os.WriteFile(source, []byte("Hello"), 0o600))
	expect("put notes "+source, "holdfast file space put", cli.ExitRejected)
	expect("space put photos --type image/* --image name=a.png,width=10", "images has no effect", cli.ExitOK)
	expect("put photos "+source, "does not allow the type text/plain", cli.ExitUsage)
	expect("space put notes --quota-bytes 8", "notes", cli.ExitOK)
	expect("put notes "+dir, "not a regular file", cli.ExitUsage)
	var file struct {
		ID string `json:"file_id"`
	}
	noError(t, json.Unmarshal([]byte(shell.Must(t, "file", "put", "notes", source, "--owner", "ann", "-o", "json")), &file))
	expect("put notes "+source+" --owner ann", "exceed its quota with 5 more bytes", cli.ExitRejected)
	expect("get "+file.ID, "Hello", cli.ExitOK)
	expect("get "+file.ID+" "+copied, "", cli.ExitOK)

	expect("get "+file.ID+" "+copied+" --derived none", "no derived file", cli.ExitRejected)
	if got, err := os.ReadFile(copied); string(got) != "Hello" {
		t.Errorf("got the copy %q and %v, want Hello", got, err)
	}

	expect("update "+file.ID+" --tag paid --retain-until 1h", "tags paid", cli.ExitOK)
	expect("list notes --tag paid", "note.txt", cli.ExitOK)
	expect("share "+file.ID+" --expires-in 1h --max-downloads 3", "/api/v1/shares/", cli.ExitOK)
	expect("ticket notes ann --expires-in 10m", "hft_", cli.ExitOK)
	expect("space usage notes", "text/plain 1 5 B", cli.ExitOK)
	expect("delete "+file.ID, "retain_until", cli.ExitRejected)
	expect("update "+file.ID+" --clear retain_until", "ready", cli.ExitOK)
	expect("delete "+file.ID, "done", cli.ExitOK)
	expect("info "+file.ID, "no such file", cli.ExitRejected)
	expect("space delete notes", "done", cli.ExitOK)
}
