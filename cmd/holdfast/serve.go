package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/pprof"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/tracing/otlp"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/operations/backup"
)

// devTiming makes elections fast. It is only safe with the low latency between nodes on one machine.
var devTiming = shard.Timing{Heartbeat: 250 * time.Millisecond, Commit: 100 * time.Millisecond}

const (
	readyTimeout = 60 * time.Second
	stopTimeout  = 10 * time.Second
)

// devFlags are the flags that only dev has.
type devFlags struct {
	nodes int
	clamd string
	demo  bool
}

func newDev(c *cli.CLI) *cobra.Command {
	cfg := &serverConfig{}
	var dev devFlags
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a node, or a whole cluster in one process, for development",
		Long: `dev runs a complete node on this machine, with Raft, storage and all APIs. Data persists across restarts
in the data directory. Stop the node with Ctrl-C.`,
		Example: `  holdfast dev
  holdfast dev --demo                                    # with the data and the load of an example shop
  holdfast dev --nodes 3 --data /tmp/three
  holdfast dev --http 127.0.0.1:0 --grpc 127.0.0.1:0     # any free ports, printed in the ready line`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := cfg.load(cmd, os.LookupEnv); err != nil {
				return err
			}

			cfg.peer, cfg.gossip = "127.0.0.1:0", "127.0.0.1:0" // any free ports: no other process joins
			cfg.name = "n1"
			cfg.heartbeat = devTiming.Heartbeat
			cfg.replicas = dev.nodes

			if dev.demo && !cfg.given("data") {
				cfg.data = demoDataDir
			}

			logger, err := newLogger(c, cfg)
			if err != nil {
				return err
			}

			if err = cfg.check(); err == nil && (dev.nodes < 1 || dev.nodes > 9) {
				err = cli.UsageErrorf("--nodes must be 1 to 9")
			}
			if err == nil {
				err = cmp.Or(checkLayout(cfg.data, dev.nodes), checkDemo(cfg, dev))
			}

			if err == nil {
				logVersion(logger)
				cfg.warnMistakes(cmd.Flags(), os.Environ(), logger)
				err = runDev(cmd.Context(), c, cfg, dev, logger)
			}
			return cfg.logExitError(logger, err)
		},
	}

	cfg.devFlags(cmd.Flags())
	cmd.Flags().IntVar(&dev.nodes, "nodes", 1, "number of nodes to run in this process")
	cmd.Flags().BoolVar(&dev.demo, "demo", false, "fill the node with sample data for a fictional shop, and generate light traffic; the default of --data is then "+demoDataDir)
	cmd.Flags().StringVar(&dev.clamd, "clamd", "", "address of clamd for the file worker that dev starts, as HOST:PORT or the path of a socket")
	groupFlags(cmd)
	return cmd
}

// checkLayout returns an error if --nodes does not match the layout of an existing data directory, in which case dev would ignore
// the existing data. A single node uses the directory itself, whereas several nodes each use a subdirectory.
func checkLayout(data string, nodes int) error {
	switch {
	case nodes > 1 && datadir.HasNode(data):
		return cli.UsageErrorf("%s has the data of a single node: leave out --nodes, or choose another --data", data)
	case nodes == 1 && !datadir.HasNode(data) && datadir.HasNode(filepath.Join(data, "n1")):
		return cli.UsageErrorf("%s has the data of several nodes: give --nodes as before, or choose another --data", data)
	}
	return nil
}

