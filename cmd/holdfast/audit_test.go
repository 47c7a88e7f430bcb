package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestApprovedChangeIsInAuditLog(t *testing.T) {
	want := func(line, part string) string {
		t.Helper()
		out := shell.Must(t, strings.Fields(line)...)
		if !strings.Contains(out, part) {
			t.Errorf("%s: want %q in\n%s", line, part, out)
		}
		return out
	}

	keyFlagFor := func(person string) string {
		file := filepath.Join(t.TempDir(), "key")
		out := want("key create "+person+" --grant admin:limits --owner "+person, "hfk_")
		if err := os.WriteFile(file, []byte(regexp.MustCompile(`hfk_\S+`).FindString(out)), 0o600); err != nil {
			t.Fatal(err)
		}
		return " --api-key-file " + file
	}

	author := keyFlagFor("author")
	approver := keyFlagFor("approver")
	want("policy create --name guarded --rate 10 --window 60", "guarded")
	want("approval protect policy guarded"+author, "guarded")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"policy update guarded --rate 20" + author: "approval approve 1"})
	want("approval list --state pending", "policy guarded")
	want("approval get 1", "/rate_limit: 10 → 20")
	want("approval approve 1"+approver, "applied")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"approval unprotect policy guarded" + author: "request 2"})
	want("approval reject 2"+approver, "rejected")
	want("audit list --who author --since 1h", "APPROVAL_REQUIRED")
	want("audit retention --days 30", "30 days")

	for line := range strings.Lines(want("audit export --target guarded", `"approved_by":"approver"`)) {
		if !json.Valid([]byte(line)) {
			t.Errorf("not a line of JSON: %s", line)
		}
	}

	shell.CheckFormats(t, "audit list", "audit retention", "approval list", "approval protections", "approval get 1")
}
