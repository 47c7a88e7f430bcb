package cluster

import (
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestCommandsThatSplitShards(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	for _, step := range []struct {
		line       string
		code       int
		wantOutput string
	}{
		{"cluster split 1 --dry-run", cli.ExitOK, "would keep slots 0-8191"},
		{"cluster split 1", cli.ExitOK, "the new shard 5 has slots 8192-16383"},
		{"cluster split 5 -o json", cli.ExitOK, "12288"},
		{"cluster shards", cli.ExitOK, "from 5"},
		{"cluster events", cli.ExitOK, "shard 6 serves slots 12288 to 16383"},
		{"cluster split 0", cli.ExitUsage, "the catalog"},
		{"cluster split one", cli.ExitUsage, "not a number"},
		{"cluster split 7", cli.ExitRejected, "no shard 7"},
		{"cluster auto-split", cli.ExitOK, "at 4GiB\nsplits by load: when busy for 10m"},
		{"cluster auto-split off", cli.ExitOK, "size: off"},
		{"cluster auto-split --size 1GiB", cli.ExitOK, "at 1GiB\nsplits by load: off"},
		{"cluster auto-split --busy 2m", cli.ExitOK, "at 1GiB\nsplits by load: when busy for 2m"},
		{"cluster auto-split --size 4", cli.ExitUsage, "64 MiB"},
		{"cluster auto-split off --busy 2m", cli.ExitUsage, "cannot be combined"},
		{"cluster auto-split on", cli.ExitUsage, "--size"},
	} {
		if out, errs, code := runOn(t.Context(), c, step.line); code != step.code || !strings.Contains(out+errs, step.wantOutput) {
			t.Fatalf("holdfast %s: exit code %d, want %d and %q\n%s%s", step.line, code, step.code, step.wantOutput, out, errs)
		}
	}
}
