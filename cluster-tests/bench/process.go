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

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// process is a server process that the benchmark has started.
type process struct {
	cmd    *exec.Cmd
	exited chan struct{}
}

// startProcess starts a server. Its output goes to the benchmark's standard error.
func startProcess(ctx context.Context, name string, args ...string) (*process, error) {
	return startProcessTo(ctx, os.Stderr, name, args...)
}

func startProcessTo(ctx context.Context, out io.Writer, name string, args ...string) (*process, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout = out
	cmd.Stderr = os.Stderr
	return startCommand(cmd)
}

func startCommand(cmd *exec.Cmd) (*process, error) {
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = 10 * time.Second
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start %s: %w", cmd.Path, err)
	}

	p := &process{cmd: cmd, exited: make(chan struct{})}
	go func() {
		defer close(p.exited)
		_ = cmd.Wait() // the exit code does not matter
	}()
	return p, nil
}

// stop sends SIGTERM and waits for the process to exit. After 10 seconds it kills the process.
func (p *process) stop() {
	_ = p.cmd.Process.Signal(syscall.SIGTERM) // an error means that the process has already exited
	select {
	case <-p.exited:
	case <-time.After(10 * time.Second):
		_ = p.cmd.Process.Kill()
		<-p.exited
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
	for begin := time.Now(); ; {
		err := call()
		if err == nil {
			return nil
		}
		if time.Since(begin) > time.Minute || sleep.For(ctx, 100*time.Millisecond) != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
	}
}
