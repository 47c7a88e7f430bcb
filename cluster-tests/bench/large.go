package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	// largeMemoryMiB is the --memory of the nodes, and residentBoundMiB the bound that docs/operations/capacity.md gives for it.
	largeMemoryMiB   = 256
	residentBoundMiB = 2*largeMemoryMiB + 384
	// skew is the Zipf exponent of the skewed reads.
	skew = 1.1
)

// largeType is a data type whose rows are created and then read by an ID.
type largeType struct {
	name   string
	create func(ctx context.Context, h *holdfastPeer, i int) (id string, _ error)
	read   func(ctx context.Context, h *holdfastPeer, id string) error
}

var largeTypes = []largeType{
	{
		name: "sessions",
		create: func(ctx context.Context, h *holdfastPeer, i int) (string, error) {
			user := "user-" + strconv.Itoa(i)
			device := map[string]any{"fingerprint": "d-" + user, "name": "Firefox on Linux"}

			// With the default timeouts, the first sessions would expire during the run.
			opts := &sessions.CreateOptions{IP: "192.0.2.7", Device: device, IdleTimeout: 8 * time.Hour, AbsoluteTimeout: 8 * time.Hour}
			tokens, err := h.client.Sessions().Create(ctx, user, opts)
			return tokens.Token, err
		},
		read: func(ctx context.Context, h *holdfastPeer, token string) error {
			v, err := h.client.Sessions().Validate(ctx, token, nil)
			if err == nil && !v.Valid {
				return fmt.Errorf("not valid: %s", v.Reason)
			}
			return err
		},
	},
	{
		name: "links",
		create: func(ctx context.Context, h *holdfastPeer, i int) (string, error) {
			link, err := h.client.Links().Create(ctx, longURL(i), nil)
			if err != nil {
				return "", err
			}
			return link.ShortCode, nil
		},
		read: func(ctx context.Context, h *holdfastPeer, code string) error {
			_, err := h.client.Links().Get(ctx, code, nil)
			return err
		},
	},
}

// measureLarge measures clusters that hold far more data than their caches. It fails if a node exceeds its memory bound.
func (s *settings) measureLarge(ctx context.Context) error {
	binary, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	var table strings.Builder
	fmt.Fprintf(&table, "| rows | creations/s | p99 | skewed reads/s | p99 | uniform reads/s | p99 | peak RSS | disk per node | restart | replacement |\n|%s\n",
		strings.Repeat(" --- |", 11))

	var overBound error
	for _, t := range largeTypes {
		if !s.only.MatchString(t.name) {
			continue
		}

		for _, rows := range []int{min(manyKeys, s.rows/2), s.rows} {
			run := &largeRun{settings: s, dataType: t, dir: filepath.Join(s.dir, t.name)}
			cells, err := run.measure(ctx, binary, rows)
			if err != nil {
				return fmt.Errorf("%d %s: %w", rows, t.name, err)
			}
			if run.peakMiB > residentBoundMiB {
				overBound = fmt.Errorf("%d %s: a node used %d MiB, but the bound is %d MiB", rows, t.name, run.peakMiB, residentBoundMiB)
			}

			row := fmt.Sprintf("| %d %s | %s |\n", rows, t.name, strings.Join(cells, " | "))
			fmt.Print(row)
			table.WriteString(row)
		}
	}

	method := fmt.Sprintf("%d rounds of %v each, medians; `--memory %dMiB`, %d shards at the start", s.rounds, s.duration, largeMemoryMiB, s.shards)
	return errors.Join(overBound, s.publishTable("large", table.String(), method))
}

// largeRun is the measurement of one data type at one size.
type largeRun struct {
	*settings
	dataType largeType
	dir      string

	h       *holdfastPeer
	ids     []string
	peakMiB int // the highest resident memory of any node so far
}

