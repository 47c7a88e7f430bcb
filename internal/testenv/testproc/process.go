// Package testproc builds the holdfast binary, and runs it and other servers as real processes, for tests and benchmarks.
//
// Functions that take a testing.TB fail the test on an error. The others return errors, for callers that are not tests or that
// must continue after a failure. The package imports only the standard library, so that it adds no dependencies to a module.
package testproc

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Process is a started process. Its methods are safe for concurrent use, also after it has exited.
type Process struct {
	// Cmd is the command that was started. Call Process.Wait instead of Cmd.Wait.
	Cmd *exec.Cmd

	logPath string
	exited  chan struct{}
	err     error // the result of Cmd.Wait, set before exited is closed
}

// Start starts cmd. The output streams that cmd leaves unset are appended to the file at logPath, which may be os.DevNull.
// The caller must stop or kill the process.
func Start(cmd *exec.Cmd, logPath string) (*Process, error) {
	log, err := os.OpenFile(logPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close() // the process has its own descriptor

	if cmd.Stdout == nil {
		cmd.Stdout = log
	}
	if cmd.Stderr == nil {
		cmd.Stderr = log
	}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start %s: %w", cmd.Path, err)
	}

	p := &Process{Cmd: cmd, logPath: logPath, exited: make(chan struct{})}
	go func() {
		p.err = cmd.Wait()
		close(p.exited)
	}()
	return p, nil
}

// MustStart starts cmd with a temporary log file, and kills it when the test ends. A failed test prints the end of the log.
func MustStart(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p, err := Start(cmd, filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		p.Kill()
		if t.Failed() {
			t.Logf("log of %s:\n%s", cmd, Tail(p.Log(), 30))
		}
	})
	return p
}

// PID returns the process id.
func (p *Process) PID() int { return p.Cmd.Process.Pid }

// Signal sends a signal. It returns os.ErrProcessDone if the process has exited.
func (p *Process) Signal(s os.Signal) error { return p.Cmd.Process.Signal(s) }

// Exited returns a channel that is closed when the process has exited.
func (p *Process) Exited() <-chan struct{} { return p.exited }

// Running reports whether the process has not exited yet.
func (p *Process) Running() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// Wait waits until the process has exited. It returns nil after a clean exit.
func (p *Process) Wait() error {
	<-p.exited
	return p.err
}

// Stop sends SIGTERM, and returns an error unless the process exits cleanly within timeout. A process that misses the timeout is left
// running, because one that is blocked on a frozen disk cannot be killed either.
func (p *Process) Stop(timeout time.Duration) error {
	_ = p.Signal(syscall.SIGTERM) // if the process has already exited, its exit status is the result

	if !sleep.ClosedWithin(timeout, p.exited) {
		return fmt.Errorf("still running %v after SIGTERM", timeout)
	}
	return p.err
}

// Kill sends SIGKILL and waits until the process has exited.
func (p *Process) Kill() {
	_ = p.Signal(os.Kill) // the process may have exited
	<-p.exited
}

// Log returns the content of the log file, or "" if it cannot be read.
func (p *Process) Log() string {
	text, _ := os.ReadFile(p.logPath)
	return string(text)
}

// AwaitLog waits until the log matches a regular expression, and returns the first match and its submatches. It fails the test after
// Timeout, or as soon as the process has exited without a match.
func (p *Process) AwaitLog(t testing.TB, pattern string) (match []string) {
	t.Helper()
	re := regexp.MustCompile(pattern)

	Eventually(t, "read the log of "+p.Cmd.String(), func() error {
		running := p.Running() // checked first, so that the log of an exited process is complete
		match = re.FindStringSubmatch(p.Log())
		if match == nil && running {
			return fmt.Errorf("no match for %#q", pattern)
		}
		return nil
	})

	if match == nil {
		t.Fatalf("%s exited before it printed %#q: %v", p.Cmd, pattern, p.Wait())
	}
	return match
}

// Tail returns the last lines of text.
func Tail(text string, lines int) string {
	all := strings.Split(strings.TrimSpace(text), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// Timeout bounds the waits of a test. It is long enough for a very busy machine.
const Timeout = 2 * time.Minute

// Poll calls try every 50 ms until it succeeds. If timeout expires or ctx ends first, Poll returns the last error of try.
func Poll(ctx context.Context, timeout time.Duration, try func() error) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()

	for {
		err := try()
		if err == nil {
			return nil
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return err
		}
	}
}

// Eventually polls try until it succeeds, and fails the test after Timeout. what describes the step in the failure message.
func Eventually(t testing.TB, what string, try func() error) {
	t.Helper()
	if err := Poll(context.Background(), Timeout, try); err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}
