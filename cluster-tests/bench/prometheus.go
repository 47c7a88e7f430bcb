package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/klauspost/compress/snappy"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// By default Prometheus sends 2,000 samples per request, which here is one scrape of two hosts.
const hosts, metricsPerHost, seriesPerMetric, hostsPerRequest = 100, 100, 10, 2

const scrapeInterval = 15 * time.Second

// seriesGroup is a set of series that are sent together. Each request carries the next sample of every series.
type seriesGroup struct {
	mu     sync.Mutex
	labels [][]byte  // per series: its labels, encoded as fields of a TimeSeries message
	values []float64 // per series: the current counter value
	next   time.Time // timestamp of the next samples
	raw    []byte    // reusable buffer for the uncompressed request
}

// newSeriesGroup returns the series of the named metrics on count hosts. Their samples start at the time first.
func newSeriesGroup(names []string, firstHost, count int, first time.Time) *seriesGroup {
	g := &seriesGroup{next: first}
	for host := firstHost; host < firstHost+count; host++ {
		for _, name := range names {
			for cpu := range seriesPerMetric {
				var fields []byte
				for _, l := range [][2]string{{"__name__", name}, {"cpu", fmt.Sprint(cpu)}, {"instance", fmt.Sprintf("host-%d:9100", host)}, {"job", "node"}} {
					fields = appendField(fields, 1, appendField(appendField(nil, 1, []byte(l[0])), 2, []byte(l[1])))
				}
				g.labels, g.values = append(g.labels, fields), append(g.values, 0)
			}
		}
	}
	return g
}

func appendField(dst []byte, number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(dst, number, protowire.BytesType), value)
}

// nextBody returns a remote write 1.0 request. The caller must hold g.mu until the response arrives, because Prometheus requires
// samples in order.
func (g *seriesGroup) nextBody() []byte {
	var sample, series []byte
	g.raw = g.raw[:0]
	for i, fields := range g.labels {
		g.values[i] += float64(rand.IntN(100))
		sample = protowire.AppendFixed64(protowire.AppendTag(sample[:0], 1, protowire.Fixed64Type), math.Float64bits(g.values[i]))
		sample = protowire.AppendVarint(protowire.AppendTag(sample, 2, protowire.VarintType), uint64(g.next.UnixMilli()))
		series = appendField(append(series[:0], fields...), 2, sample)
		g.raw = appendField(g.raw, 1, series)
	}

	g.next = g.next.Add(scrapeInterval)
	return snappy.Encode(nil, g.raw)
}

// sampleStore is a remote write receiver, together with the series that are sent to it.
type sampleStore struct {
	name  string
	addrs []string
	// toAll is set if each request is sent to all addresses instead of one, to emulate replication.
	toAll  bool
	client *http.Client
	groups []*seriesGroup
	sent   atomic.Int64
}

func newSampleStore(name string, addrs []string, toAll bool) *sampleStore {
	s := &sampleStore{name: name, addrs: addrs, toAll: toAll, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64}}}
	var names []string
	for i := range metricsPerHost {
		names = append(names, fmt.Sprintf("node_resource_%d_seconds_total", i))
	}

	first := time.Now().Add(-22 * time.Hour) // start in the past: sample timestamps advance much faster than real time
	for host := 0; host < hosts; host += hostsPerRequest {
		s.groups = append(s.groups, newSeriesGroup(names, host, hostsPerRequest, first))
	}
	return s
}

// write sends one request, for the next series group in turn. It is a load.OpFunc.
func (s *sampleStore) write(ctx context.Context, _, _ int) error {
	n := int(s.sent.Add(1))
	return s.send(ctx, s.groups[n%len(s.groups)], n)
}

// createSeries sends the first sample of each series.
func (s *sampleStore) createSeries(ctx context.Context) error {
	for range s.groups {
		if err := s.write(ctx, 0, 0); err != nil {
			return err
		}
	}
	return nil
}

// send writes the next samples of g. Unless toAll is set, number selects the receiver round-robin.
func (s *sampleStore) send(ctx context.Context, g *seriesGroup, number int) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	body := g.nextBody()
	var sends errgroup.Group
	for i, addr := range s.addrs {
		if s.toAll || i == number%len(s.addrs) {
			sends.Go(func() error {
				_, err := s.call(ctx, http.MethodPost, addr+"/api/v1/write", body)
				return err
			})
		}
	}
	return sends.Wait()
}

// call makes an HTTP request and returns the body of a successful response. target has the form host:port/path.
func (s *sampleStore) call(ctx context.Context, method, target string, body []byte) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}

	req.Header.Set("Accept-Encoding", "identity")
	resp, err := s.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode >= http.StatusMultipleChoices {
		return nil, errors.Join(err, fmt.Errorf("%s returned %s: %.300s", s.name, resp.Status, text))
	}
	return text, nil
}

// startServer starts program with the arguments that args builds from a free address and an empty directory. It waits until a GET of
// readyPath succeeds. The server runs until stopServers is called.
func (b *metricsBench) startServer(ctx context.Context, program, readyPath string, args func(addr, dir string) []string) (addr string, _ error) {
	addrs, addrErr := testproc.FreeAddrs(ctx, 1)
	dir, dirErr := os.MkdirTemp(b.dir, program)
	if err := errors.Join(addrErr, dirErr); err != nil {
		return "", err
	}

	p, err := startCommand(exec.CommandContext(ctx, program, args(addrs[0], dir)...))
	if err != nil {
		return "", err
	}

	b.servers = append(b.servers, p)
	return addrs[0], awaitSuccess(ctx, "start "+program, func() error {
		_, err := b.holdfastStore.call(ctx, http.MethodGet, addrs[0]+readyPath, nil)
		return err
	})
}

// startPeers starts three Prometheus receivers and one VictoriaMetrics, with their defaults.
func (b *metricsBench) startPeers(ctx context.Context) (prometheus, victoria *sampleStore, _ error) {
	var addrs []string
	for range 3 {
		addr, err := b.startServer(ctx, "prometheus", "/-/ready", func(addr, dir string) []string {
			return []string{"--web.listen-address", addr, "--storage.tsdb.path", dir, "--config.file", os.DevNull, "--web.enable-remote-write-receiver"}
		})
		if err != nil {
			return nil, nil, err
		}
		addrs = append(addrs, addr)
	}

	addr, err := b.startServer(ctx, "victoria-metrics", "/health", func(addr, dir string) []string {
		return []string{"-httpListenAddr", addr, "-storageDataPath", filepath.Join(dir, "data")}
	})
	return newSampleStore("prometheus", addrs, true), newSampleStore("victoria", []string{addr}, false), err
}