// runDev starts dev.nodes nodes in this process, and runs them until ctx is done.
func runDev(ctx context.Context, c *cli.CLI, cfg *serverConfig, dev devFlags, logger *slog.Logger) (err error) {
	nodes := dev.nodes
	stopRecorder, err := cfg.startRecorder()
	if err != nil {
		return err
	}
	defer stopRecorder()
	defer cfg.limitMemory()()

	keys, err := cfg.keys()
	if err != nil {
		return err
	}

	cfg.tls.warn(logger, cfg.listeners())
	spans := exportSpans(ctx, logger)
	defer spans.Close()

	startCtx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()

	var running []*process.Process
	defer func() { err = errors.Join(err, stopAll(running)) }()

	var seed string
	for i := range nodes {
		procCfg := cfg.processConfig(logger)
		procCfg.Node.Name = fmt.Sprintf("n%d", i+1)
		procCfg.Node.NameIsDefault = false
		procCfg.Nodes = nodes
		procCfg.Node.Timing = devTiming
		procCfg.Keys = keys
		procCfg.Node.Memory /= nodes

		if nodes > 1 {
			procCfg.Node.Dir = filepath.Join(cfg.data, procCfg.Node.Name)
		}

		if i == 0 {
			procCfg.Node.Bootstrap = true
		} else {
			procCfg.GRPC = "127.0.0.1:0"
			procCfg.HTTP = "127.0.0.1:0"
			procCfg.Listeners = nil
			procCfg.Node.Join, procCfg.Node.JoinSecret = []string{seed}, running[0].Node.JoinSecret()
		}

		procCfg.Node.Tracer = spans.Tracer(procCfg.Node.Name, procCfg.Node.Version)
		p, err := process.Start(startCtx, procCfg)
		if err != nil {
			return cfg.startError(err)
		}

		running = append(running, p)
		if i == 0 {
			seed = p.Node.GossipAddr()
		}
	}

	for _, p := range running {
		if err := p.WaitReady(startCtx); err != nil {
			return err
		}
	}

	first := running[0]
	if err := setReplicaCount(startCtx, first.Node, nodes); err != nil {
		return err
	}

	cfg.warnBootstrapOnlyFlags(first.Node.Topology(), logger)
	fmt.Fprintln(c.Stdout, cfg.readyLine(first))
	if err := printAdminKey(ctx, c, first); err != nil {
		return err
	}
	defer startFileWorker(ctx, c, cfg, first, dev.clamd, logger)()

	if dev.demo {
		if err := runDemo(ctx, c, cfg, first, logger); err != nil {
			return err
		}
	} else {
		printFirstSteps(c, cfg, first)
		<-ctx.Done()
	}

	fmt.Fprintln(c.Stdout, "holdfast: stopping")
	return nil
}

// addrFlag returns the --addr flag, with a leading space, that CLI commands need to reach p. It returns "" if p listens on the default
// address.
func addrFlag(p *process.Process) string {
	if p.GRPCAddr() == "127.0.0.1:7400" {
		return ""
	}
	return " --addr " + p.GRPCAddr()
}

// devFooter is a format string whose argument is the data directory.
const devFooter = `(In a source tree, holdfast stands for: go run ./cmd/holdfast, or bin/holdfast after make build.)
Data: %s. Stop with Ctrl-C.
`

func printFirstSteps(c *cli.CLI, cfg *serverConfig, first *process.Process) {
	addr := addrFlag(first)
	url := "http://" + first.HTTPAddr()
	curl := ""
	if cfg.usesTLS("http") {
		ca := cmp.Or(cfg.tlsConfig().ClientCA, "CA_FILE")
		addr, curl, url = addr+" --tls-ca "+ca, "--cacert "+ca+" ", "https://"+first.HTTPAddr()
	}

	if path := cfg.console.options().Path; path != "" {
		fmt.Fprintf(c.Stdout, "\nConsole: %s%s\n", url, path)
	}

	fmt.Fprintf(c.Stdout, `
Try in another terminal:
  holdfast policy create api --rate 5 --window 1m%[1]s
  holdfast policy assign api alice%[1]s
  holdfast limit check alice%[1]s
  holdfast session create alice%[1]s
  holdfast link create https://example.com --alias docs%[1]s
  holdfast queue enqueue mail --type welcome --payload '{"to":"alice"}'%[1]s
  curl -s %[2]s/api/v1/ratelimit/check -d '{"client_id":"alice"}'
`, addr, curl+url)

	fmt.Fprintf(c.Stdout, devFooter, cfg.data)
}

func (c *serverConfig) readyLine(p *process.Process) string {
	line := fmt.Sprintf("holdfast: ready http=%s grpc=%s", p.HTTPAddr(), p.GRPCAddr())
	for _, l := range c.listeners() {
		if addr := p.Addr(l.Name); addr != "" {
			line += " " + l.Name + "=" + addr
		}
	}
	return line
}

// setReplicaCount sets the cluster's replica count to nodes, so that every node gets a replica of each shard. The stored count can differ if
// the data directory was created by a run with a different number of nodes.
func setReplicaCount(ctx context.Context, n *node.Node, nodes int) error {
	for n.Topology().Cluster.Replicas != nodes {
		err := n.Configure(ctx, catalog.SetCluster{Replicas: nodes, Reason: fmt.Sprintf("holdfast dev --nodes %d", nodes)})
		if err != nil {
			return err
		}
		if err := sleep.For(ctx, 50*time.Millisecond); err != nil {
			return fmt.Errorf("set the number of replicas: %w", err)
		}
	}
	return nil
}

