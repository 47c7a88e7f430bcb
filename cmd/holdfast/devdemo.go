package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/demo"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/process"
)

// demoData is the default of --data with --demo, so that made-up data does not mix with a developer's own.
const demoData = "./holdfast-demo"

// demoMark is the file that marks a data directory as the demo's.
const demoMark = "demo"

var errDemoIsOpen = errors.New("--demo works only on loopback, and with neither TLS nor --auth")

// checkDemo returns an error if the demo cannot run, or would overwrite a developer's own data.
func checkDemo(cfg *serverConfig, dev devFlags) error {
	if !dev.demo {
		return nil
	}
	if cfg.auth || cfg.secures("grpc") || cfg.secures("http") {
		return cli.UsageErrorf("%w", errDemoIsOpen)
	}

	isUsed := datadir.HasNode(cfg.data) || datadir.HasNode(filepath.Join(cfg.data, "n1"))
	if _, err := os.Stat(filepath.Join(cfg.data, demoMark)); err != nil && isUsed {
		return cli.UsageErrorf("%s has data that the demo would overwrite: choose another --data", cfg.data)
	}
	return nil
}

// runDemo fills a node, says what to try, and keeps a load on the node until ctx ends.
func runDemo(ctx context.Context, c *cli.CLI, cfg *serverConfig, p *process.Process, logger *slog.Logger) error {
	if err := os.WriteFile(filepath.Join(cfg.data, demoMark), nil, 0o600); err != nil {
		return fmt.Errorf("mark the data of the demo: %w", err)
	}
	if p.NeedsCredentials() {
		return cli.UsageErrorf("%w", errDemoIsOpen)
	}

	// Some warnings are expected in the demo. For example, its alerts have no receiver.
	quietly := func(_ context.Context, warning string) {
		logger.Debug("a demo call returned a warning", "warning", warning)
	}

	cl, err := client.Dial(context.WithoutCancel(ctx), client.Config{Addrs: []string{p.GRPCAddr()}, OnWarning: quietly})
	if err != nil {
		return err
	}
	defer cl.Close()

	shop := &demo.Shop{Client: cl, Addr: p.GRPCAddr(), URL: "http://" + p.HTTPAddr(), Log: logger}
	if err := shop.Fill(ctx); err != nil || ctx.Err() != nil {
		return err
	}

	first := "holdfast queue list" + addrFlag(p)
	if path := cfg.console.options().Path; path != "" {
		first = "open " + shop.URL + path
	}

	fmt.Fprintf(c.Stdout, `
A made-up shop now uses all data types. Three things to try:
  1. %[1]s
  2. holdfast suggest try shop 'esspreso m' --explain%[2]s
  3. holdfast activity funnel shop 'Product Viewed' 'Product Added' 'Order Completed'%[2]s
`, first, addrFlag(p))

	fmt.Fprintf(c.Stdout, devFooter, cfg.data)
	shop.Run(ctx)
	return nil
}
