package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	manyCallers = 256
	// cacheWarmupTimeout limits the time spent visiting each link once before redirects are measured.
	cacheWarmupTimeout = time.Minute
	// maxStoredLinks is the maximum number of links that are stored to measure the disk size per link.
	maxStoredLinks = 200_000
)

func longURL(i int) string { return "https://example.com/articles/" + strconv.Itoa(i) }

// trial is one workload on one system. It produces one row of the result table.
type trial struct {
	label, system string
	keys          int
	work          load.OpFunc
}

// measureLinks compares link creation with etcd's put, and link redirects with an HTTP server that returns a constant redirect.
func (s *settings) measureLinks(ctx context.Context) error {
	if s.links < 1 {
		return errors.New("-links must be at least 1")
	}

	stored := min(s.links, maxStoredLinks)
	size, err := bytesPerLink(ctx, s.dir, stored)
	if err != nil {
		return err
	}

	fmt.Printf("holdfast  %.0f bytes for a link\n", size)
	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	var b strings.Builder
	fmt.Fprintf(&b, "| workload, %d clients | system | ops/s | p50 | p99 | errors | Holdfast vs. baseline |\n|%s\n", manyCallers, strings.Repeat(" --- |", 7))
	codes, err := s.compareCreating(ctx, h, &b)
	if err != nil {
		return err
	}

	if err := s.compareRedirects(ctx, h, codes, &b); err != nil {
		return err
	}

	fmt.Fprintf(&b, "\nWith %d links, each uses %.0f bytes on disk after compaction, including its owner, its index entries and a URL of %d bytes.\n",
		stored, size, len(longURL(stored)))
	fmt.Fprintf(&b, "\n%s; %d rounds of %v each, medians; Holdfast with %d shards.\n",
		s.origin, s.rounds, s.duration, s.shards)
	fmt.Print("\n", b.String())
	if s.out != "" {
		return writeSection(s.out, "links", b.String())
	}
	return nil
}

// compareCreating compares link creation with etcd's put, and returns the short codes of s.links links. If the measurement created
// fewer than s.links links, it creates the missing ones afterwards.
func (s *settings) compareCreating(ctx context.Context, h *holdfastPeer, table *strings.Builder) ([]string, error) {
	etcd, err := startEtcd(ctx, s.dir)
	if err != nil {
		return nil, err
	}

	codes := make([]string, s.links)
	var created, puts atomic.Int64
	create := func(ctx context.Context, _, key int) error {
		l, err := h.client.Links().Create(ctx, longURL(key), nil)
		if err != nil {
			return err
		}

		if i := int(created.Add(1)) - 1; i < len(codes) {
			codes[i] = l.ShortCode
		}
		return nil
	}

	put := func(ctx context.Context, _, key int) error {
		_, err := etcd.client.Put(ctx, shortCodeOf(int(puts.Add(1))), longURL(key))
		return err
	}
	if err = put(ctx, 0, 0); err == nil { // waits until etcd has a leader
		err = s.compare(ctx, table, trial{"put", "etcd", manyKeys, put}, trial{"create", "holdfast", manyKeys, create})
	}

	etcd.close()
	if err != nil {
		return nil, err
	}

	missing := max(0, len(codes)-int(created.Load()))
	fmt.Printf("holdfast  creating %d more links\n", missing)
	return codes, inParallel(missing, func(i int) error { return create(ctx, 0, i) })
}

// compareRedirects compares redirects with a bare HTTP server, first for a single link and then for all links.
func (s *settings) compareRedirects(ctx context.Context, h *holdfastPeer, codes []string, table *strings.Builder) error {
	addrs, err := testproc.FreeAddrs(ctx, 1)
	if err != nil {
		return err
	}

	server, err := startProcess(ctx, os.Args[0], "-serve-302", addrs[0])
	if err != nil {
		return err
	}
	defer stopProcesses(server)

	bare, stopBare := load.Redirects(addrs, codes, manyCallers, nil)
	defer stopBare()

	if err := testproc.Poll(ctx, 10*time.Second, func() error { return bare(ctx, 0, 0) }); err != nil {
		return fmt.Errorf("start the bare HTTP server: %w", err)
	}

	visit, stop := load.Redirects([]string{h.redirect}, codes, manyCallers, nil)
	defer stop()

	constant := trial{"constant 302", "net/http", 1, bare}
	if err := s.compare(ctx, table, constant, trial{"redirect, one link", "holdfast", 1, visit}); err != nil {
		return err
	}

	fmt.Println("holdfast  visiting each link once")
	var visited atomic.Int64
	begin := time.Now()
	err = inParallel(manyCallers, func(caller int) (err error) {
		for key := caller; key < len(codes) && err == nil && ctx.Err() == nil && time.Since(begin) < cacheWarmupTimeout; key += manyCallers {
			err = visit(ctx, caller, key)
			visited.Add(1)
		}
		return err
	})
	if err != nil {
		return err
	}

	what := fmt.Sprintf("redirect, %d links, %d visited before", len(codes), visited.Load())
	return s.compare(ctx, table, constant, trial{what, "holdfast", len(codes), visit})
}

// compare measures a baseline (peer) and Holdfast (own) alternately, and adds their rows to the table.
func (s *settings) compare(ctx context.Context, table *strings.Builder, peer, own trial) error {
	trials := []trial{own, peer}
	var results [2][]load.Result
	var failed [2]uint64
	for round := range s.rounds {
		for i, t := range trials {
			l := load.Workload{Concurrency: manyCallers, Keys: t.keys, Warmup: s.warmup, Duration: s.duration}
			r := l.Run(ctx, t.work)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			results[i], failed[i] = append(results[i], r), failed[i]+r.Errors
			fmt.Printf("round %d  %-8s  %-20.20s %s\n", round+1, t.system, t.label, describe(r))
		}
	}

	ratios := []string{"", fmt.Sprintf("%.2f×", medianOf(results[0], perSecond)/medianOf(results[1], perSecond))}
	for i, r := range results {
		fmt.Fprintf(table, "| %s | %s | %.0f | %s | %s | %d | %s |\n", trials[i].label, trials[i].system, medianOf(r, perSecond),
			formatLatency(time.Duration(medianOf(r, p50))), formatLatency(time.Duration(medianOf(r, p99))), failed[i], ratios[i])
	}
	return nil
}

// serve302 responds to every request with the same redirect until ctx is done.
func serve302(ctx context.Context, addr string) error {
	location := []string{longURL(0)}
	return serveHTTP(ctx, addr, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header()["Location"] = location
		w.WriteHeader(http.StatusFound)
	}))
}
