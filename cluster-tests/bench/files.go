package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	uploadCallers        = 16
	largeFile, smallFile = 64 << 20, 4 << 10
	uploadsPath          = "/api/v1/spaces/bench/uploads"
)

// transfer uploads one file. caller is the index of the calling goroutine.
type transfer func(ctx context.Context, caller int, data []byte) error

// filesBench holds the state shared by the file benchmarks.
type filesBench struct {
	*settings
	binary                           string
	data                             []byte
	uploadToTusd, uploadToCopyServer transfer // upload to the two baselines: tusd, and a server that syncs three copies of each file
	table, notes                     strings.Builder
}

// measureFiles compares Holdfast's uploads with two baselines: tusd on the same bucket, and a server that writes three plain files.
func (s *settings) measureFiles(ctx context.Context) (err error) {
	b := &filesBench{settings: s, data: make([]byte, largeFile)}
	_, _ = rand.Read(b.data) // never fails
	if b.binary, err = testproc.Build(ctx, s.dir); err != nil {
		return err
	}

	// Keep the bucket in memory, because a real bucket would not compete with the nodes for their disk.
	objects, err := os.MkdirTemp("/dev/shm", "holdfast-bench-*")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(objects) }()

	weed, endpoint, err := startBucket(ctx, objects)
	if err != nil {
		return err
	}
	defer stopProcesses(weed)

	addrs, err := testproc.FreeAddrs(ctx, 2)
	if err != nil {
		return err
	}
	for i, flag := range []string{"-serve-tusd", "-serve-copies"} {
		peer, err := startProcess(ctx, os.Args[0], flag, addrs[i], "-dir", s.dir)
		if err != nil {
			return err
		}
		defer stopProcesses(peer)
	}

	b.uploadToTusd, b.uploadToCopyServer = newUploader("/", addrs[0]).upload, newUploader("/", addrs[1]).post
	err = awaitSuccess(ctx, "start the baselines", func() error { return errors.Join(b.uploadToTusd(ctx, 0, b.data), b.uploadToCopyServer(ctx, 0, nil)) })
	if err != nil {
		return err
	}

	fmt.Fprintf(&b.table, "| workload, %d clients | Holdfast | baseline | baseline throughput | Holdfast vs. baseline |\n|%s\n", uploadCallers, strings.Repeat(" --- |", 5))

	// Each measurement gets a new cluster, so that compactions left over from one do not slow down the next.
	for _, m := range []struct {
		measure func(context.Context, *holdfastPeer, *uploader) error
		flags   []string
	}{
		{b.measureBucketUploads, []string{"--bucket", "s3://" + bucketName + "/holdfast?endpoint=" + endpoint}},
		{measure: b.measureClusterUploads}, {measure: b.measureSmallFiles}, {measure: b.measureSlowUploads},
	} {
		if err := b.withCluster(ctx, m.flags, m.measure); err != nil {
			return err
		}
	}

	text := fmt.Sprintf("%s%s\n%s; medians of %d rounds; small files for %v in each.\n", &b.table, &b.notes, s.origin, s.rounds, s.duration)
	fmt.Print("\n", text)
	if s.out == "" {
		return nil
	}
	return writeSection(s.out, "files", text)
}

// withCluster runs measure on a new three-node cluster, and deletes the cluster afterwards.
func (b *filesBench) withCluster(ctx context.Context, flags []string, measure func(context.Context, *holdfastPeer, *uploader) error) error {
	dir := filepath.Join(b.dir, "cluster")
	defer func() { _ = os.RemoveAll(dir) }() // otherwise the next cluster fails to start

	h, err := startNodes(ctx, clusterConfig{binary: b.binary, dir: dir, nodes: 3, flags: flags})
	if err != nil {
		return err
	}
	defer h.close()

	_, err = h.client.Files().ConfigureSpace(ctx, "bench", files.SpaceConfig{}, nil)
	if err := errors.Join(err, h.createPolicy(ctx)); err != nil {
		return err
	}

	fmt.Println("holdfast  nodes at", h.http)
	return measure(ctx, h, newUploader(uploadsPath, h.http...))
}

