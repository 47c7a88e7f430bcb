// Package bench implements holdfast bench, which generates load on a running cluster and measures it.
package bench

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/load"
)

// benchRun holds the flags and the state of one run of holdfast bench.
type benchRun struct {
	clients, keys    int
	duration, warmup time.Duration
	zipf, rate       float64
	resource         string
	cached           time.Duration // maximum age of a cached session validation
	fleet            bool

	conns  []*client.Client // one for each caller with --fleet, and otherwise one for all
	stderr io.Writer
	tls    *tls.Config // for HTTP requests to short links
	tasks  *queueBench // set by workloads that use queues
}

// benchResult is the JSON output of bench. Scripts depend on the JSON field names.
type benchResult struct {
	Workload  string  `json:"workload"`
	Clients   int     `json:"clients"`
	DurationS float64 `json:"duration_s"`
	Ops       uint64  `json:"ops"`
	OpsPerS   float64 `json:"ops_per_s"`
	Errors    uint64  `json:"errors"`
	Unknown   uint64  `json:"unknown"`
	P50       float64 `json:"p50_us"`
	P95       float64 `json:"p95_us"`
	P99       float64 `json:"p99_us"`
	P999      float64 `json:"p999_us"`
	Fleet     bool    `json:"fleet"`
	cpuPerOp
	*TaskCounts
}

// workload prepares the cluster and returns the operation to measure. cleanup deletes the data that the workload created.
type workload func(ctx context.Context, cl *client.Client, r *benchRun) (do load.OpFunc, cleanup func(context.Context) error, err error)

// workloads contains all workloads.
var workloads = map[string]struct {
	make     workload
	keys     int  // the default of --keys
	hasFleet bool // supports --fleet
}{
	"counter-add":      {benchCounterAdd, 10_000, true},
	"counter-get":      {benchCounterGet, 10_000, true},
	"rest-add":         {benchRESTAdd, 10_000, true},
	"limit-check":      {benchCheck, 10_000, true},
	"limit-lease":      {benchLease, 16, true}, // leases are for hot keys
	"session-validate": {benchValidate, 10_000, true},
	"session-create":   {benchCreate, 100_000, true},
	"flag-eval":        {benchFlagEval, 10_000, false},
	"link-create":      {benchLinkCreate, 10_000, true},
	"link-redirect":    {benchRedirect, 10_000, false},
	"queue":            {benchQueue, benchQueues, false},
	"mixed":            {benchMixed, 10_000, false},
}

func workloadNames() []string { return slices.Sorted(maps.Keys(workloads)) }

// New returns the bench command.
func New(c *cli.CLI) *cobra.Command {
	r := benchRun{stderr: c.Stderr}
	cmd := &cobra.Command{
		Use:   "bench WORKLOAD",
		Short: "Generate load and measure throughput, latency and CPU time",
		Long: `bench sends requests to a running cluster and measures throughput and latency as a client sees them.
It also reports the CPU time per operation, of all nodes together and of its own process.

By default, all --clients share one SDK client, which batches their calls. That resembles one busy process.
With --fleet, each has an SDK client and connections of its own. That resembles many processes with one call in flight each.

Workloads:
  counter-add        increments of --keys counters
  counter-get        linearizable reads of --keys counters
  rest-add           like counter-add with --fleet, but over REST; --http-url selects the nodes
  limit-check        rate-limit checks, each replicated before it returns
  limit-lease        rate-limit checks decided locally, from tokens leased in bulk
  session-validate   validations of --keys sessions; with --cached, served from a local cache
  session-create     logins of --keys users
  link-create        new short links with random codes
  link-redirect      visits of --keys short links, on the HTTP ports of all nodes
  flag-eval          evaluations of a feature flag for --keys users, evaluated locally
  queue              whole lifecycles of tasks (enqueue, lease, complete) in --keys queues
  mixed              queue, limit-check, session-validate, link-redirect and flag-eval, alternating

queue and mixed also verify that no acknowledged task is lost or completed twice. If one is, the exit code is 1.
A visitor that gets no response or status 503 tries the next node, as a load balancer does.
Visits of short links have no credential, so the --address-rate of the nodes limits them from other machines.`,
		Example: `  holdfast bench counter-add --clients 256 --fleet
  holdfast bench limit-check --clients 256 --duration 10s
  holdfast bench limit-check --clients 1 -o json
  holdfast bench limit-check --rate 20000        # measure latency at a fixed load
  holdfast bench session-validate --clients 256
  holdfast bench session-validate --cached 500ms
  holdfast bench link-redirect --keys 1          # measure one viral link
  holdfast bench queue --duration 2m             # restart nodes meanwhile: no task may be lost`,
		Args:      cobra.ExactArgs(1),
		ValidArgs: workloadNames(),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := r.resolveFlags(args[0], cmd.Flags().Changed("keys")); err != nil {
				return err
			}
			if len(c.HTTPURLs) > 0 && args[0] != "rest-add" {
				return cli.UsageErrorf("--http-url is for rest-add")
			}
			return c.Connect(cmd.Context(), func(cl *client.Client) error { return runBench(cmd.Context(), c, cl, args[0], &r) })
		},
	}

	f := cmd.Flags()
	f.IntVar(&r.clients, "clients", 64, "number of concurrent clients")
	f.BoolVar(&r.fleet, "fleet", false, "give each client an SDK client and connections of its own, as separate processes have")
	f.IntVar(&r.keys, "keys", 0, "number of different counters, clients, sessions, users, links or queues (default 10000; 8 for queue, 16 for limit-lease, 100000 for session-create)")
	f.DurationVar(&r.duration, "duration", 10*time.Second, "how long to measure")
	f.DurationVar(&r.warmup, "warmup", 2*time.Second, "how long to run before measuring")
	f.Float64Var(&r.zipf, "zipf", 0, "Zipf exponent for the choice of keys, greater than 1; 0 chooses all keys equally often")
	f.StringVar(&r.resource, "resource", "", "use the existing policies of this resource instead of a temporary policy")
	f.DurationVar(&r.cached, "cached", 0, "with session-validate: accept cached results up to this age")
	f.StringSliceVar(&c.HTTPURLs, "http-url", nil, "with rest-add: base URLs of the nodes or of a load balancer (default: all nodes)")
	f.Float64Var(&r.rate, "rate", 0, "operations per second; 0 for as many as possible")
	return cmd
}

