package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/open-feature/flagd/core/pkg/evaluator"
	"github.com/open-feature/flagd/core/pkg/logger"
	flagdstore "github.com/open-feature/flagd/core/pkg/store"
	flagdsync "github.com/open-feature/flagd/core/pkg/sync"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
)

const (
	// changePause is the delay between a change reaching all SDKs and the next write.
	changePause = 50 * time.Millisecond
	// flagTimeout is how long an SDK may take to receive a given revision of the flags.
	flagTimeout = time.Minute
)

var flagKinds = []string{"static", "targeting", "fractional"}

// flagDefinition returns a unique flag definition of kind flagKinds[i%3].
func flagDefinition(i int) string {
	targeting := []string{
		`{}`,
		`{"if": [{"and": [{"ends_with": [{"var": "email"}, "@example.com"]}, {"in": [{"var": "plan"}, ["team", "pro"]]}]}, "on", "off"]}`,
		`{"fractional": [["on", 25], ["off", 75]]}`,
	}[i%len(flagKinds)]
	return fmt.Sprintf(`{"state": "ENABLED", "description": "feature %d", "variants": {"on": true, "off": false}, "defaultVariant": "off", "targeting": %s}`, i, targeting)
}

func flagKey(i int) string { return fmt.Sprint("feature-", i) }

// flagDocument returns a flagd document with the flags numbered first to end-1.
func flagDocument(first, end int) string {
	var members []string
	for i := first; i < end; i++ {
		members = append(members, fmt.Sprintf("%q: %s", flagKey(i), flagDefinition(i)))
	}
	return `{"flags": {` + strings.Join(members, ",") + `}}`
}

func waitForRevision(ctx context.Context, f *flags.Set, revision uint32) error {
	ctx, cancel := context.WithTimeout(ctx, flagTimeout)
	defer cancel()
	return f.WaitFor(ctx, revision)
}

// measureFlags measures evaluation speed, the propagation delay of changes, and the nodes' memory.
func (s *settings) measureFlags(ctx context.Context) error {
	if s.flags < 1 || s.sdks < 1 || s.rounds < 1 {
		return errors.New("-flags, -sdks and -rounds must be at least 1")
	}

	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	h.names = nil // a large heap slows down garbage collection, which would penalize the evaluator that allocates more
	var b strings.Builder
	for _, measure := range []func(context.Context, *holdfastPeer) (string, error){s.compareEvaluations, s.measureChanges, s.measureFlagMemory} {
		text, err := measure(ctx, h)
		if err != nil {
			return err
		}
		fmt.Println(text)
		fmt.Fprintln(&b, text)
	}

	fmt.Fprintf(&b, "%s; evaluations: %d rounds of %v each, medians.\n",
		s.origin, s.rounds, s.evaluationTime())
	if s.out != "" {
		return writeSection(s.out, "flags", b.String())
	}
	return nil
}

// evaluationTime returns how long to measure flag evaluations. A tenth of -duration is enough, because evaluations involve no disk
// or network and their speed varies little.
func (s *settings) evaluationTime() time.Duration { return s.duration / 10 }

// compareEvaluations compares the speed of flag evaluation in the SDK and in flagd, on one core.
func (s *settings) compareEvaluations(ctx context.Context, h *holdfastPeer) (string, error) {
	sdk := h.client.Flags().Set("evaluations", nil)
	text := flagDocument(0, len(flagKinds))
	written, err := sdk.Apply(ctx, text, nil)
	if err != nil {
		return "", err
	}

	log := logger.NewLogger(nil, false)
	state, err := flagdstore.NewStore(log, []string{"bench"})
	if err != nil {
		return "", err
	}

	flagd := evaluator.NewJSON(log, state)
	if err := errors.Join(flagd.SetState(flagdsync.DataSync{Source: "bench", FlagData: text}), waitForRevision(ctx, sdk, written.Revision)); err != nil {
		return "", err
	}

	var users []flags.Context
	for i, name := range keyNames(1000) {
		users = append(users, flags.Context{"targetingKey": name, "email": name + "@example.com", "plan": []string{"free", "pro"}[i%2]})
	}

	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	table := "| evaluation, one core | Holdfast | allocations | flagd | allocations | Holdfast vs. baseline |\n|" + strings.Repeat(" --- |", 6) + "\n"
	for i, kind := range flagKinds {
		key := flagKey(i)
		own := func(evalCtx flags.Context) string { return sdk.BoolDetails(ctx, key, false, evalCtx).Variant }

		peer := func(evalCtx flags.Context) string {
			_, variant, _, _, _ := flagd.ResolveBooleanValue(ctx, "", key, evalCtx) // an error yields an empty variant, caught below
			return variant
		}

		for _, evalCtx := range users {
			if got, want := own(evalCtx), peer(evalCtx); got != want || got == "" {
				return "", fmt.Errorf("the %s flag is %q for %v, but %q in flagd", kind, got, evalCtx, want)
			}
		}

		var times, allocations [2][]float64
		for range s.rounds {
			for j, evaluate := range []func(flags.Context) string{own, peer} {
				ns, n := evaluationCost(s.evaluationTime(), users, evaluate)
				times[j], allocations[j] = append(times[j], ns), append(allocations[j], n)
			}
		}

		table += fmt.Sprintf("| %s | %.0f ns | %.1f | %.0f ns | %.1f | %.1f× |\n", kind,
			median(times[0]), median(allocations[0]), median(times[1]), median(allocations[1]), median(times[1])/median(times[0]))
	}

	return table, ctx.Err()
}

