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

// demoDataDir is the default of --data with --demo, so that sample data does not mix with a developer's own.
const demoDataDir = "./holdfast-demo"

// demoMarkerFile is the file that marks a data directory as created by the demo, and therefore safe to overwrite.
const demoMarkerFile = "demo"

var errDemoNeedsOpenAccess = errors.New("--demo works only on loopback, and with neither TLS nor --auth")

// checkDemo returns an error if the demo cannot run, or would overwrite a developer's own data.
func checkDemo(cfg *serverConfig, dev devFlags) error {
	if !dev.demo {
		return nil
	}
	if cfg.auth || cfg.usesTLS("grpc") || cfg.usesTLS("http") {
		return cli.UsageErrorf("%w", errDemoNeedsOpenAccess)
	}

	isUsed := datadir.HasNode(cfg.data) || datadir.HasNode(filepath.Join(cfg.data, "n1"))
	if _, err := os.Stat(filepath.Join(cfg.data, demoMarkerFile)); err != nil && isUsed {
		return cli.UsageErrorf("%s has data that the demo would overwrite: choose another --data", cfg.data)
	}
	return nil
}

// runDemo fills a node with sample data, prints commands to try, and generates load until ctx is done.
func runDemo(ctx context.Context, c *cli.CLI, cfg *serverConfig, p *process.Process, logger *slog.Logger) error {
	if err := os.WriteFile(filepath.Join(cfg.data, demoMarkerFile), nil, 0o600); err != nil {
		return fmt.Errorf("mark the data of the demo: %w", err)
	}
	if p.NeedsCredentials() {
		return cli.UsageErrorf("%w", errDemoNeedsOpenAccess)
	}

	// Some warnings are expected in the demo. For example, its alerts have no receiver.
	logAtDebug := func(_ context.Context, warning string) {
		logger.Debug("a demo call returned a warning", "warning", warning)
	}

	cl, err := client.Dial(context.WithoutCancel(ctx), client.Config{Addrs: []string{p.GRPCAddr()}, OnWarning: logAtDebug})
	if err != nil {
		return err
	}
	defer cl.Close()

	shop := &demo.Shop{Client: cl, Addr: p.GRPCAddr(), URL: "http://" + p.HTTPAddr(), Log: logger}
	if err := shop.Fill(ctx); err != nil || ctx.Err() != nil {
		return err
	}

	firstStep := "holdfast queue list" + addrFlag(p)
	if path := cfg.console.options().Path; path != "" {
		firstStep = "open " + shop.URL + path
	}

	fmt.Fprintf(c.Stdout, `
An example shop now uses all data types. Three things to try:
  1. %[1]s
  2. holdfast suggest try shop 'esspreso m' --explain%[2]s
  3. holdfast activity funnel shop 'Product Viewed' 'Product Added' 'Order Completed'%[2]s
`, firstStep, addrFlag(p))

	fmt.Fprintf(c.Stdout, devFooter, cfg.data)
	shop.Run(ctx)
	return nil
}