// resolveFlags sets the workload's default for --keys, and checks the flags.
func (r *benchRun) resolveFlags(name string, keysGiven bool) error {
	w, ok := workloads[name]
	if !ok {
		return cli.UsageErrorf("unknown workload %q: use %s", name, strings.Join(workloadNames(), ", "))
	}
	if !keysGiven {
		r.keys = w.keys
	}
	if name == "rest-add" { // HTTP/1.1 needs a connection for each call in flight
		r.fleet = true
	}

	switch {
	case r.clients < 1:
		return cli.UsageErrorf("--clients must be at least 1")
	case r.keys < 1:
		return cli.UsageErrorf("--keys must be at least 1")
	case r.duration <= 0:
		return cli.UsageErrorf("--duration must be greater than 0, for example 10s")
	case r.warmup < 0:
		return cli.UsageErrorf("--warmup must be 0 or more, for example 2s")
	case r.cached < 0:
		return cli.UsageErrorf("--cached must be 0 or more, for example 500ms")
	case r.cached > 0 && name != "session-validate":
		return cli.UsageErrorf("--cached is for session-validate")
	case r.fleet && !w.hasFleet:
		return cli.UsageErrorf("%s does not support --fleet: remove the flag", name)
	case r.zipf != 0 && !isAbove(r.zipf, 1):
		return cli.UsageErrorf("--zipf must be 0 or greater than 1")
	case r.rate != 0 && !isAbove(r.rate, 0):
		return cli.UsageErrorf("--rate must be a number of operations per second, or 0 for as many as possible")
	}

	return nil
}

// isAbove reports whether x is finite and larger than bound.
func isAbove(x, bound float64) bool { return x > bound && !math.IsInf(x, 1) }

func runBench(ctx context.Context, c *cli.CLI, cl *client.Client, name string, r *benchRun) (err error) {
	// With a heap ballast, the garbage collector runs only as often as in a service with a realistic heap.
	defer runtime.KeepAlive(make([]byte, 64<<20))

	if r.tls, err = c.PublicTLSConfig(ctx); err != nil {
		return err
	}

	closeFleet, err := r.dialFleet(ctx, c, cl)
	if err != nil {
		return err
	}
	defer closeFleet()

	do, cleanup, err := workloads[name].make(ctx, cl, r)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cleanup(context.WithoutCancel(ctx))) }()

	bar := c.Progress("measuring "+name, int64(r.warmup+r.duration))
	progressCtx, stop := context.WithCancel(ctx)
	go func() {
		for progressCtx.Err() == nil {
			bar.Add(int64(100 * time.Millisecond))
			time.Sleep(100 * time.Millisecond)
		}
	}()

	l := load.Workload{
		Concurrency: r.clients, Keys: r.keys, Warmup: r.warmup, Duration: r.duration, Zipf: r.zipf, PerSecond: r.rate,
		IsOutcomeUnknown: func(err error) bool { return errors.Is(err, client.ErrOutcomeUnknown) },
	}

	// These operations run locally and are so fast that timing each one would distort the result.
	if name == "limit-lease" || name == "flag-eval" || r.cached > 0 {
		l.SampleEvery = 64
	}

	meter := newCPUMeter(cl)
	l.OnBoundary = meter.read
	measured := l.Run(ctx, do)
	stop()
	bar.Done()

	if meter.err != nil {
		c.Warnf("cannot report the CPU time of the nodes: %v", meter.err)
	}
	if measured.SampleError != nil {
		fmt.Fprintln(c.Stderr, "example of an error:", measured.SampleError)
	}

	result := resultOf(name, r, measured)
	result.cpuPerOp = meter.perOp(measured)
	table := resultTable(name, r, measured)
	result.cpuPerOp.addTo(table)
	if r.tasks == nil {
		return c.PrintValue(result, table)
	}

	if result.TaskCounts, err = r.tasks.verify(context.WithoutCancel(ctx)); err != nil {
		return errors.Join(c.PrintValue(result, table), fmt.Errorf("cannot verify the benchmark's tasks: %w", err))
	}

	result.TaskCounts.addTo(table)
	return errors.Join(c.PrintValue(result, table), result.violation())
}

