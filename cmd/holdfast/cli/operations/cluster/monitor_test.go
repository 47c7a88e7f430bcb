package cluster

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestCommandsThatInspectNodes(t *testing.T) {
	c := holdfasttest.Start(t, 1)
	file := filepath.Join(t.TempDir(), "heap.pprof")
	for _, step := range []struct {
		line       string
		code       int
		wantOutput string
	}{
		{"cluster profile n1 heap " + file, cli.ExitOK, "wrote"},
		{"cluster profile n9 heap " + file, cli.ExitRejected, "no node"},
		{"cluster profile n1 disk " + file, cli.ExitUsage, "unknown kind"},
		{"cluster diagnostics -o json", cli.ExitOK, "go1."},
		{"cluster metric nothing", cli.ExitOK, "no values"},
		{"cluster metric nothing mail", cli.ExitUsage, "LABEL=VALUE"},
	} {
		if out, errs, code := runOn(t.Context(), c, step.line); code != step.code || !strings.Contains(out+errs, step.wantOutput) {
			t.Errorf("holdfast %s: exit code %d, want %d and %q\n%s%s", step.line, code, step.code, step.wantOutput, out, errs)
		}
	}

	if data, err := os.ReadFile(file); len(data) == 0 {
		t.Errorf("got no profile: %v", err)
	}
}
