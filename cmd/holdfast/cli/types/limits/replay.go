package limits

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/types/limits/replay"
)

// replayFlags contains the flags of limit replay.
type replayFlags struct {
	algorithm, key, calendar, policy string
	rate, burst                      uint32
	window                           float64
	top, callers                     int
	live                             bool
}

func newReplay(c *cli.CLI) *cobra.Command {
	var r replayFlags
	cmd := &cobra.Command{
		Use:   "replay FILE",
		Short: "Show which requests in an access log a limit would have denied",
		Long: `replay reads an access log in Combined Log Format and decides for every request whether the given limit would have
allowed it at that time. It runs the same code as a cluster, but needs none. Requests are sorted by time. Fixed windows
are aligned to the Unix epoch. If FILE is -, the command reads standard input.

With --live, replay ignores the times and sends every request as a check to the running cluster, as fast as the cluster
responds. It creates a temporary policy for this, unless you choose an existing one with --policy.`,
		Example: `  holdfast limit replay access.log --algorithm fixed_window --rate 10 --window 60 --key ip
  holdfast limit replay access.log --rate 30 --window 60 --burst 60 -o json
  holdfast limit replay access.log --rate 100 --window 1 --live`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if r.calendar != "" && !cmd.Flags().Changed("window") {
				r.window = 0 // the default applies without --calendar only
			}
			return runReplay(cmd.Context(), c, &r, args[0])
		},
	}

	f := cmd.Flags()
	f.StringVar(&r.algorithm, "algorithm", "token_bucket", "token_bucket, sliding_window, sliding_log, fixed_window or leaky_bucket")
	f.Uint32Var(&r.rate, "rate", 0, "requests per window")
	r.window = 60
	f.Var((*cli.Seconds)(&r.window), "window", "length of the window")
	f.Uint32Var(&r.burst, "burst", 0, "requests allowed at once, for token_bucket (default: the rate) and leaky_bucket (default: 1)")
	f.StringVar(&r.calendar, "calendar", "", "for fixed_window, instead of --window: minute, hour, day, week, month or year in UTC")
	f.StringVar(&r.key, "key", "ip", "what identifies a client: ip, user, path or user-agent")
	f.IntVar(&r.top, "top", 10, "number of clients to list, those with the most denied requests first")
	f.BoolVar(&r.live, "live", false, "send every request as a check to the running cluster")
	f.StringVar(&r.policy, "policy", "", "with --live: id or name of an existing policy to apply")
	f.IntVar(&r.callers, "callers", 256, "with --live: number of concurrent checks")
	return cmd
}

// readRequests reads the log in a file, or standard input if the path is -.
func readRequests(c *cli.CLI, path, key string) ([]replay.Request, int, error) {
	var in io.Reader = os.Stdin
	var size int64

	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return nil, 0, cli.UsageErrorf("%w", err)
		}
		defer f.Close()

		in = f
		info, err := f.Stat()
		if err != nil {
			return nil, 0, cli.UsageErrorf("%w", err)
		}
		if info.IsDir() {
			return nil, 0, cli.UsageErrorf("%s is a directory: name an access log in it, or - for standard input", path)
		}
		size = info.Size()
	}

	bar := c.Progress("reading", size)
	defer bar.Done()

	list, skipped, err := replay.Read(in, key, func(bytes int) error {
		bar.Add(int64(bytes))
		return nil
	})
	if err != nil {
		return nil, 0, fmt.Errorf("%s: %w", path, err)
	}
	return list, skipped, nil
}

// verdict is the result of limit replay.
type verdict struct {
	replay.Result
	// With --live:
	Errors    int     `json:"errors,omitempty"`
	Seconds   float64 `json:"seconds,omitempty"`
	PerSecond float64 `json:"per_second,omitempty"`
}

func runReplay(ctx context.Context, c *cli.CLI, r *replayFlags, path string) error {
	if !slices.Contains(replay.Keys(), r.key) {
		return cli.UsageErrorf("--key %q: use ip, user, path or user-agent", r.key)
	}
	if r.policy != "" && !r.live {
		return cli.UsageErrorf("--policy needs --live: without a cluster, set the limit with --rate and --window")
	}
	if r.top < 0 {
		return cli.UsageErrorf("--top must be 0 or more")
	}
	if r.callers < 1 {
		return cli.UsageErrorf("--callers must be at least 1")
	}

	if r.rate == 0 && r.policy == "" {
		return cli.UsageErrorf("no limit given: use --rate N, the number of requests per window")
	}
	if r.rate != 0 && r.policy != "" {
		return cli.UsageErrorf("use --rate or --policy, not both: a policy has its own rate")
	}

	var limiter *replay.Limiter
	if r.policy == "" {
		var err error
		limiter, err = replay.NewLimiter(replay.Limit{Algorithm: r.algorithm, Calendar: r.calendar, Rate: r.rate, Burst: r.burst, Window: r.window}, "--")
		if err != nil {
			return cli.UsageErrorf("%w", err)
		}
	}

	requests, skipped, err := readRequests(c, path, r.key)
	if err != nil {
		return err
	}

	v := &verdict{Result: replay.Result{Skipped: skipped}}
	if r.live {
		err = replayLive(ctx, c, r, requests, v)
	} else {
		replayPast(c, limiter, requests, v)
	}

	if err != nil {
		return err
	}

	v.Finish(r.top)
	return c.PrintValue(v, v.table())
}

