package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestCountersOnCommandLineAndInSDK(t *testing.T) {
	for _, step := range []struct {
		line, want string
		code       int
	}{
		{"set stock/lamp 1", "1 true", cli.ExitOK},
		{"add stock/lamp --delta -1 --min 0", "0 true", cli.ExitOK},
		{"add stock/lamp --delta -1 --min 0", "0 false", cli.ExitRejected},
		{"set stock/lamp 5 --if-value 1", "0 false", cli.ExitRejected},
		{"add -o json stock/desk --delta -9223372036854775808", `"value": "-9223372036854775808"`, cli.ExitOK},
		{"add stock/desk --delta -1", "does not fit into 64 bits", cli.ExitRejected},
		{"add attempts --ttl 1h", "1 true 20", cli.ExitOK},
		{"get attempts", "attempts 1 20", cli.ExitOK},
		{"list --prefix stock/", "stock/desk -9223372036854775808 stock/lamp 0", cli.ExitOK},
		{"delete attempts", "true", cli.ExitOK},
		{"get attempts", "attempts 0", cli.ExitOK},
		{"set stock/lamp 5 --if-absent", "0 false", cli.ExitRejected},
		{"expire stock/lamp --expires-at 2100-01-01", "0 true 2100-01-01T00:00:00Z", cli.ExitOK},
		{"set stock/lamp 5 --keep-ttl", "5 true 2100-01-01T00:00:00Z", cli.ExitOK},
		{"expire attempts --ttl 1h", "0 false", cli.ExitRejected},
		{"get-batch attempts stock/lamp", "attempts 0 stock/lamp 5", cli.ExitOK},
		{"add 2026-01-01T00:00:00.000Z", "1 true", cli.ExitOK},
		{"list --prefix 2026", "2026-01-01T00:00:00.000Z 1", cli.ExitOK},
		{"delete-prefix 2026", "DELETED 1", cli.ExitOK},
		{"add caf\xe9", "not UTF-8", cli.ExitUsage},
		{"set stock/lamp many", "not of type int64", cli.ExitUsage},
	} {
		stdout, stderr, code := shell.Run(t, append([]string{"counter"}, strings.Fields(step.line)...)...)
		if got := strings.Join(strings.Fields(stdout+stderr), " "); code != step.code || !strings.Contains(got, step.want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", step.line, got, code, step.want, step.code)
		}
	}

	c, err := client.Dial(t.Context(), client.Config{Addrs: shell.Addrs()})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	var keys []string
	for counter, err := range c.Counters().List(t.Context(), nil) {
		if err != nil {
			t.Fatal(err)
		}
		keys = append(keys, counter.Key)
	}
	if want := []string{"stock/desk", "stock/lamp"}; !slices.Equal(keys, want) {
		t.Errorf("the SDK lists %q, want %q", keys, want)
	}
}