// note adds a paragraph below the table.
func (b *filesBench) note(format string, args ...any) {
	fmt.Printf("holdfast  "+format+"\n", args...)
	fmt.Fprintf(&b.notes, "\n"+format+"\n", args...)
}

// compareRates alternately measures the throughput of Holdfast (own) and of a baseline (peer), and adds a row to the table.
func (b *filesBench) compareRates(ctx context.Context, what, unit, peerName string, own, peer transfer, rate func(context.Context, transfer) (float64, error)) error {
	var rates [2][]float64
	for round := range b.rounds {
		for i, send := range []transfer{own, peer} {
			r, err := rate(ctx, send)
			if err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
			fmt.Printf("round %d  %-18s  %-30s  %.0f %s\n", round+1, []string{"holdfast", peerName}[i], what, r, unit)
			rates[i] = append(rates[i], r)
		}
	}

	ours := median(rates[0])
	theirs := median(rates[1])
	fmt.Fprintf(&b.table, "| %s | %.0f %s | %s | %.0f %s | %.2f× |\n", what, ours, unit, peerName, theirs, unit, ours/theirs)
	return nil
}

// largeFileRate has each client send one large file, and returns the throughput in MiB/s.
func (b *filesBench) largeFileRate(ctx context.Context, send transfer) (float64, error) {
	begin := time.Now()
	g, ctx := errgroup.WithContext(ctx)
	for caller := range uploadCallers {
		g.Go(func() error { return send(ctx, caller, b.data) })
	}

	err := g.Wait()
	return uploadCallers * largeFile / (1 << 20) / time.Since(begin).Seconds(), err
}

// smallFileRate uploads small files continuously, and returns the throughput in files per second.
func (b *filesBench) smallFileRate(ctx context.Context, send transfer) (float64, error) {
	l := load.Workload{Concurrency: uploadCallers, Keys: largeFile / smallFile, Warmup: b.warmup, Duration: b.duration}
	r := l.Run(ctx, func(ctx context.Context, caller, key int) error {
		return send(ctx, caller, b.data[key*smallFile:][:smallFile])
	})
	return r.PerSecond, r.SampleError
}

func (b *filesBench) measureBucketUploads(ctx context.Context, h *holdfastPeer, u *uploader) error {
	if err := b.checksDuringUploads(ctx, h, u, "to a bucket"); err != nil {
		return err
	}
	return b.compareRates(ctx, "64 MiB, in a bucket", "MiB/s", "tusd", u.upload, b.uploadToTusd, b.largeFileRate)
}

func (b *filesBench) measureClusterUploads(ctx context.Context, h *holdfastPeer, u *uploader) error {
	if err := b.checksDuringUploads(ctx, h, u, "to the cluster"); err != nil {
		return err
	}
	return b.compareRates(ctx, "64 MiB, in the cluster", "MiB/s", "three synced files", u.upload, b.uploadToCopyServer, b.largeFileRate)
}

// checksDuringUploads measures the latency of rate-limit checks while all clients upload as fast as they can.
func (b *filesBench) checksDuringUploads(ctx context.Context, h *holdfastPeer, u *uploader, store string) error {
	uploading, stop := context.WithCancel(ctx)
	defer stop()

	var g errgroup.Group
	g.Go(func() (err error) {
		for err == nil {
			_, err = b.largeFileRate(uploading, u.upload)
		}
		return err
	})

	r := load.Workload{Concurrency: 64, Keys: fewKeys, Warmup: b.warmup, Duration: b.duration, PerSecond: 1000}.Run(ctx, h.check)
	stop()
	if err := g.Wait(); !errors.Is(err, context.Canceled) {
		return err
	}

	b.note("During uploads %s at full speed for %v, rate-limit checks (1,000/s) have p50 %s and p99 %s.", store, b.duration, formatLatency(r.P50), formatLatency(r.P99))
	return r.SampleError
}