// measure builds a cluster with the given number of rows, and returns the cells of its table row.
func (r *largeRun) measure(ctx context.Context, binary string, rows int) (cells []string, err error) {
	defer os.RemoveAll(r.dir)

	// One node loads the rows about three times as fast as three nodes that share a machine. The others join afterwards.
	flags := []string{"--memory", fmt.Sprint(largeMemoryMiB, "MiB"), "--shards", fmt.Sprint(r.shards)}
	if r.h, err = startNodes(ctx, clusterConfig{binary: binary, dir: r.dir, nodes: 1, flags: flags, mayBeUnhealthy: true}); err != nil {
		return nil, err
	}
	defer r.h.close()

	if err := r.load(ctx, rows); err != nil {
		return nil, err
	}
	if err := r.join(ctx, "n2", "n3"); err != nil {
		return nil, fmt.Errorf("add nodes: %w", err)
	}

	for _, measure := range []func() ([]load.Result, error){
		func() ([]load.Result, error) { return r.create(ctx) },
		func() ([]load.Result, error) { return r.read(ctx, skew) },
		func() ([]load.Result, error) { return r.read(ctx, 0) },
	} {
		if err := r.awaitIdle(ctx); err != nil {
			return nil, err
		}
		fmt.Println("the nodes are idle")

		results, err := measure()
		if err != nil {
			return nil, err
		}
		cells = append(cells, fmt.Sprintf("%.0f", medianOf(results, perSecond)), formatLatency(time.Duration(medianOf(results, p99))))
		fmt.Println(cells)
	}

	restart, err := r.restartLast(ctx)
	if err != nil {
		return nil, fmt.Errorf("restart a node: %w", err)
	}

	replacement, err := r.replaceLast(ctx)
	if err != nil {
		return nil, fmt.Errorf("replace a node: %w", err)
	}

	if err := r.notePeakMemory(); err != nil {
		return nil, err
	}

	disk := sizeOfFolder(filepath.Join(r.dir, "holdfast-1"))
	return append(cells, fmt.Sprint(r.peakMiB, " MiB"), fmt.Sprint(disk>>20, " MiB"), restart.Round(100*time.Millisecond).String(),
		replacement.Round(time.Second).String()), nil
}

// load creates the rows that are read later.
func (r *largeRun) load(ctx context.Context, rows int) error {
	begin := time.Now()
	r.ids = make([]string, rows)

	for first := 0; first < rows; first += manyKeys {
		step := min(manyKeys, rows-first)
		err := inParallel(step, func(i int) error {
			id, err := r.dataType.create(ctx, r.h, first+i)
			r.ids[first+i] = strings.Clone(id) // the original may share memory with a whole response
			return err
		})
		if err != nil {
			return err
		}

		if err := r.notePeakMemory(); err != nil {
			return err
		}
		fmt.Printf("%d %s after %v, at most %d MiB resident\n", first+step, r.dataType.name, time.Since(begin).Round(time.Second), r.peakMiB)
	}
	return nil
}

// awaitIdle waits until the nodes together use less than a fifth of a core, so that a measurement does not pay for the compactions that
// the previous step has caused.
func (r *largeRun) awaitIdle(ctx context.Context) error {
	const interval = 2 * time.Second
	var before time.Duration
	for {
		used, _, err := r.h.usage()
		if err != nil {
			return err
		}
		if used-before < interval/5 {
			return nil
		}

		before = used
		if err := sleep.For(ctx, interval); err != nil {
			return err
		}
	}
}

// create measures the creation of further rows.
func (r *largeRun) create(ctx context.Context) (rounds []load.Result, _ error) {
	var created atomic.Int64
	for range r.rounds {
		l := load.Workload{Concurrency: manyCallers, Warmup: r.warmup, Duration: r.duration}
		result := l.Run(ctx, func(ctx context.Context, _, _ int) error {
			_, err := r.dataType.create(ctx, r.h, len(r.ids)+int(created.Add(1)))
			return err
		})
		if result.SampleError != nil {
			return nil, result.SampleError
		}
		rounds = append(rounds, result)
	}
	return rounds, ctx.Err()
}

// read measures reads with the given Zipf exponent, or uniform ones if it is 0.
func (r *largeRun) read(ctx context.Context, zipf float64) (rounds []load.Result, _ error) {
	for range r.rounds {
		// The workload's own keys are the same in each round, so later rounds would find them all cached.
		nextKey := make([]func() int, manyCallers)
		for caller := range nextKey {
			nextKey[caller] = randomKeys(len(r.ids), zipf)
		}

		l := load.Workload{Concurrency: manyCallers, Warmup: r.warmup, Duration: r.duration}
		result := l.Run(ctx, func(ctx context.Context, caller, _ int) error {
			return r.dataType.read(ctx, r.h, r.ids[nextKey[caller]()])
		})
		if result.SampleError != nil {
			return nil, result.SampleError
		}
		rounds = append(rounds, result)
	}
	return rounds, ctx.Err()
}

// randomKeys returns a generator of keys in [0, n), with the given Zipf exponent or uniform if that is 0. It is for one goroutine.
func randomKeys(n int, zipf float64) func() int {
	random := rand.New(rand.NewPCG(rand.Uint64(), rand.Uint64()))
	if zipf == 0 {
		return func() int { return random.IntN(n) }
	}

	skewed := rand.NewZipf(random, zipf, 1, uint64(n-1))
	return func() int { return int(skewed.Uint64()) }
}

