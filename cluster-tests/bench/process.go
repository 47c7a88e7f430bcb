package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"syscall"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// stopTimeout is how long a server has between SIGTERM and SIGKILL.
const stopTimeout = 10 * time.Second

// startProcess starts a server. Its output goes to the benchmark's standard error.
func startProcess(ctx context.Context, name string, args ...string) (*testproc.Process, error) {
	return startProcessTo(ctx, os.Stderr, name, args...)
}

func startProcessTo(ctx context.Context, out io.Writer, name string, args ...string) (*testproc.Process, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout = out
	cmd.Stderr = os.Stderr
	return startCommand(cmd)
}

// startCommand starts a server that is stopped when the context of cmd ends. Output that cmd does not redirect is discarded.
func startCommand(cmd *exec.Cmd) (*testproc.Process, error) {
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = stopTimeout
	return testproc.Start(cmd, os.DevNull)
}

// stopProcesses stops servers one after the other, and kills those that do not exit in time.
func stopProcesses(servers ...*testproc.Process) {
	for _, p := range servers {
		_ = p.Stop(stopTimeout) // the exit code does not matter
		p.Kill()
	}
}

// serveHTTP serves requests until ctx is done.
func serveHTTP(ctx context.Context, addr string, h http.Handler) error {
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	return errors.Join(http.Serve(l, h), ctx.Err())
}

// awaitSuccess repeats a call until it succeeds, for at most a minute.
func awaitSuccess(ctx context.Context, what string, call func() error) error {
	if err := testproc.Poll(ctx, time.Minute, call); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}
