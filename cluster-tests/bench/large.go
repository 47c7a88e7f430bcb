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
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/load"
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
	fmt.Fprintf(&table, "| rows | created/s | skewed reads/s | p99 | uniform reads/s | p99 | peak RSS | disk per node | restart | replacement |\n|%s\n",
		strings.Repeat(" --- |", 10))

	var overBound error
	for _, t := range largeTypes {
		if !s.only.MatchString(t.name) {
			continue
		}

		run := &largeRun{settings: s, dataType: t, dir: filepath.Join(s.dir, t.name), table: &table}
		if err := run.measure(ctx, binary); err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
		if run.peakMiB > residentBoundMiB {
			overBound = fmt.Errorf("%s: a node used %d MiB, but the bound is %d MiB", t.name, run.peakMiB, residentBoundMiB)
		}
	}

	method := fmt.Sprintf("%d rounds of %v each, medians; `--memory %dMiB`, %d shards at the start", s.rounds, s.duration, largeMemoryMiB, s.shards)
	return errors.Join(overBound, s.publishTable("large", table.String(), method))
}

// largeRun is the measurement of one data type.
type largeRun struct {
	*settings
	dataType largeType
	dir      string
	table    *strings.Builder

	h       *holdfastPeer
	ids     []string
	peakMiB int // the highest resident memory of any node so far
}

// measure adds a table row for a million rows, and one for -rows. It replaces a node only in the second.
func (r *largeRun) measure(ctx context.Context, binary string) (err error) {
	defer os.RemoveAll(r.dir)

	flags := []string{"--memory", fmt.Sprint(largeMemoryMiB, "MiB"), "--shards", fmt.Sprint(r.shards)}
	if r.h, err = startNodes(ctx, clusterConfig{binary: binary, dir: r.dir, nodes: 3, flags: flags}); err != nil {
		return err
	}
	defer r.h.close()

	for _, rows := range []int{min(manyKeys, r.rows/2), r.rows} {
		cells, err := r.measureAt(ctx, rows)
		if err != nil {
			return err
		}

		row := fmt.Sprintf("| %d %s | %s |\n", rows, r.dataType.name, strings.Join(cells, " | "))
		fmt.Print(row)
		r.table.WriteString(row)
	}
	return nil
}

// measureAt grows the data to the given number of rows, and returns the cells of its table row.
func (r *largeRun) measureAt(ctx context.Context, rows int) (cells []string, _ error) {
	createdPerSecond, err := r.grow(ctx, rows)
	if err != nil {
		return nil, err
	}
	cells = append(cells, fmt.Sprintf("%.0f", createdPerSecond))

	for _, zipf := range []float64{skew, 0} {
		results, err := r.read(ctx, zipf)
		if err != nil {
			return nil, err
		}
		cells = append(cells, fmt.Sprintf("%.0f", medianOf(results, perSecond)), formatLatency(time.Duration(medianOf(results, p99))))
	}

	if err := r.notePeakMemory(); err != nil {
		return nil, err
	}

	restart, err := r.restartLast(ctx)
	if err != nil {
		return nil, fmt.Errorf("restart a node: %w", err)
	}

	replacement := ""
	if rows == r.rows {
		took, err := r.replaceLast(ctx)
		if err != nil {
			return nil, fmt.Errorf("replace a node: %w", err)
		}
		replacement = took.Round(time.Second).String()
	}

	if err := r.notePeakMemory(); err != nil {
		return nil, err
	}

	disk := sizeOfFolder(filepath.Join(r.dir, "holdfast-1"))
	return append(cells, fmt.Sprint(r.peakMiB, " MiB"), fmt.Sprint(disk>>20, " MiB"), restart.Round(100*time.Millisecond).String(), replacement), nil
}

// grow creates rows until there are as many as given, and returns the rate.
func (r *largeRun) grow(ctx context.Context, rows int) (perSecond float64, _ error) {
	begin := time.Now()
	before := len(r.ids)

	for len(r.ids) < rows {
		first := len(r.ids)
		step := min(manyKeys, rows-first)
		r.ids = append(r.ids, make([]string, step)...)

		err := inParallel(step, func(i int) error {
			id, err := r.dataType.create(ctx, r.h, first+i)
			r.ids[first+i] = strings.Clone(id) // the original may share memory with a whole response
			return err
		})
		if err != nil {
			return 0, err
		}
		fmt.Printf("%d %s after %v\n", len(r.ids), r.dataType.name, time.Since(begin).Round(time.Second))
	}
	return float64(rows-before) / time.Since(begin).Seconds(), nil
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

// restartLast kills the last node, starts it again, and returns the time until it is ready.
func (r *largeRun) restartLast(ctx context.Context) (time.Duration, error) {
	last := len(r.h.nodes) - 1
	r.h.nodes[last].Kill()

	begin := time.Now()
	if err := r.startLast(ctx, r.h.nodes[last].Cmd.Args); err != nil {
		return 0, err
	}

	err := awaitSuccess(ctx, "wait until the node is ready", func() error {
		_, err := httpGet(ctx, r.h.http[last]+"/readyz")
		return err
	})
	return time.Since(begin), err
}

// replaceLast replaces the last node with an empty one, and returns the time until the cluster is healthy again.
func (r *largeRun) replaceLast(ctx context.Context) (time.Duration, error) {
	last := r.h.nodes[len(r.h.nodes)-1]
	last.Kill()

	args := slices.Clone(last.Cmd.Args)
	name := slices.Index(args, "--name") + 1
	err := awaitSuccess(ctx, "remove the node, once the others know that it is down", func() error {
		time.Sleep(time.Second)
		_, err := r.h.runCLI(ctx, "cluster", "remove", args[name], "--force", "--addr", r.h.grpc)
		return err
	})
	if err != nil {
		return 0, err
	}

	begin := time.Now()
	args[name] = "replacement"
	args[slices.Index(args, "--data")+1] = filepath.Join(r.dir, "replacement")
	if err := r.startLast(ctx, args); err != nil {
		return 0, err
	}

	err = testproc.Poll(ctx, time.Hour, func() error {
		status, err := corepb.NewClusterClient(r.h.client.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
		if err != nil {
			return err
		}

		for _, shard := range status.Shards {
			voters := slices.DeleteFunc(shard.Replicas, func(replica *corepb.ReplicaStatus) bool { return replica.Role != "voter" })
			if len(voters) < len(r.h.nodes) {
				return fmt.Errorf("shard %d has %d voters", shard.Info.Shard, len(voters))
			}
		}
		if !status.Healthy {
			return errors.New("the cluster is not healthy")
		}
		return nil
	})
	return time.Since(begin), err
}

// startLast starts a process in place of the last node, which has been killed.
func (r *largeRun) startLast(ctx context.Context, args []string) error {
	n, err := startProcessTo(ctx, nil, args[0], args[1:]...)
	if err != nil {
		return err
	}

	r.h.nodes[len(r.h.nodes)-1] = n
	return nil
}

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