// notePeakMemory updates peakMiB from the running nodes.
func (r *largeRun) notePeakMemory() error {
	for _, n := range r.h.nodes {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.PID()))
		if err != nil {
			return err
		}

		var kib int
		_, value, _ := strings.Cut(string(status), "VmHWM:")
		if _, err := fmt.Sscan(value, &kib); err != nil {
			return err
		}
		r.peakMiB = max(r.peakMiB, kib>>10)
	}
	return nil
}

// killLast kills the last node, removes it from the list, and returns its command line.
func (r *largeRun) killLast() (args []string, _ error) {
	if err := r.notePeakMemory(); err != nil {
		return nil, err
	}

	last := r.h.nodes[len(r.h.nodes)-1]
	last.Kill()
	r.h.nodes = r.h.nodes[:len(r.h.nodes)-1]
	return last.Cmd.Args, nil
}

// restartLast kills the last node, starts it again, and returns the time until it is ready.
func (r *largeRun) restartLast(ctx context.Context) (time.Duration, error) {
	args, err := r.killLast()
	if err != nil {
		return 0, err
	}

	begin := time.Now()
	if err := r.start(ctx, args); err != nil {
		return 0, err
	}

	err = awaitSuccess(ctx, "wait until the node is ready", func() error {
		_, err := httpGet(ctx, flagValue(args, "--http")+"/readyz")
		return err
	})
	return time.Since(begin), err
}

// replaceLast replaces the last node with an empty one, and returns the time until the cluster is healthy again.
func (r *largeRun) replaceLast(ctx context.Context) (time.Duration, error) {
	args, err := r.killLast()
	if err != nil {
		return 0, err
	}

	err = awaitSuccess(ctx, "remove the node, once the others know that it is down", func() error {
		time.Sleep(time.Second)
		_, err := r.h.runCLI(ctx, "cluster", "remove", flagValue(args, "--name"), "--force", "--addr", r.h.grpc)
		return err
	})
	if err != nil {
		return 0, err
	}
	if err := os.RemoveAll(flagValue(args, "--data")); err != nil {
		return 0, err
	}

	begin := time.Now()
	err = r.join(ctx, "replacement")
	return time.Since(begin), err
}

// join starts empty nodes with the given names, and waits until every node is a voter in every shard.
func (r *largeRun) join(ctx context.Context, names ...string) error {
	first := r.h.nodes[0].Cmd.Args
	for _, name := range names {
		addrs, err := testproc.FreeAddrs(ctx, 4)
		if err != nil {
			return err
		}

		err = r.start(ctx, []string{
			first[0], "start", "--name", name, "--data", filepath.Join(r.dir, name), "--join", flagValue(first, "--gossip"),
			"--grpc", addrs[0], "--http", addrs[1], "--peer", addrs[2], "--gossip", addrs[3],
			"--memory", flagValue(first, "--memory"), "--log-level", "warn", "--pprof",
		})
		if err != nil {
			return err
		}
	}

	for {
		status, err := corepb.NewClusterClient(r.h.client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
		if err == nil && status.Healthy && minVoters(status) == len(r.h.nodes) {
			return nil
		}

		if err := sleep.For(ctx, time.Second); err != nil {
			return err
		}
	}
}

// minVoters returns the lowest number of voters in any shard.
func minVoters(status *corepb.ClusterStatusResponse) int {
	least := len(status.Nodes)
	for _, shard := range status.Shards {
		voters := slices.DeleteFunc(shard.Replicas, func(replica *corepb.ReplicaStatus) bool { return replica.Role != "voter" })
		least = min(least, len(voters))
	}
	return least
}

// start starts a node with the given command line, and adds it to the list.
func (r *largeRun) start(ctx context.Context, args []string) error {
	n, err := startProcessTo(ctx, nil, args[0], args[1:]...)
	if err != nil {
		return err
	}

	r.h.nodes = append(r.h.nodes, n)
	return nil
}

// flagValue returns the argument that follows a flag in a command line.
func flagValue(args []string, flag string) string { return args[slices.Index(args, flag)+1] }

// sizeOfFolder returns the total size of the files in a folder, in bytes. It skips files that are deleted meanwhile.
func sizeOfFolder(dir string) (size int64) {
	_ = filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error { // the callback returns no error
		if err != nil || entry.IsDir() {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			size += info.Size()
		}
		return nil
	})
	return size
}
