package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestMetricsOnCommandLine(t *testing.T) {
	expect := func(line, want string, wantCode int) {
		t.Helper()
		stdout, stderr, code := shell.Run(t, strings.Fields("metric --database=shop "+line)...)
		if got := strings.Join(strings.Fields(stdout+stderr), " "); code != wantCode || !strings.Contains(got, want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", line, got, code, want, wantCode)
		}
	}
	file := func(name, text string) string {
		path := filepath.Join(t.TempDir(), name)
		noError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	at := time.Now().Unix() - 120
	samples := file("samples.txt", fmt.Sprintf("heat{room=\"a\"} 20 %d500\nheat{room=\"a\"} 1e300 %d000\nnot a sample\nheat{room=\"b\"} -Inf", at, at+60))
	expect("push "+samples, `"line 3"`, cli.ExitRejected)
	expect("push "+file("cold.txt", "cold 1"), "SAMPLES 1", cli.ExitOK)
	expect("list", "cold 1", cli.ExitOK)
	expect("query heat", `heat{room="b"}`, cli.ExitOK)
	expect("query heat --start 5m", "1e+300 ┤", cli.ExitOK)
	expect("query heat --start 5m", `─ heat{room="a"} 20 1e+300 1e+300`, cli.ExitOK)
	expect("query vector(7) --start 1h --step 30m", "7┼───", cli.ExitOK)
	expect("query cold -o json", `"values": [ 1 ]`, cli.ExitOK)
	expect("query heat --step 1m", "needs start", cli.ExitUsage)
	expect(`export heat{room="a"}`, fmt.Sprintf(`heat{room="a"} 20 %d.500 heat{room="a"} 1e+300 %d.000 # EOF`, at, at+60), cli.ExitOK)
	expect("export sum(heat)", "only allowed for vector selectors", cli.ExitUsage)
	expect("describe cold --type gauge", "cold gauge", cli.ExitOK)
	expect("describe cold", "or else --clear", cli.ExitUsage)
	expect("describe cold --clear", "cold", cli.ExitOK)

	expect("class put short --match c* --keep-raw 2 --keep-1m 0", "short c* normal 100000 2 0 90 730 2557", cli.ExitOK)
	expect("class list", "short c*", cli.ExitOK)
	expect("rules apply "+file("alerts.yml", "groups: [{name: g, rules: [{alert: Hot, expr: heat > 40}]}]"), "no receiver", cli.ExitOK)
	expect("rules list", "alerts g Hot", cli.ExitOK)
	expect("rules get alerts", "expr: heat > 40", cli.ExitOK)
	expect("rules delete alerts", "done", cli.ExitOK)
	expect("receiver put pager webhook http://pager.example", "pager shop webhook", cli.ExitOK)
	expect("receiver delete pager", "done", cli.ExitOK)
	expect("delete cold --database=", "--database is empty", cli.ExitUsage)
	expect("delete cold", "done", cli.ExitOK)
	expect("database list", "DATABASE shop", cli.ExitOK)
	expect("database delete shop", "done", cli.ExitOK)
}
