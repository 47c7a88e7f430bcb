// Command bench compares Holdfast with etcd, Redis, Valkey, flagd, NATS, Postfix, tusd, PostgreSQL, DuckDB, Prometheus, VictoriaMetrics and
// Lucene. It runs the same workload on each system in turn, on the same machine, and prints a table.
//
// The -work flag selects a benchmark. A benchmark starts its servers as child processes, measures them for several rounds, and
// reports the medians. A "peer" is a system under test, and a "caller" is a goroutine that generates load. A peer that is available
// as a Go library runs in a child process of this same binary, started with one of the -serve flags.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/holdfastdb/holdfast/internal/load"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:])
	stop()
	if err != nil && !errors.Is(err, context.Canceled) {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// settings contains the values of the flags.
type settings struct {
	origin                string // machine, date and commit; printed below each table
	dir, out, otherBinary string
	duration, warmup      time.Duration
	rounds                int
	systems               []string
	shards, links         int
	flags, sdks           int
	backlog, burst        int
	nodes, queues         int
	sessions, views       int
	workload              string
	clients, events       int
	rows                  int
	only                  *regexp.Regexp
}

func run(ctx context.Context, args []string) error {
	var s settings
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	serve := flags.Int("serve-etcd", -1, "internal: run etcd node `N` in this process")
	flags.StringVar(&s.dir, "dir", "", "data directory of all servers (default: a temporary directory)")
	flags.StringVar(&s.out, "out", "", "Markdown `file` in which to replace the results for the same settings")
	flags.DurationVar(&s.duration, "duration", 10*time.Second, "length of each measurement")
	flags.DurationVar(&s.warmup, "warmup", 2*time.Second, "how long to run before each measurement")
	flags.IntVar(&s.rounds, "rounds", 3, "number of measurements of each system; the result is the median")
	flags.IntVar(&s.shards, "shards", defaultShards, "number of shards of the Holdfast cluster")
	flags.IntVar(&s.links, "links", manyKeys, "with -work links: number of links to visit")
	flags.IntVar(&s.flags, "flags", 100_000, "with -work flags: number of flags whose memory is measured; with -work console: number of flags")
	flags.IntVar(&s.sdks, "sdks", 200, "with -work flags: number of SDKs that a change must reach")
	flags.IntVar(&s.backlog, "backlog", 1_000_000, "with -work queues: number of tasks in the long queue; with -work console: in all queues")
	flags.IntVar(&s.burst, "burst", 100_000, "with -work queues: number of tasks that are due at once")
	flags.StringVar(&s.workload, "workload", "limit-check", "with -work shards or splits: workload of holdfast bench")
	flags.IntVar(&s.clients, "clients", manyCallers, "with -work shards or splits: number of clients of holdfast bench")
	flags.IntVar(&s.nodes, "nodes", 9, "with -work console: number of nodes")
	flags.IntVar(&s.queues, "queues", 1000, "with -work console: number of queues")
	flags.IntVar(&s.sessions, "sessions", manyKeys, "with -work console: number of sessions")
	flags.IntVar(&s.views, "views", 200, "with -work console: requests for each page")
	flags.IntVar(&s.events, "events", 10_000_000, "with -work activity: number of events to query")
	flags.IntVar(&s.rows, "rows", 20_000_000, "with -work large: number of sessions, and of links")
	s.only = regexp.MustCompile("")
	flags.TextVar(s.only, "only", s.only, "with -work against, background or large: measure only the rows whose name matches this `regexp`")
	flags.StringVar(&s.otherBinary, "other", "", "with -work against: the holdfast `program` to compare this build with")

	natsFile := flags.String("serve-nats", "", "internal: run a NATS server with the configuration in `FILE`")
	bare := flags.String("serve-302", "", "internal: respond to all HTTP requests to `ADDR` with a redirect")
	constant := flags.String("serve-constant", "", "internal: respond to all HTTP requests to `ADDR` with the same suggestions")
	tusd := flags.String("serve-tusd", "", "internal: run tusd at `ADDR`, on the bucket at AWS_ENDPOINT_URL")
	copies := flags.String("serve-copies", "", "internal: write each body that is sent to `ADDR` to three files in -dir")
	work := flags.String("work", "limits", "what to measure: "+strings.Join(slices.Sorted(maps.Keys(benchmarks)), ", "))
	systems := flags.String("systems", "holdfast,etcd,redis", "systems to measure, in this order; only for limits and sessions")

	if err := flags.Parse(args); err != nil {
		return err
	}
	if *serve >= 0 {
		return serveEtcd(ctx, *serve, 3, s.dir)
	}
	if *natsFile != "" {
		return serveNATS(ctx, *natsFile)
	}
	if *bare != "" {
		return serve302(ctx, *bare)
	}

	if *constant != "" {
		return serveConstant(ctx, *constant)
	}
	if *tusd != "" {
		return serveTusd(ctx, *tusd)
	}
	if *copies != "" {
		return serveCopies(ctx, *copies, s.dir)
	}

	s.origin = origin(ctx)
	s.systems = strings.Split(*systems, ",")

	if s.dir == "" {
		temporary, err := os.MkdirTemp("", "holdfast-bench-*")
		if err != nil {
			return err
		}
		defer func() { _ = os.RemoveAll(temporary) }()
		s.dir = temporary
	}

	measure, ok := benchmarks[*work]
	if !ok {
		return fmt.Errorf("unknown workload %q: see -work in -help", *work)
	}
	return measure(&s, ctx)
}

// benchmarks lists the values of -work.
var benchmarks = map[string]func(*settings, context.Context) error{
	"activity":      (*settings).measureActivity,
	"against":       (*settings).measureAgainst,
	"background":    (*settings).measureBackground,
	"bulk":          (*settings).measureBulk,
	"console":       (*settings).measureConsole,
	"counters":      (*settings).measureCounters,
	"files":         (*settings).measureFiles,
	"flags":         (*settings).measureFlags,
	"fleet":         (*settings).measureFleet,
	"large":         (*settings).measureLarge,
	"limits":        (*settings).measureLimits,
	"links":         (*settings).measureLinks,
	"metrics":       (*settings).measureMetrics,
	"notifications": (*settings).measureNotifications,
	"queues":        (*settings).measureQueues,
	"resp":          (*settings).measureRESP,
	"scaleout":      (*settings).measureScaleOut,
	"sessions":      (*settings).measureSessions,
	"shards":        (*settings).measureShards,
	"splits":        (*settings).measureSplits,
	"sqs":           (*settings).measureSQS,
	"suggest":       (*settings).measureSuggest,
	"tls":           (*settings).measureTLS,
}

// manyKeys is the number of distinct keys, such as rate-limited clients or sessions, in the large workloads.
const manyKeys = 1_000_000

// system is Holdfast or a baseline, with the operations to measure and their results.
type system struct {
	name        string
	check       load.OpFunc // an exact, durable rate-limit decision
	serialWrite load.OpFunc // the fastest durable write of the system, for measurements with one caller
	// sessions fills in the operations of a sessionStore for this system.
	sessions          func(*sessionStore)
	close             func()
	concurrentResults []load.Result // results with many callers, by round
	serialResults     []load.Result // results with one caller, by round
}

// start starts the systems listed in -systems. h is nil if Holdfast is not among them. On an error, start also returns the systems
// that are already running, so that the caller can close them.
func (s *settings) start(ctx context.Context) (systems []*system, h *holdfastPeer, err error) {
	for _, name := range s.systems {
		switch name {
		case "holdfast":
			if h, err = startHoldfast(ctx, s.dir, s.shards); err != nil {
				return systems, nil, err
			}
			systems = append(systems, &system{name: name, check: h.check, serialWrite: h.check, sessions: h.sessions, close: h.close})
		case "etcd":
			p, err := startEtcd(ctx, s.dir)
			if err != nil {
				return systems, h, err
			}
			systems = append(systems, &system{name: name, check: p.increment, serialWrite: p.put, sessions: p.sessions, close: p.close})
		case "redis":
			p, err := startRedis(ctx, s.dir)
			if err != nil {
				return systems, h, err
			}
			systems = append(systems, &system{name: name, check: p.check, serialWrite: p.check, sessions: p.sessions, close: p.close})
		default:
			return systems, h, fmt.Errorf("unknown system %q: use holdfast, etcd or redis", name)
		}
	}

	return systems, h, nil
}

// measureLimits compares the throughput and latency of rate-limit checks across the systems listed in -systems.
func (s *settings) measureLimits(ctx context.Context) error {
	systems, h, err := s.start(ctx)
	stop := func(which func(*system) bool) {
		for _, sys := range systems {
			if which(sys) && sys.close != nil {
				sys.close()
				sys.close = nil
			}
		}
	}

	defer stop(func(*system) bool { return true })
	if err != nil {
		return err
	}

	if h != nil {
		fmt.Println("holdfast  creating 1,000,000 counters")
		if err := inParallel(manyKeys, func(i int) error { return h.check(ctx, 0, i) }); err != nil {
			return err
		}
	}

	many := load.Workload{Concurrency: 256, Keys: manyKeys, Warmup: s.warmup, Duration: s.duration}
	one := load.Workload{Concurrency: 1, Keys: manyKeys, Warmup: s.warmup, Duration: s.duration}

	few := load.Workload{Concurrency: 256, Keys: 10_000, Warmup: s.warmup, Duration: s.duration}
	t := &report{settings: s, systems: systems}
	for round := range s.rounds {
		if h != nil {
			t.fewKeys = append(t.fewKeys, few.Run(ctx, h.check))
			fmt.Printf("round %d  holdfast  check, 10,000 keys  %s\n", round+1, describe(t.fewKeys[round]))
		}

		for _, sys := range systems {
			sys.concurrentResults = append(sys.concurrentResults, many.Run(ctx, sys.check))
			fmt.Printf("round %d  %-8s  check, 256 clients  %s\n", round+1, sys.name, describe(sys.concurrentResults[round]))
			sys.serialResults = append(sys.serialResults, one.Run(ctx, sys.serialWrite))
			fmt.Printf("round %d  %-8s  one client          %s\n", round+1, sys.name, describe(sys.serialResults[round]))
			if ctx.Err() != nil {
				return ctx.Err()
			}
		}
	}

	if h != nil {
		stop(func(sys *system) bool { return sys.name != "holdfast" }) // even idle servers use CPU time
		if err := t.measureHoldfastOnly(ctx, h); err != nil {
			return err
		}
	}

	text := t.markdown()
	fmt.Print("\n", text)
	if s.out != "" {
		return writeSection(s.out, "limits", text)
	}
	return nil
}

// describe formats a result for the progress output.
func describe(r load.Result) string {
	text := fmt.Sprintf("%9.0f/s  p50 %8v  p99 %8v  max %8v", r.PerSecond,
		r.P50.Round(time.Microsecond), r.P99.Round(time.Microsecond), r.Max.Round(time.Microsecond))
	if r.Errors+r.Unknown > 0 {
		text += fmt.Sprintf("  %d errors, for example: %v", r.Errors+r.Unknown, r.SampleError)
	}
	return text
}

func perSecond(r load.Result) float64 { return r.PerSecond }
func p50(r load.Result) float64       { return float64(r.P50) }
func p99(r load.Result) float64       { return float64(r.P99) }

// medianOf returns the median of a value over all rounds.
func medianOf[R any](rounds []R, value func(R) float64) float64 {
	values := make([]float64, len(rounds))
	for i, r := range rounds {
		values[i] = value(r)
	}
	return median(values)
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}
