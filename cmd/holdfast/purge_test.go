package main

import (
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

func TestPurgeRemovesDeletedDataFromTheNodesThatConfirm(t *testing.T) {
	testenv.Slow(t)

	// The secrets have no repetitions, so compression leaves them readable.
	const inShard, inCatalog = "Zq7Lw2Xv9Kp4Jr6Hn8", "Tb3Yc5Ud1Me0GfRsWa"

	c := holdfasttest.Start(t, 3)
	var dirs []string
	for i := range 3 {
		dirs = append(dirs, filepath.Dir(processtest.Of(c, i).Node.DataDir().State().Path))
	}

	addr := c.Addrs()[0]
	run := func(line string, wantCode int) string {
		t.Helper()
		stdout, stderr, code := shell.RunAt(t.Context(), addr, strings.Fields(line)...)
		if code != wantCode {
			t.Errorf("%s: got exit code %d, want %d\n%s%s", line, code, wantCode, stdout, stderr)
		}
		return strings.Join(strings.Fields(stdout+stderr), " ")
	}
	expectSecrets := func(when string, want ...bool) {
		t.Helper()
		for i, dir := range dirs {
			for _, secret := range []string{inShard, inCatalog} {
				if found := testenv.Grep(t, dir, secret); (len(found) > 0) != want[i] {
					t.Errorf("%s, n%d has %s in %v, want found = %v", when, i+1, secret, found, want[i])
				}
			}
		}
	}

	run("counter add "+inShard, cli.ExitOK)
	run("cluster purge", cli.ExitOK)

	// Unassigning a client that is not assigned stores its id only in the catalog's log.
	run("policy create api --rate 10 --window 1m", cli.ExitOK)
	run("policy unassign api "+inCatalog, cli.ExitOK)

	// Only a quorum has acknowledged the command.
	testproc.Eventually(t, "wait until all nodes have the entry", func() error {
		for i, dir := range dirs {
			if len(testenv.Grep(t, dir, inCatalog)) == 0 {
				return fmt.Errorf("n%d does not have it", i+1)
			}
		}
		return nil
	})

	c.StopNode(2)
	run("counter delete "+inShard, cli.ExitOK)
	expectSecrets("after the deletion", true, true, true)

	// Write during the purge.
	const writes = 100
	var writer sync.WaitGroup
	writer.Go(func() {
		for range writes {
			run("counter add live", cli.ExitOK)
		}
	})
	output := run("cluster purge", cli.ExitRejected)
	writer.Wait()

	if !strings.Contains(output, "n1 done n2 done n3 unreachable") || !strings.Contains(output, "may remain on n3:") {
		t.Errorf("got %q, want only n3 to be unconfirmed", output)
	}
	expectSecrets("after a purge without n3", false, false, true)

	c.StartNode(2)
	c.WaitHealthy()
	run("cluster purge", cli.ExitOK)
	expectSecrets("after a complete purge", false, false, false)

	if got := run("counter get live", cli.ExitOK); !strings.Contains(got, fmt.Sprint(writes)) {
		t.Errorf("got the counter %q, want %d", got, writes)
	}
}