// dialFleet sets r.conns: first, and with --fleet a new client for each further caller.
func (r *benchRun) dialFleet(ctx context.Context, c *cli.CLI, first *client.Client) (closeFleet func(), _ error) {
	r.conns = []*client.Client{first}
	closeFleet = func() {
		for _, cl := range r.conns[1:] {
			_ = cl.Close() // the results are already known
		}
	}

	for r.fleet && len(r.conns) < r.clients {
		cl, err := c.Dial(ctx)
		if err != nil {
			closeFleet()
			return nil, fmt.Errorf("connect client %d of %d: %w", len(r.conns)+1, r.clients, err)
		}
		r.conns = append(r.conns, cl)
	}
	return closeFleet, nil
}

// clientOf returns the SDK client of a caller.
func (r *benchRun) clientOf(caller int) *client.Client { return r.conns[caller%len(r.conns)] }

func resultOf(name string, r *benchRun, measured load.Result) benchResult {
	micros := func(d time.Duration) float64 { return math.Round(float64(d)/100) / 10 }
	return benchResult{
		Workload: name, Clients: r.clients, Fleet: r.fleet, DurationS: measured.Duration.Seconds(), Ops: measured.Ops, OpsPerS: math.Round(measured.PerSecond),
		Errors: measured.Errors, Unknown: measured.Unknown, P50: micros(measured.P50), P95: micros(measured.P95), P99: micros(measured.P99), P999: micros(measured.P999),
	}
}

func resultTable(name string, r *benchRun, measured load.Result) *cli.Table {
	t := &cli.Table{Header: []string{"workload", "clients", "ops/s", "p50", "p95", "p99", "p99.9", "errors", "unknown"}}
	formatLatency := func(d time.Duration) string {
		if d < time.Millisecond {
			return d.Round(time.Nanosecond).String()
		}
		return d.Round(10 * time.Microsecond).String()
	}

	t.Add(name, strconv.Itoa(r.clients), fmt.Sprintf("%.0f", measured.PerSecond), formatLatency(measured.P50), formatLatency(measured.P95), formatLatency(measured.P99),
		formatLatency(measured.P999), strconv.FormatUint(measured.Errors, 10), strconv.FormatUint(measured.Unknown, 10))
	return t
}

// benchMixed makes each client cycle through the queue, limit-check, session-validate, link-redirect and flag-eval workloads.
func benchMixed(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	r.tasks = newQueueBench(cl, min(r.keys, benchQueues), r.stderr)
	works := []load.OpFunc{r.tasks.lifecycle}

	cleanups := []func(context.Context) error{r.tasks.cleanup}
	cleanupAll := func(ctx context.Context) (err error) {
		for _, cleanup := range cleanups {
			err = errors.Join(err, cleanup(ctx))
		}
		return err
	}

	for _, prepare := range []workload{benchCheck, benchValidate, benchRedirect, benchFlagEval} {
		do, cleanup, err := prepare(ctx, cl, r)
		if err != nil {
			return nil, nil, errors.Join(err, cleanupAll(context.WithoutCancel(ctx)))
		}
		works, cleanups = append(works, do), append(cleanups, cleanup)
	}

	opCounts := make([]int, r.clients)
	return func(ctx context.Context, caller, key int) error {
		do := works[(caller+opCounts[caller])%len(works)]
		opCounts[caller]++
		return do(ctx, caller, key)
	}, cleanupAll, nil
}

// keyNames returns the names of n clients. They are generated in advance to keep formatting out of the measurement.
func keyNames(n int) []string { return numbered("client-", n) }

// numbered returns n names that consist of prefix and a number from 0.
func numbered(prefix string, n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = prefix + strconv.Itoa(i)
	}
	return names
}
