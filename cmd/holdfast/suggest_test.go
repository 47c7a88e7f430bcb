package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestAutocompleteOnCommandLine(t *testing.T) {
	expect := func(line, want string, wantCode int) {
		t.Helper()
		stdout, stderr, code := shell.Run(t, strings.Fields("suggest "+line)...)
		if got := strings.Join(strings.Fields(stdout+stderr), " "); code != wantCode || !strings.Contains(got, want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", line, got, code, want, wantCode)
		}
	}

	path := filepath.Join(t.TempDir(), "phrases.tsv")
	noError(t, os.WriteFile(path, []byte("\ufeffMacBook\t900\tlaptops\tApple laptop\r\n\nMacaroni\nMace\tmany\n\xff\nMachete\t3"), 0o600))
	expect("import shop/en "+path, "there is no index", cli.ExitRejected)
	expect("create shop/en --language en-gb --public --max-stale 1m --profile name=usual --profile name=calm,trending=0", "shop/en en-GB true 20 60", cli.ExitOK)
	expect("list", "shop/en", cli.ExitOK)
	expect("import shop/en --dry-run "+path, "VALID REJECTED 3 2", cli.ExitRejected)
	expect("import shop/en "+path, `line 4: the weight "many" is no number`, cli.ExitRejected)
	expect("try shop/en mac", "MacBook popular 0 laptops Machete popular 0 Macaroni", cli.ExitOK)
	expect("try shop/en laptp --explain", "900 searches, by their age; typos ÷64; later word ÷8", cli.ExitOK)
	expect("ban shop/en machete", "ban machete", cli.ExitOK)
	expect("remove shop/en macbook", "done", cli.ExitOK)
	expect("rule put shop/en sale pin --prefix mac --text Macadamia --until 7d", `sale pin "Macadamia" for "mac"`, cli.ExitOK)
	expect("try shop/en mac", "CATEGORY Macadamia pinned 0 Macaroni", cli.ExitOK)
	expect("rule list shop/en", "sale pin", cli.ExitOK)
	expect("rule delete shop/en sale", "done", cli.ExitOK)
	expect("user put shop/en ann --category books", `ann ["books"]`, cli.ExitOK)
	expect("user get shop/en ann", `ann ["books"]`, cli.ExitOK)
	expect("user ticket shop/en ann --ttl 5m", "hft_", cli.ExitOK)
	expect("user delete shop/en ann", "done", cli.ExitOK)
	expect("stats shop/en", "phrases 2", cli.ExitOK)
	expect("delete shop/en", "done", cli.ExitOK)
}
