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
	"github.com/holdfastdb/holdfast/client"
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
	var opts replayFlags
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
			if opts.calendar != "" && !cmd.Flags().Changed("window") {
				opts.window = 0 // --calendar replaces the default window
			}
			return runReplay(cmd.Context(), c, &opts, args[0])
		},
	}

	f := cmd.Flags()
	f.StringVar(&opts.algorithm, "algorithm", "token_bucket", "token_bucket, sliding_window, sliding_log, fixed_window or leaky_bucket")
	f.Uint32Var(&opts.rate, "rate", 0, "requests per window")
	opts.window = 60
	f.Var((*cli.Seconds)(&opts.window), "window", "length of the window")
	f.Uint32Var(&opts.burst, "burst", 0, "requests allowed at once, for token_bucket (default: the rate) and leaky_bucket (default: 1)")
	f.StringVar(&opts.calendar, "calendar", "", "for fixed_window, instead of --window: minute, hour, day, week, month or year in UTC")
	f.StringVar(&opts.key, "key", "ip", "what identifies a client: ip, user, path or user-agent")
	f.IntVar(&opts.top, "top", 10, "number of clients to list, those with the most denied requests first")
	f.BoolVar(&opts.live, "live", false, "send every request as a check to the running cluster")
	f.StringVar(&opts.policy, "policy", "", "with --live: id or name of an existing policy to apply")
	f.IntVar(&opts.callers, "callers", 256, "with --live: number of concurrent checks")
	return cmd
}

// readRequests parses the access log at path, or standard input if path is "-". It also returns the number of unparsable lines.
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

// replayReport is the result of limit replay.
type replayReport struct {
	replay.Result
	// The remaining fields are set only with --live.
	Errors    int     `json:"errors,omitempty"`
	Seconds   float64 `json:"seconds,omitempty"`
	PerSecond float64 `json:"per_second,omitempty"`
}

func runReplay(ctx context.Context, c *cli.CLI, opts *replayFlags, path string) error {
	if !slices.Contains(replay.Keys(), opts.key) {
		return cli.UsageErrorf("--key %q: use ip, user, path or user-agent", opts.key)
	}
	if opts.policy != "" && !opts.live {
		return cli.UsageErrorf("--policy needs --live: without a cluster, set the limit with --rate and --window")
	}
	if opts.top < 0 {
		return cli.UsageErrorf("--top must be 0 or more")
	}
	if opts.callers < 1 {
		return cli.UsageErrorf("--callers must be at least 1")
	}

	if opts.rate == 0 && opts.policy == "" {
		return cli.UsageErrorf("no limit given: use --rate N, the number of requests per window")
	}
	if opts.rate != 0 && opts.policy != "" {
		return cli.UsageErrorf("use --rate or --policy, not both: a policy has its own rate")
	}

	var limiter *replay.Limiter
	if opts.policy == "" {
		var err error
		limiter, err = replay.NewLimiter(replay.Limit{Algorithm: opts.algorithm, Calendar: opts.calendar, Rate: opts.rate, Burst: opts.burst, Window: opts.window}, "--")
		if err != nil {
			return cli.UsageErrorf("%w", err)
		}
	}

	requests, skipped, err := readRequests(c, path, opts.key)
	if err != nil {
		return err
	}

	report := &replayReport{Result: replay.Result{Skipped: skipped}}
	if opts.live {
		err = c.Connect(ctx, func(cl *client.Client) error { return replayLive(ctx, c, cl, opts, requests, report) })
	} else {
		replayOffline(c, limiter, requests, report)
	}
	if err != nil {
		return err
	}

	report.Finish(opts.top)
	return c.PrintValue(report, report.table())
}

// replayOffline checks each request against a local limiter, at the time that the access log records for the request.
func replayOffline(c *cli.CLI, limiter *replay.Limiter, requests []replay.Request, report *replayReport) {
	bar := c.Progress("deciding", int64(len(requests)))
	defer bar.Done()
	for _, req := range requests {
		report.Count(req, limiter.Allow(req))
		bar.Add(1)
	}
}