func stopAll(running []*process.Process) error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()

	for _, p := range running {
		p.CloseThirdPartyServers(ctx) // close third-party protocol listeners while the shards still have a quorum
	}

	var errs []error
	for i := len(running) - 1; i >= 0; i-- {
		errs = append(errs, running[i].Close(ctx))
	}
	return errors.Join(errs...)
}

func newStart(c *cli.CLI) *cobra.Command {
	cfg := &serverConfig{}
	cmd := &cobra.Command{
		Use:   "start",
		Short: "Run one node of a cluster",
		Long: `start runs one node of a cluster. Start the first node with --bootstrap, and every other node with --join and the
gossip address of any member. To join from another machine, also save the output of holdfast debug join-secret on a
member and pass it with --join-secret-file. A restart needs none of these flags.

Addresses other than loopback need TLS. holdfast cert writes a --tls-dir for each node, which includes the join secret.

Every flag can also be set in the YAML file or in the environment: --raft-log is raft_log or HOLDFAST_RAFT_LOG.`,
		Example: `  holdfast start --name n1 --data /var/lib/holdfast --bootstrap
  holdfast start --name n2 --data d2 --grpc 127.0.0.1:7410 --http 127.0.0.1:7490 \
      --peer 127.0.0.1:7411 --gossip 127.0.0.1:7412 --join 127.0.0.1:7402`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := cfg.load(cmd, os.LookupEnv); err != nil {
				return err
			}

			logger, err := newLogger(c, cfg)
			if err != nil {
				return err
			}

			if err = errors.Join(cfg.check(), cfg.checkReachable()); err == nil {
				logVersion(logger)
				cfg.warnMistakes(cmd.Flags(), os.Environ(), logger)
				err = runStart(cmd.Context(), c, cfg, logger)
			}
			return cfg.logExitError(logger, err)
		},
	}

	cfg.flags(cmd.Flags())
	groupFlags(cmd)
	return cmd
}

func runStart(ctx context.Context, c *cli.CLI, cfg *serverConfig, logger *slog.Logger) (err error) {
	stopRecorder, err := cfg.startRecorder()
	if err != nil {
		return err
	}
	defer stopRecorder()
	defer cfg.limitMemory()()
	defer ignoreHangups(logger)()

	procCfg := cfg.processConfig(logger)
	if procCfg.Node.JoinSecret, err = cfg.joinSecret(); err != nil {
		return err
	}

	if procCfg.Keys, err = cfg.keys(); err != nil {
		return err
	}

	keys, err := cfg.keysSetting()
	if err != nil {
		return err
	}

	procCfg.Node.Settings = append(cfg.sharedSettings, keys)
	if procCfg.Backup.Schedule, err = cfg.backup.Schedule(ctx, cfg.ring.given()); err != nil {
		return err
	}
	if procCfg.Keys == nil && !cfg.ring.given() {
		logger.Warn("data is stored unencrypted: create a key file with holdfast encryption create and pass it with --encryption-keys")
	}

	cfg.tls.warn(logger, cfg.listeners())
	spans := exportSpans(ctx, logger)
	defer spans.Close()

	procCfg.Node.Tracer = spans.Tracer(procCfg.Node.Name, procCfg.Node.Version)
	p, err := process.Start(ctx, procCfg)
	if err != nil {
		if ctx.Err() != nil {
			return nil // stopped before it joined a cluster
		}
		return cfg.startError(err)
	}

	defer func() { err = errors.Join(err, stopAll([]*process.Process{p})) }()
	logger.Info("started", "name", cfg.name, "http", p.HTTPAddr(), "grpc", p.GRPCAddr(), "gossip", p.Node.GossipAddr())

	if err := p.WaitReady(ctx); err != nil {
		if ctx.Err() != nil {
			return nil // stopped before it was ready
		}
		return err
	}

	cfg.warnBootstrapOnlyFlags(p.Node.Topology(), logger)
	fmt.Fprintln(c.Stdout, cfg.readyLine(p))
	if err := printAdminKey(ctx, c, p); err != nil {
		return err
	}

	<-ctx.Done()
	logger.Info("stopping")
	return nil
}

