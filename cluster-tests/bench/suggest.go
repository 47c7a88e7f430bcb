package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/suggest/phrases"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

const suggestCallers, suggestQueries = 32, 20_000

// suggestBench holds the state shared by the autocomplete benchmarks.
type suggestBench struct {
	*settings
	notes
	phrases []suggest.Phrase
	// queries are the search inputs. Every fifth is a real misspelling; the others are phrase prefixes that need no correction.
	queries []phrases.Misspelling
	client  *http.Client
}

func (s *settings) measureSuggest(ctx context.Context) error {
	b := &suggestBench{settings: s, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: suggestCallers}}}
	if err := b.readData(ctx); err != nil {
		return err
	}

	if err := errors.Join(b.compareLookups(ctx), b.compareServers(ctx)); err != nil || s.out == "" {
		return err
	}
	return writeSection(s.out, "suggest", fmt.Sprintf("%s%s; medians of %d rounds of %v.\n", &b.text, s.origin, s.rounds, s.duration))
}

// readData loads the phrases and generates the queries.
func (b *suggestBench) readData(ctx context.Context) (err error) {
	if b.phrases, err = phrases.Million(ctx, "../models/types/suggest/phrases/testdata"); err != nil {
		return err
	}

	misspellings, err := phrases.Misspellings(b.phrases)
	rng := rand.New(rand.NewPCG(1, 0))
	for err == nil && len(b.queries) < suggestQueries {
		text := []rune(normal.Form(b.phrases[rng.IntN(len(b.phrases))].Text))
		q := phrases.Misspelling{Wrong: strings.TrimSpace(string(text[:1+rng.IntN(min(len(text), 12))]))}
		if len(b.queries)%5 == 0 {
			q = misspellings[rng.IntN(len(misspellings))]
		}
		b.queries = append(b.queries, q)
	}

	return err
}

// compareLookups compares in-process index lookups with Lucene's fuzzy suggester, on one core.
func (b *suggestBench) compareLookups(ctx context.Context) error {
	var weights, queries strings.Builder
	for _, p := range b.phrases {
		fmt.Fprintf(&weights, "%s\t%.0f\n", normal.Form(p.Text), p.Weight)
	}

	for _, q := range b.queries {
		fmt.Fprintf(&queries, "%s\t%s\n", q.Wrong, q.Right)
	}

	files := []string{filepath.Join(b.dir, "phrases"), filepath.Join(b.dir, "queries")}
	if err := errors.Join(os.WriteFile(files[0], []byte(weights.String()), 0o600), os.WriteFile(files[1], []byte(queries.String()), 0o600)); err != nil {
		return err
	}

	jars, _ := filepath.Glob("/usr/share/java/lucene-*-4.10*.jar") // the pattern is valid
	index := phrases.NewIndex(b.phrases)

	var own, peer []float64
	var peerRecall float64
	for range b.rounds {
		count := 0
		for began := time.Now(); time.Since(began) < b.duration; count++ {
			index.Complete(b.queries[count%len(b.queries)].Wrong)
		}

		cmd := exec.CommandContext(ctx, "java", "-cp", strings.Join(jars, ":"), "testdata/Fuzzy.java", files[0], files[1], fmt.Sprint(b.duration.Seconds()))
		cmd.Stderr = os.Stderr
		out, err := cmd.Output()

		var rate float64
		if _, scanErr := fmt.Sscan(string(out), &rate, &peerRecall); errors.Join(err, scanErr) != nil {
			return fmt.Errorf("run Lucene, which needs the Debian packages default-jdk-headless and liblucene4.10-java: %w", errors.Join(err, scanErr))
		}
		own, peer = append(own, float64(count)/b.duration.Seconds()), append(peer, rate)
	}

	recall := index.Recall(slices.DeleteFunc(slices.Clone(b.queries), func(q phrases.Misspelling) bool { return q.Right == "" }))
	b.note("On one core, Holdfast serves %.0f lookups/s and Lucene %.0f (%.2f×). Their recall on misspellings is %.1f %% and %.1f %%. The index uses %d MB.",
		median(own), median(peer), median(own)/median(peer), 100*recall, 100*peerRecall, index.Bytes/1e6)
	return nil
}

// queryWorkload returns a workload that requests suggestions from the given servers.
func (b *suggestBench) queryWorkload(addrs ...string) load.OpFunc {
	return func(ctx context.Context, caller, key int) error {
		_, err := b.query(ctx, addrs[caller%len(addrs)], b.queries[key].Wrong)
		return err
	}
}

func (b *suggestBench) query(ctx context.Context, addr, text string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+addr+"/api/v1/suggest/bench?q="+url.QueryEscape(text), nil)
	if err != nil {
		return "", err
	}

	resp, err := b.client.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, body)
	}
	return string(body), err
}

// serveConstant responds to every request with a body the size of ten suggestions.
func serveConstant(ctx context.Context, addr string) error {
	body := []byte(`{"suggestions":[` + strings.Repeat(`{"text":"Amsterdam","kind":"popular","edits":0,"category":""},`, 10) + `{}]}`)
	return serveHTTP(ctx, addr, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write(body) // fails only if the client has disconnected
	}))
}