// replayLive sends a check to the cluster for every request.
func replayLive(ctx context.Context, c *cli.CLI, cl *client.Client, opts *replayFlags, requests []replay.Request, report *replayReport) (err error) {
	policies := pb.NewPoliciesClient(cl.Conn())
	name := opts.policy
	toCheck := func(req replay.Request) limits.Request { return limits.Request{Client: req.Client} }

	if name != "" {
		p, err := policies.GetPolicy(ctx, &pb.GetPolicyRequest{PolicyId: name})
		if err != nil {
			return err
		}

		// If the policy is keyed by IP address or resource, pass the value selected by --key in that field rather than as the client
		// id.
		switch {
		case p.Scope == "ip" && opts.key == "ip":
			toCheck = func(req replay.Request) limits.Request { return limits.Request{IP: req.Client} }
		case p.Scope == "resource" && opts.key == "path":
			toCheck = func(req replay.Request) limits.Request { return limits.Request{Resource: req.Client} }
		}
	} else {
		p, err := policies.CreatePolicy(ctx, &pb.CreatePolicyRequest{
			Name: "replay-" + strconv.FormatInt(time.Now().UnixNano(), 36), Algorithm: opts.algorithm, RateLimit: opts.rate,
			TimeWindow: opts.window, BurstCapacity: opts.burst, Calendar: opts.calendar, Description: "created by holdfast limit replay --live",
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

	pending := make(chan replay.Request)
	var mu sync.Mutex
	var lastErr error
	var callers sync.WaitGroup
	begin := time.Now()

	for range opts.callers {
		callers.Go(func() {
			for req := range pending {
				check := toCheck(req)
				check.Policies = []string{name}
				d, err := cl.Limits().Check(ctx, check)

				mu.Lock()
				if err != nil {
					report.Errors++
					lastErr = err
				} else {
					report.Count(req, d.Allowed)
				}
				mu.Unlock()

				bar.Add(1)
			}
		})
	}

	for _, req := range requests {
		if req.Client == "" {
			req.Client = "-"
		}

		select {
		case pending <- req:
			continue
		case <-ctx.Done():
		}
		break
	}

	close(pending)
	callers.Wait()
	report.Seconds = time.Since(begin).Seconds()
	report.PerSecond = math.Round(float64(report.Requests) / report.Seconds)

	if report.Requests == 0 && lastErr != nil {
		return lastErr
	}
	if lastErr != nil {
		fmt.Fprintf(c.Stderr, "%d checks failed; last error: %v\n", report.Errors, lastErr)
	}
	return ctx.Err()
}

func (report *replayReport) table() *cli.Table {
	percent := func(n int) string {
		if report.Requests == 0 {
			return ""
		}
		return fmt.Sprintf("%.1f %%", 100*float64(n)/float64(report.Requests))
	}

	t := &cli.Table{}
	t.Add("requests", strconv.Itoa(report.Requests))
	t.Add("clients", strconv.Itoa(report.Clients))
	t.Add("allowed", strconv.Itoa(report.Allowed), percent(report.Allowed))
	t.Add("denied", strconv.Itoa(report.Denied), percent(report.Denied))

	if report.Skipped > 0 {
		t.Add("unreadable lines", strconv.Itoa(report.Skipped))
	}
	if report.Seconds > 0 {
		t.Add("time", fmt.Sprintf("%.2f s", report.Seconds), fmt.Sprintf("%.0f/s", report.PerSecond))
	}

	if len(report.TopDenied) > 0 {
		t.Add()
		t.Add("CLIENT", "DENIED", "FIRST", "LAST")

		for _, d := range report.TopDenied {
			name := d.Client
			if len(name) > 60 {
				name = name[:57] + "..."
			}
			t.Add(name, strconv.Itoa(d.Denied), d.First.Format(time.RFC3339), d.Last.Format(time.RFC3339))
		}
	}

	return t
}