// ignoreHangups keeps the process running after SIGHUP, and when its log pipe is closed.
func ignoreHangups(logger *slog.Logger) (stop func()) {
	// Use signal.Notify rather than signal.Ignore, because subprocesses of the node would inherit an ignored signal.
	hangUps := make(chan os.Signal, 1)
	brokenPipes := make(chan os.Signal, 1)
	signal.Notify(hangUps, syscall.SIGHUP)
	signal.Notify(brokenPipes, syscall.SIGPIPE)

	go func() { // exits when stop closes the channel
		for range hangUps {
			logger.Info("SIGHUP has no effect: certificates and key rings are reloaded when they change, and other settings need a restart")
		}
	}()

	return func() {
		signal.Stop(hangUps)
		signal.Stop(brokenPipes)
		close(hangUps)
	}
}

// exportSpans starts the OTLP trace exporter, or returns nil if tracing is off. Invalid OTEL_ variables only cause a warning,
// because platforms often set them for every process.
func exportSpans(ctx context.Context, logger *slog.Logger) *otlp.Exporter {
	e, err := otlp.Open(ctx, logger)
	if err != nil {
		logger.Warn("tracing is off because its configuration is invalid", "error", err)
	} else if e != nil {
		logger.Info("tracing is on")
	}
	return e
}

// joinSecret returns the contents of --join-secret-file, which defaults to the join secret in --tls-dir. It returns "" if there is no
// such file to read.
func (c *serverConfig) joinSecret() (string, error) {
	if c.joinSecretFile == "" {
		c.joinSecretFile = c.joinSecretOfTLSDir()
	}
	if c.joinSecretFile == "" {
		return "", nil
	}

	text, err := os.ReadFile(c.joinSecretFile)
	if err != nil {
		return "", cli.UsageErrorf("read --join-secret-file: %w", err)
	}
	if len(bytes.TrimSpace(text)) == 0 {
		return "", cli.UsageErrorf("--join-secret-file %s is empty", c.joinSecretFile)
	}
	return string(text), nil
}

func (c *serverConfig) timing() shard.Timing {
	t := shard.Timing{Heartbeat: c.heartbeat, Checksum: c.checksumInterval}
	if c.checksumInterval == 0 {
		t.Checksum = -1 // a negative interval disables checksums
	}
	return t
}

// nodeMemory returns the value of --memory or its default.
func (c *serverConfig) nodeMemory() int {
	if c.memory == 0 {
		return machineMemory() / defaultMemoryDivisor
	}
	return int(c.memory)
}

// profiles returns the handler for --pprof, or nil without that flag.
func (c *serverConfig) profiles() http.Handler {
	if !c.pprof {
		return nil
	}

	mux := http.NewServeMux()
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	return mux
}

// processConfig converts the flags to the configuration of a process.
func (c *serverConfig) processConfig(logger *slog.Logger) process.Config {
	return process.Config{
		GRPC: c.grpc, HTTP: c.http, Peer: c.peer, Advertise: c.advertise, Hosts: c.hosts, Origins: c.origins, Profiles: c.profiles(),
		Options: c.types, Listeners: c.listeners(), TrustedProxies: c.trustedProxies, GeoIP: c.geoip, Credentials: c.credentials.Options,
		Console: c.console.options(),
		Backup:  backup.Options{Version: buildVersion().Version},
		Monitor: c.monitor,
		TLS:     c.tlsConfig(), Limits: c.tls.limits, Auth: c.auth, Anonymous: c.anonymous, PeerAdvertise: c.peerAdvertise,
		Node: node.Config{
			Name: c.name, NameIsDefault: !c.given("name"), Zone: c.zone, Dir: c.data, Gossip: c.gossip, Bootstrap: c.bootstrap, Join: c.join, MayBootstrap: c.founder == c.name,
			Shards: uint32(c.shards), Replicas: c.replicas, BoltLog: c.raftLog == "boltdb", Encryption: c.encryption(), Version: buildVersion().Version,
			TrailingEntries: c.trailingEntries, SnapshotRate: int(c.snapshotRate), Memory: c.nodeMemory(),
			MemoryWeights: c.memoryShares.weights, Timing: c.timing(), Logger: logger, CPUTime: threadTime, HoldUpgrade: c.holdUpgrade,
		},
	}
}
