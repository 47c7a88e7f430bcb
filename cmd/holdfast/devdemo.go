package main

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/demo"
	"github.com/holdfastdb/holdfast/node/process"
)

// demoData is the default of --data with --demo, so that made-up data does not mix with a developer's own.
const demoData = "./holdfast-demo"

// runDemo fills a node, says what to try, and keeps a load on the node until ctx ends.
func runDemo(ctx context.Context, c *cli.CLI, cfg *serverConfig, p *process.Process, logger *slog.Logger) error {
	if p.NeedsCredentials() || cfg.secures("grpc") || cfg.secures("http") {
		return cli.UsageErrorf("--demo needs a node on loopback without TLS and --auth")
	}
	// The demo has no receiver for its alerts, for example. That is no news to its user.
	quietly := func(_ context.Context, warning string) {
		logger.Debug("a call of the demo has a warning", "warning", warning)
	}
	cl, err := client.Dial(ctx, client.Config{Addrs: []string{p.GRPCAddr()}, OnWarning: quietly})
	if err != nil {
		return err
	}
	defer cl.Close()
	shop := &demo.Shop{Client: cl, Addr: p.GRPCAddr(), URL: "http://" + p.HTTPAddr(), Log: logger}
	if err := shop.Fill(ctx); err != nil && ctx.Err() == nil {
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
