package main

import (
	"context"
	"log/slog"
	"os"
	"os/exec"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
)

type realBinaryKey struct{}

// withRealBinary stores the path of the holdfast executable in ctx, so that dev can start it as a child process. Tests that call run
// directly have no such path in their context.
func withRealBinary(ctx context.Context) context.Context {
	path, err := os.Executable()
	if err != nil {
		return ctx
	}
	return context.WithValue(ctx, realBinaryKey{}, path)
}

// startFileWorker runs holdfast file worker for holdfast dev, once the first space of the files data type is created. The worker is
// a separate process, because a malicious file could crash it.
func startFileWorker(ctx context.Context, c *cli.CLI, cfg *serverConfig, p *process.Process, clamd string, log *slog.Logger) (stop func()) {
	binary, isRealBinary := ctx.Value(realBinaryKey{}).(string)
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	stopWatch := leaderjob.OnFirstUse(p.Node, secret.Settings.Name, func() {
		if !isRealBinary || p.NeedsCredentials() || cfg.usesTLS("grpc") || cfg.usesTLS("http") {
			log.Warn("dev does not start a file worker if TLS or authentication is enabled: run holdfast file worker")
			return
		}

		running.Go(func() {
			for ctx.Err() == nil {
				err := runFileWorker(ctx, c, binary, "file", "worker", "--addr", p.GRPCAddr(), "--clamd", clamd, "--until-input-ends")
				if sleep.For(ctx, time.Second) == nil {
					log.Warn("the file worker exited; restarting it", "error", err)
				}
			}
		})
	})

	return func() {
		stopWatch()
		cancel()
		running.Wait()
	}
}

// runFileWorker runs the worker until it exits or ctx is done. The worker exits when its standard input is closed, which also
// happens if this process is killed.
func runFileWorker(ctx context.Context, c *cli.CLI, binary string, args ...string) error {
	cmd := exec.CommandContext(ctx, binary, args...)
	cmd.Env = append(os.Environ(), "HOLDFAST_API_KEY=", "HOLDFAST_TLS_CA=") // inherited credentials are meant for other clusters
	input, err := cmd.StdinPipe()
	if err != nil {
		return err
	}

	cmd.Stderr = c.Stderr
	cmd.Cancel = input.Close
	cmd.WaitDelay = 3 * time.Second
	return cmd.Run()
}