// evaluationCost calls evaluate repeatedly for d, and returns the mean nanoseconds and allocations per call.
func evaluationCost(d time.Duration, users []flags.Context, evaluate func(flags.Context) string) (ns, allocations float64) {
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)

	n := 0
	begin := time.Now()
	for ; n == 0 || time.Since(begin) < d; n += len(users) {
		for _, evalCtx := range users {
			evaluate(evalCtx)
		}
	}

	elapsed := time.Since(begin)
	runtime.ReadMemStats(&after)
	return float64(elapsed) / float64(n), float64(after.Mallocs-before.Mallocs) / float64(n)
}

// measureChanges measures the time from the start of a write until the last SDK evaluates the new value.
func (s *settings) measureChanges(ctx context.Context, h *holdfastPeer) (string, error) {
	const project = "changes"
	arrivals := make(chan time.Time, s.sdks)
	for range s.sdks {
		c, err := client.Dial(ctx, client.Config{Addrs: []string{h.grpc}})
		if err != nil {
			return "", err
		}
		defer c.Close()

		if err := waitForRevision(ctx, c.Flags().Set(project, nil), 0); err != nil {
			return "", err
		}

		c.Flags().Set(project, nil).OnUpdate(func(u flags.Update) {
			if u.Revision > u.Previous.Revision {
				arrivals <- time.Now()
			}
		})
	}

	var delays []time.Duration
	for end := time.Now().Add(time.Duration(s.rounds) * s.duration); len(delays) == 0 || time.Now().Before(end); time.Sleep(changePause) {
		var cfg flags.Config
		if err := json.Unmarshal([]byte(flagDefinition(len(delays))), &cfg); err != nil {
			return "", err
		}

		begin := time.Now()
		timeout := time.After(flagTimeout)
		if _, err := h.client.Flags().Set(project, nil).Put(ctx, flagKey(0), cfg, nil); err != nil {
			return "", err
		}

		var last time.Duration
		for reached := range s.sdks {
			select {
			case at := <-arrivals:
				last = max(last, at.Sub(begin))
			case <-timeout:
				return "", fmt.Errorf("a change reached only %d of %d SDKs", reached, s.sdks)
			case <-ctx.Done():
				return "", ctx.Err()
			}
		}
		delays = append(delays, last)
	}

	slices.Sort(delays)
	n := len(delays)
	return fmt.Sprintf("Propagation latency, from the start of a write until all %d SDKs have the change: p50 %s, p99 %s, max %s (%d changes).\n",
		s.sdks, formatLatency(delays[n/2]), formatLatency(delays[n*99/100]), formatLatency(delays[n-1]), n), nil
}

// measureFlagMemory measures the memory of nodes before and after importing the number of flags given by -flags.
func (s *settings) measureFlagMemory(ctx context.Context, h *holdfastPeer) (string, error) {
	const batch = 2000
	before, err := h.memory(ctx)
	if err != nil {
		return "", err
	}

	begin := time.Now()
	for i := 0; i < s.flags; i += batch {
		if _, err := h.client.Flags().Set("memory", nil).Apply(ctx, flagDocument(i, min(i+batch, s.flags)), nil); err != nil {
			return "", err
		}
	}

	took := time.Since(begin)
	time.Sleep(s.warmup)
	after, err := h.memory(ctx)
	return fmt.Sprintf("Importing %d flags, a third of each kind, takes %v. The largest node then has %s; before, it had %s.\n",
		s.flags, took.Round(100*time.Millisecond), after, before), err
}