// replayPast decides with the timestamps of the log.
func replayPast(c *cli.CLI, limiter *replay.Limiter, requests []replay.Request, v *verdict) {
	bar := c.Progress("deciding", int64(len(requests)))
	defer bar.Done()
	for _, q := range requests {
		v.Count(q, limiter.Allow(q))
		bar.Add(1)
	}
}

// replayLive sends a check to the cluster for every request.
func replayLive(ctx context.Context, c *cli.CLI, r *replayFlags, requests []replay.Request, v *verdict) (err error) {
	cl, err := c.Dial(ctx)
	if err != nil {
		return err
	}
	defer func() { err = cli.WithExitCode(errors.Join(err, cl.Close())) }()

	policies := pb.NewPoliciesClient(cl.Conn())
	name := r.policy
	about := func(q replay.Request) limits.Request { return limits.Request{Client: q.Client} }

	if name != "" {
		p, err := policies.GetPolicy(ctx, &pb.GetPolicyRequest{PolicyId: name})
		if err != nil {
			return err
		}

		switch {
		case p.Scope == "ip" && r.key == "ip":
			about = func(q replay.Request) limits.Request { return limits.Request{IP: q.Client} }
		case p.Scope == "resource" && r.key == "path":
			about = func(q replay.Request) limits.Request { return limits.Request{Resource: q.Client} }
		}
	} else {
		p, err := policies.CreatePolicy(ctx, &pb.CreatePolicyRequest{
			Name: "replay-" + strconv.FormatInt(time.Now().UnixNano(), 36), Algorithm: r.algorithm, RateLimit: r.rate,
			TimeWindow: r.window, BurstCapacity: r.burst, Calendar: r.calendar, Description: "created by holdfast limit replay --live",
		})
		if err != nil {
			return err
		}
		defer func() {
			_, deleteErr := policies.DeletePolicy(context.WithoutCancel(ctx), &pb.DeletePolicyRequest{PolicyId: p.PolicyId})
			err = errors.Join(err, deleteErr)
		}()
		name = p.PolicyId
	}

	bar := c.Progress("checking", int64(len(requests)))
	defer bar.Done()

	next := make(chan replay.Request)
	var mu sync.Mutex
	var failure error
	var callers sync.WaitGroup
	begin := time.Now()

	for range r.callers {
		callers.Go(func() {
			for q := range next {
				m := about(q)
				m.Policies = []string{name}
				d, err := cl.Limits().Check(ctx, m)

				mu.Lock()
				if err != nil {
					v.Errors++
					failure = err
				} else {
					v.Count(q, d.Allowed)
				}

				mu.Unlock()
				bar.Add(1)
			}
		})
	}

	for _, q := range requests {
		if q.Client == "" {
			q.Client = "-"
		}

		select {
		case next <- q:
			continue
		case <-ctx.Done():
		}
		break
	}

	close(next)
	callers.Wait()
	v.Seconds = time.Since(begin).Seconds()
	v.PerSecond = math.Round(float64(v.Requests) / v.Seconds)

	if v.Requests == 0 && failure != nil {
		return failure
	}
	if failure != nil {
		fmt.Fprintf(c.Stderr, "%d checks failed; last error: %v\n", v.Errors, failure)
	}
	return ctx.Err()
}

func (v *verdict) table() *cli.Table {
	share := func(n int) string {
		if v.Requests == 0 {
			return ""
		}
		return fmt.Sprintf("%.1f %%", 100*float64(n)/float64(v.Requests))
	}

	t := &cli.Table{}
	t.Add("requests", strconv.Itoa(v.Requests))
	t.Add("clients", strconv.Itoa(v.Clients))
	t.Add("allowed", strconv.Itoa(v.Allowed), share(v.Allowed))
	t.Add("denied", strconv.Itoa(v.Denied), share(v.Denied))

	if v.Skipped > 0 {
		t.Add("unreadable lines", strconv.Itoa(v.Skipped))
	}
	if v.Seconds > 0 {
		t.Add("time", fmt.Sprintf("%.2f s", v.Seconds), fmt.Sprintf("%.0f/s", v.PerSecond))
	}

	if len(v.TopDenied) > 0 {
		t.Add()
		t.Add("CLIENT", "DENIED", "FIRST", "LAST")

		for _, d := range v.TopDenied {
			name := d.Client
			if len(name) > 60 {
				name = name[:57] + "..."
			}
			t.Add(name, strconv.Itoa(d.Denied), d.First.Format(time.RFC3339), d.Last.Format(time.RFC3339))
		}
	}

	return t
}