// compareServers compares Holdfast's query throughput over HTTP with two baselines: a server that returns a constant response, and
// PostgreSQL's pg_trgm.
func (b *suggestBench) compareServers(ctx context.Context) error {
	h, err := startHoldfast(ctx, b.dir, defaultShards)
	if err != nil {
		return err
	}
	defer h.close()

	if err := b.fill(ctx, h); err != nil {
		return err
	}

	addrs, err := testproc.FreeAddrs(ctx, 1)
	if err != nil {
		return err
	}

	constant, err := startProcess(ctx, os.Args[0], "-serve-constant", addrs[0])
	if err != nil {
		return err
	}
	defer stopProcesses(constant)

	pg, err := b.startTrigrams(ctx)
	if err != nil {
		return err
	}
	defer pg.close()

	works := []load.OpFunc{b.queryWorkload(h.http...), b.queryWorkload(addrs[0]), func(ctx context.Context, _, key int) error {
		_, err := pg.pool.Exec(ctx, `SELECT text FROM phrases WHERE text LIKE $1::text || '%' OR text % $1 ORDER BY weight DESC LIMIT 10`, b.queries[key].Wrong)
		return err
	}}

	results := make([][]load.Result, len(works)+1)
	full := load.Workload{Concurrency: suggestCallers, Keys: len(b.queries), Warmup: b.warmup, Duration: b.duration}
	for range b.rounds {
		for i, work := range append(works, works[0]) {
			l := full
			if i == len(works) {
				l.PerSecond = medianOf(results[0], perSecond) / 2
			}

			r := l.Run(ctx, work)
			fmt.Printf("%-16s  %s\n", []string{"holdfast", "constant", "postgresql", "holdfast at half"}[i], describe(r))
			if results[i] = append(results[i], r); r.SampleError != nil {
				return r.SampleError
			}
		}
	}

	own := medianOf(results[0], perSecond)
	bare := medianOf(results[1], perSecond)
	trigrams := medianOf(results[2], perSecond)
	b.note("Over HTTP, three nodes serve %.0f queries/s, a constant-response handler %.0f (%.2f×), and PostgreSQL %.0f (%.0f×). At half of peak load, p99 is %s.",
		own, bare, own/bare, trigrams, own/trigrams, formatLatency(time.Duration(medianOf(results[3], p99))))
	return b.measureChange(ctx, h)
}

// fill imports the phrases, and then queries each node in turn to measure how long a node takes to load the index.
func (b *suggestBench) fill(ctx context.Context, h *holdfastPeer) error {
	api := h.client.Suggest()
	began := time.Now()
	if _, err := api.ConfigureIndex(ctx, "bench", suggest.IndexConfig{}, nil); err != nil {
		return err
	}

	if _, err := api.Index("bench").Put(ctx, b.phrases...); err != nil {
		return err
	}

	imported := time.Since(began)
	var seconds []float64
	for _, addr := range h.http {
		began = time.Now()
		if err := awaitSuccess(ctx, "load the index", func() error { return b.queryWorkload(addr)(ctx, 0, 0) }); err != nil {
			return err
		}
		seconds = append(seconds, time.Since(began).Seconds())
	}

	b.note("The import takes %.0f s, and a node loads the index in %.1f s.", imported.Seconds(), median(seconds))
	return nil
}

// startTrigrams starts PostgreSQL with a trigram index of the phrases.
func (b *suggestBench) startTrigrams(ctx context.Context) (*postgresPeer, error) {
	pg, err := startPostgres(ctx)
	if err != nil {
		return nil, err
	}

	_, err = pg.pool.Exec(ctx, `CREATE EXTENSION pg_trgm; CREATE TABLE phrases (text text, weight float8)`)
	if err == nil {
		_, err = pg.pool.CopyFrom(ctx, pgx.Identifier{"phrases"}, []string{"text", "weight"}, pgx.CopyFromSlice(len(b.phrases), func(i int) ([]any, error) {
			return []any{normal.Form(b.phrases[i].Text), b.phrases[i].Weight}, nil
		}))
	}

	if err == nil {
		_, err = pg.pool.Exec(ctx, `CREATE INDEX ON phrases USING gin (text gin_trgm_ops); ANALYZE phrases`)
	}
	if err != nil {
		pg.close()
	}
	return pg, err
}

// measureChange measures how long a new phrase takes to become visible on all nodes.
func (b *suggestBench) measureChange(ctx context.Context, h *holdfastPeer) error {
	const changes = 20
	var slowest time.Duration
	for i := range changes {
		text := fmt.Sprint("change", i, "x")
		began := time.Now()
		if _, err := h.client.Suggest().Index("bench").Put(ctx, suggest.Phrase{Text: text}); err != nil {
			return err
		}

		for _, addr := range h.http {
			for body := ""; !strings.Contains(body, text); time.Sleep(time.Millisecond) {
				var err error
				if body, err = b.query(ctx, addr, text); err != nil {
					return err
				}
			}
		}
		slowest = max(slowest, time.Since(began))
	}

	b.note("The slowest of %d new phrases reaches all nodes in %s.", changes, formatLatency(slowest))
	return nil
}
