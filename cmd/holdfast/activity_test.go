package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestActivityOnCommandLine(t *testing.T) {
	dir := t.TempDir()
	expect := func(line, want string, wantCode int) {
		t.Helper()
		stdout, stderr, code := shell.Run(t, strings.Fields("activity "+line)...)
		if got := strings.Join(strings.Fields(stdout+stderr), " "); code != wantCode || !strings.Contains(got, want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", line, got, code, want, wantCode)
		}
	}

	source := filepath.Join(dir, "events.jsonl")
	exported := filepath.Join(dir, "events")

	noError(t, os.WriteFile(source, []byte(`{"type":"page","anonymousId":"d","timestamp":"2020-01-01T10:00:00Z","sentAt":"2020-01-01T10:00:00Z","properties":{"path":"/blog/a"}}
{"type":"identify","anonymousId":"d","userId":"ann","timestamp":"2020-01-01T10:01:00Z"}
not an event
{"type":"track","event":"Paid","userId":"ann","timestamp":"2020-01-02T09:00:00Z","properties":{"total":25}}
{"type":"page","userId":"bob","timestamp":"2020-01-01T11:00:00Z","properties":{"path":"/blog/b"}}`), 0o600))

	expect("trend shop", "holdfast activity create", cli.ExitRejected)
	expect("create shop --retention-days 0", "hfw_", cli.ExitOK)

	for range 2 {
		expect("import shop "+source, "line 3 is rejected", cli.ExitRejected)
	}

	expect("rejected shop", "not an object in JSON", cli.ExitOK)
	expect("trend shop", "2020-01-01 3 2 2 "+strings.Repeat("█", 30)+" 2020-01-02 1 1 1 "+strings.Repeat("█", 10), cli.ExitOK)
	expect("trend shop --from 2020-01-02 --sum total -o json", `"sum": 25`, cli.ExitOK)
	expect("trend shop --where properties.total>=1", "use FIELD=VALUE", cli.ExitUsage)
	expect("trend shop --where properties.total!=null --interval all", "SESSIONS 1 1 1", cli.ExitOK)
	expect("trend shop --zone Pacific/Kiritimati --from 2020-01-02", "2020-01-02 4 2 3", cli.ExitOK)
	expect("funnel shop /blog/* Paid;properties.total>20", "Paid;properties.total>20 1 50.0 %", cli.ExitOK)
	expect("paths shop /blog/a", "1 /blog/a", cli.ExitOK)
	expect("schema shop", "Paid total number 1", cli.ExitOK)
	expect("experiment shop x Paid -o json", `"variants": []`, cli.ExitOK)
	expect("person shop ann -o json", `"properties": { "total": 25 }`, cli.ExitOK)
	expect("export shop "+exported, " 4 ", cli.ExitOK)
	expect("forget shop ann --wait", "yet: 0", cli.ExitOK)

	expect("export shop "+exported, "2 1 ", cli.ExitOK)
	if left, err := os.ReadDir(exported); len(left) != 2 {
		t.Errorf("got the files %v and %v, want the identities and one with the events of bob", left, err)
	}

	expect("delete shop", "done", cli.ExitOK)
}
