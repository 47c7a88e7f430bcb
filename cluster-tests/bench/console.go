package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	viewers           = 100
	consoleLinks      = 1000
	targetPageLatency = 50 * time.Millisecond
	// pageBudget limits the time spent measuring a slow page.
	pageBudget = 5 * time.Second
)

// measureConsole measures page latency on a large cluster, and the CPU cost of browsers that keep console pages open (viewers).
func (s *settings) measureConsole(ctx context.Context) error {
	h, err := startCluster(ctx, s.dir, s.nodes, s.shards, true)
	if err != nil {
		return err
	}
	defer h.close()

	if err := s.fillConsole(ctx, h); err != nil {
		return err
	}

	v, err := h.newViewer(ctx, h.config.APIKey)
	if err != nil {
		return err
	}

	time.Sleep(2 * s.duration) // wait for compactions to finish
	var b strings.Builder
	for _, measure := range []func(context.Context, *holdfastPeer, *viewer) (string, error){s.measurePages, measureSearch, measureFirstView, s.measureViewers} {
		text, err := measure(ctx, h, v)
		if err != nil {
			return err
		}
		fmt.Println(text)
		fmt.Fprintln(&b, text)
	}

	fmt.Fprintf(&b, "%s; %d nodes, %d shards, %d flags, %d sessions, %d links, %d queues with %d tasks, half of them in one queue.\n",
		s.origin, s.nodes, s.shards, s.flags, s.sessions, consoleLinks, s.queues, s.backlog)
	if s.out == "" {
		return nil
	}
	return writeSection(s.out, "console", b.String())
}

// fillConsole creates the flags, tasks, sessions, links and rate-limit counters that the console pages display.
func (s *settings) fillConsole(ctx context.Context, h *holdfastPeer) error {
	fmt.Printf("creating %d flags\n", s.flags)
	const batch = 2000
	for i := 0; i < s.flags; i += batch {
		if _, err := h.client.Flags().Set("default", nil).Apply(ctx, flagDocument(i, min(i+batch, s.flags)), nil); err != nil {
			return err
		}
	}

	fmt.Printf("creating %d tasks\n", s.backlog)
	perQueue := s.backlog / 2 / s.queues
	for i := range s.queues {
		n := perQueue
		if i == 0 {
			n = s.backlog - perQueue*(s.queues-1)
		}
		if err := h.queue(fmt.Sprintf("queue-%04d", i)).fill(ctx, n, time.Time{}); err != nil {
			return err
		}
	}

	fmt.Printf("creating %d sessions\n", s.sessions)

	// Use 8 × 256 goroutines, because batching is only efficient with many concurrent requests per shard.
	const parts = 8
	var g errgroup.Group
	for part := range parts {
		g.Go(func() error {
			return inParallel((s.sessions+parts-1-part)/parts, func(i int) error {
				_, err := h.login(ctx, fmt.Sprint("user-", i*parts+part))
				return err
			})
		})
	}

	if err := g.Wait(); err != nil {
		return err
	}

	return inParallel(consoleLinks, func(i int) error {
		_, err := h.client.Links().Create(ctx, fmt.Sprint("https://example.com/", i), nil)
		return errors.Join(err, h.check(ctx, 0, i))
	})
}

// measurePages returns a latency table with one row per console path. Requests cycle through the URLs found for that path.
func (s *settings) measurePages(ctx context.Context, _ *holdfastPeer, v *viewer) (string, error) {
	pages, err := v.crawl(ctx, "./", "search?q=user-1", "queue?queue=queue-0000")
	if err != nil {
		return "", err
	}

	fmt.Printf("measuring %d pages\n", len(pages))
	var b strings.Builder
	fmt.Fprintf(&b, "| page | requests | incomplete | p50 | p99 |\n|%s\n", strings.Repeat(" --- |", 5))

	pagesOnTarget := 0
	for _, path := range slices.Sorted(maps.Keys(pages)) {
		var times []time.Duration
		incomplete := 0
		for begin := time.Now(); len(times) == 0 || (len(times) < s.views && time.Since(begin) < pageBudget); {
			page, err := v.get(ctx, pages[path][len(times)%len(pages[path])], false)
			if err != nil {
				return "", err
			}
			if times = append(times, page.latency); !page.complete {
				incomplete++
			}
		}

		slices.Sort(times)
		n := len(times)

		p99Latency := times[(n*99+99)/100-1]
		if p99Latency <= targetPageLatency && incomplete == 0 {
			pagesOnTarget++
		}
		fmt.Fprintf(&b, "| `%s` | %d | %d | %s | %s |\n", path, n, incomplete, formatLatency(times[n/2]), formatLatency(p99Latency))
	}

	fmt.Fprintf(&b, "\n%d of %d pages are always complete and meet the target of %v at p99.\n", pagesOnTarget, len(pages), targetPageLatency)
	return b.String(), nil
}