// measureSmallFiles measures the throughput of small files, and the latency of resuming an upload on another node.
func (b *filesBench) measureSmallFiles(ctx context.Context, _ *holdfastPeer, u *uploader) error {
	if err := b.compareRates(ctx, "4 KiB, in the cluster", "files/s", "tusd", u.upload, b.uploadToTusd, b.smallFileRate); err != nil {
		return err
	}

	times := make([]time.Duration, 500)
	for i := range times {
		var err error
		if times[i], err = b.timeResume(ctx, u, i); err != nil {
			return err
		}
	}

	slices.Sort(times)
	b.note("Resuming an upload on another node (HEAD, then the next 4 KiB) takes p50 %s and p99 %s over %d attempts.",
		formatLatency(times[len(times)/2]), formatLatency(times[len(times)*99/100]), len(times))
	return nil
}

// timeResume starts an upload on one node, and returns the time needed to fetch the upload's offset from a second node and
// send the next chunk there.
func (b *filesBench) timeResume(ctx context.Context, u *uploader, host int) (time.Duration, error) {
	path, err := u.create(ctx, host, largeFile/4)
	if err != nil {
		return 0, err
	}

	if err := u.patch(ctx, host, path, 0, smallFile, bytes.NewReader(b.data[:smallFile])); err != nil {
		return 0, err
	}

	begin := time.Now()
	header, err := u.send(ctx, host+1, "HEAD", path, nil)
	if err := errors.Join(err, checkOffset(header, smallFile)); err != nil {
		return 0, err
	}

	err = u.patch(ctx, host+1, path, smallFile, 2*smallFile, bytes.NewReader(b.data[:smallFile]))
	return time.Since(begin), err
}

// measureSlowUploads measures a node's memory during many concurrent slow uploads. If the open file limit is low, the uploads are
// spread over all nodes.
func (b *filesBench) measureSlowUploads(ctx context.Context, h *holdfastPeer, u *uploader) error {
	const uploads, piece, pieces, pause, ramp = 10_000, 1 << 10, 10, 3 * time.Second, 10 * time.Second
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return err
	}

	nodes := len(h.nodes)
	if limit.Max >= 65536 {
		nodes = 1
	}

	errs := make([]error, uploads)
	var all sync.WaitGroup
	for i := range uploads {
		all.Go(func() {
			_ = sleep.For(ctx, ramp/uploads*time.Duration(i)) // the next call returns the same error
			path, err := u.create(ctx, i%nodes, pieces*piece)
			if err == nil {
				err = u.patch(ctx, i%nodes, path, 0, pieces*piece, &slowReader{ctx, b.data[:pieces*piece], piece, pause})
			}
			errs[i] = err
		})
	}
	all.Wait()

	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h.nodes[0].PID()))
	if err != nil {
		return err
	}

	_, value, _ := strings.Cut(string(status), "VmHWM:")
	var peakKiB int
	if _, err := fmt.Sscan(value, &peakKiB); err != nil {
		return err
	}

	if errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil }); len(errs) > 0 {
		fmt.Println("holdfast  a slow upload has failed:", errs[0])
	}

	b.note("Of 10,000 concurrent uploads, each sending 1 KiB every %v for %v, %d fail. A node serving %d of them peaks at %d MB RSS.",
		pause, pieces*pause, len(errs), uploads/nodes, peakKiB<<10/1e6)
	return ctx.Err()
}

// slowReader is a request body that simulates a slow client: each Read returns at most piece bytes, after sleeping for pause.
type slowReader struct {
	ctx   context.Context
	rest  []byte
	piece int
	pause time.Duration
}

// Read implements io.Reader.
func (t *slowReader) Read(p []byte) (int, error) {
	if len(t.rest) == 0 {
		return 0, io.EOF
	}
	n := copy(p, t.rest[:min(t.piece, len(t.rest))])
	t.rest = t.rest[n:]
	return n, sleep.For(t.ctx, t.pause)
}
