// Package clitest runs command lines against a real cluster, for tests of commands.
package clitest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// Shell runs holdfast command lines in the test process. All tests of a package share one Shell and its single-node cluster.
type Shell struct {
	*holdfasttest.Cluster
	root func(stdout, stderr io.Writer) *cobra.Command
}

// New returns a shell for a binary with the given root command.
func New(root func(stdout, stderr io.Writer) *cobra.Command) *Shell { return &Shell{root: root} }

// NewFor returns a shell for a binary that has only the given commands.
func NewFor(commands ...func(*cli.CLI) *cobra.Command) *Shell {
	return New(func(stdout, stderr io.Writer) *cobra.Command {
		return cli.Root(&cobra.Command{Use: "holdfast"}, stdout, stderr, commands...)
	})
}

// Main starts the cluster, runs the tests of the package, and returns the exit code for TestMain.
func (s *Shell) Main(m *testing.M) int {
	return holdfasttest.Main(m, 1, func(c *holdfasttest.Cluster) { s.Cluster = c })
}

// Run runs a command line against the cluster.
func (s *Shell) Run(t *testing.T, args ...string) (stdout, stderr string, code int) {
	t.Helper()
	return s.RunAt(t.Context(), s.Addrs()[0], args...)
}

// RunAt runs a command line against the cluster at addr.
func (s *Shell) RunAt(ctx context.Context, addr string, args ...string) (stdout, stderr string, code int) {
	var out, errs bytes.Buffer
	code = cli.Run(ctx, s.root(&out, &errs), append(slices.Clip(args), "--addr", addr))
	return out.String(), errs.String(), code
}

// Must runs a command line that has to succeed, and returns its output.
func (s *Shell) Must(t *testing.T, args ...string) string {
	t.Helper()
	out, errs, code := s.Run(t, args...)
	if code != cli.ExitOK {
		t.Fatalf("holdfast %s: exit code %d\n%s%s", strings.Join(args, " "), code, out, errs)
	}
	return out
}

// Start runs a command line in the background. stop interrupts it and returns its exit code.
func (s *Shell) Start(t *testing.T, args ...string) (stdout, stderr *bufio.Scanner, stop func() int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	out, outW := io.Pipe()
	errs, errsW := io.Pipe()

	exitCode := make(chan int, 1)
	go func() {
		code := cli.Run(ctx, s.root(outW, errsW), args)
		_, _ = outW.Close(), errsW.Close()
		exitCode <- code
	}()

	return bufio.NewScanner(out), bufio.NewScanner(errs), func() int {
		cancel()
		go func() { _, _ = io.Copy(io.Discard, out) }()
		go func() { _, _ = io.Copy(io.Discard, errs) }()
		return <-exitCode
	}
}

// CheckExit runs command lines and checks that each exits with the code want. wantErrors maps each command line to text that its
// standard error must contain.
func (s *Shell) CheckExit(t *testing.T, want int, wantErrors map[string]string) {
	t.Helper()
	for line, wantText := range wantErrors {
		out, errs, code := s.Run(t, strings.Fields(line)...)
		if code != want || !strings.Contains(errs, wantText) || (code != cli.ExitOK && !strings.Contains("\n"+errs, "\nholdfast: ")) {
			t.Errorf("holdfast %s: exit code %d, want %d and an error with %q\n%s%s", line, code, want, wantText, out, errs)
		}
	}
}

// CheckFormats runs each command line in all three output formats. It checks that the default output is a table, and that the JSON and
// YAML outputs are valid and have the same number of fields.
func (s *Shell) CheckFormats(t *testing.T, lines ...string) {
	t.Helper()
	for _, line := range lines {
		args := strings.Fields(line)
		if table := s.Must(t, args...); strings.HasPrefix(table, "{") || table == "" {
			t.Errorf("%s: not a table:\n%s", line, table)
		}

		var fromJSON, fromYAML map[string]any
		text := s.Must(t, append(slices.Clone(args), "-o", "json")...)
		if err := json.Unmarshal([]byte(text), &fromJSON); err != nil {
			t.Errorf("%s -o json: %v\n%s", line, err, text)
		}

		text = s.Must(t, append(slices.Clone(args), "-o", "yaml")...)
		if err := yaml.Unmarshal([]byte(text), &fromYAML); err != nil || len(fromYAML) != len(fromJSON) {
			t.Errorf("%s -o yaml: %v, %d fields instead of %d\n%s", line, err, len(fromYAML), len(fromJSON), text)
		}
	}
}