// measureSearch measures the worst-case latency of the first page of session search results: no session matches, so the call scans
// up to its limit.
func measureSearch(ctx context.Context, _ *holdfastPeer, v *viewer) (string, error) {
	times := make([]time.Duration, 21)
	for i := range times {
		page, err := v.get(ctx, "session-search?ip_range=198.51.100.0/24", false)
		if err != nil {
			return "", err
		}
		if !page.complete {
			return "", errors.New("the first page of a session search is incomplete")
		}
		times[i] = page.latency
	}

	slices.Sort(times)
	return fmt.Sprintf("The first page of a session search without a match takes %s, and at most %s in %d requests. The target is 200ms.\n",
		formatLatency(times[len(times)/2]), formatLatency(times[len(times)-1]), len(times)), nil
}

// measureFirstView reports the number of requests and bytes needed to load the overview page with an empty cache.
func measureFirstView(ctx context.Context, _ *holdfastPeer, v *viewer) (string, error) {
	page, err := v.get(ctx, "./", false)
	if err != nil {
		return "", err
	}

	assets := urlsIn(page.body, assetTag)
	size := page.size
	for _, at := range assets {
		asset, err := v.get(ctx, at, false)
		if err != nil {
			return "", err
		}
		size += asset.size
	}

	return fmt.Sprintf("The first view takes %d requests and %.1f KB, before the event stream. The target is 3 requests and 60 KB.\n",
		1+len(assets), float64(size)/1000), nil
}

// measureViewers compares the nodes' CPU usage with and without browsers that watch live pages.
func (s *settings) measureViewers(ctx context.Context, h *holdfastPeer, v *viewer) (string, error) {
	page, err := v.get(ctx, "./", false)
	sections := urlsIn(sectionNav.Find(page.body), linkTag)
	if len(sections) == 0 {
		return "", errors.Join(errors.New("the overview has no navigation"), err)
	}

	time.Sleep(s.warmup)
	length := 2 * s.duration
	idle, err := cpuPercentages(h, length)
	if err != nil {
		return "", err
	}

	var watching sync.WaitGroup
	defer watching.Wait()

	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	var refreshes atomic.Int64
	for i := range viewers {
		key, err := h.client.Keys().Create(ctx, fmt.Sprint("viewer-", i), []string{"read"}, nil)
		if err != nil {
			return "", err
		}

		v, err := h.newViewer(ctx, key.Secret)
		if err != nil {
			return "", err
		}
		watching.Go(func() { stop(v.watch(ctx, sections[i%len(sections)], &refreshes)) })
	}

	time.Sleep(s.warmup)
	refreshes.Store(0)
	busy, err := cpuPercentages(h, length)
	return fmt.Sprintf("%d viewers of %d pages make %.0f refreshes per second. They add %.1f %% of a core to their node, which uses %.1f %% without them; "+
		"the target is 5 %%. All nodes together go from %.1f %% to %.1f %%.\n", viewers, len(sections), float64(refreshes.Load())/length.Seconds(),
		busy[0]-idle[0], idle[0], idle[1], busy[1]), errors.Join(err, context.Cause(ctx))
}

// cpuPercentages returns the CPU usage of the first node and of all nodes, as percentages of one core.
func cpuPercentages(h *holdfastPeer, length time.Duration) (shares [2]float64, _ error) {
	var g errgroup.Group
	for i, part := range []*holdfastPeer{{nodes: h.nodes[:1]}, h} {
		g.Go(func() error {
			before, _, err := part.usage()
			if err != nil {
				return err
			}

			time.Sleep(length)
			after, _, err := part.usage()
			shares[i] = 100 * float64(after-before) / float64(length)
			return err
		})
	}

	err := g.Wait()
	return shares, err
}
