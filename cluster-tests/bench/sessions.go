package main

import (
	"context"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/load"
)

// sessionStore holds the session operations and the results of one system.
type sessionStore struct {
	name     string
	fill     func(ctx context.Context, sessions int) error // creates sessions for validate
	validate load.OpFunc
	create   load.OpFunc
	close    func()

	validateResults, createResults []load.Result // results of validate and create, by round
}

// measureSessions compares session validation and creation across the systems listed in -systems.
func (s *settings) measureSessions(ctx context.Context) error {
	systems, h, err := s.start(ctx)
	var stores []*sessionStore
	for _, sys := range systems {
		stores = append(stores, &sessionStore{name: sys.name, close: sys.close})
	}

	defer func() {
		for _, st := range stores {
			st.close()
		}
	}()

	if err != nil {
		return err
	}

	for i, sys := range systems {
		sys.sessions(stores[i])
		if err := stores[i].fill(ctx, manyKeys); err != nil {
			return fmt.Errorf("create sessions on %s: %w", stores[i].name, err)
		}
	}

	many := load.Workload{Concurrency: 256, Keys: manyKeys, Warmup: s.warmup, Duration: s.duration}
	for round := range s.rounds {
		for _, st := range stores {
			st.validateResults = append(st.validateResults, many.Run(ctx, st.validate))
			fmt.Printf("round %d  %-8s  validate, 256 clients  %s\n", round+1, st.name, describe(st.validateResults[round]))
			st.createResults = append(st.createResults, many.Run(ctx, st.create))
			fmt.Printf("round %d  %-8s  create, 256 clients    %s\n", round+1, st.name, describe(st.createResults[round]))
			if ctx.Err() != nil {
				return ctx.Err()
			}
		}
	}

	var cached load.Result
	var bytes, writes float64

	if h != nil {
		own := load.Workload{Concurrency: 2 * runtime.NumCPU(), Keys: busySessions, Warmup: s.warmup, Duration: s.duration, SampleEvery: 64}
		cached = own.Run(ctx, h.validateCached)
		fmt.Printf("holdfast  validate from cache   %s\n", describe(cached))
		if writes, err = h.writesPerValidation(ctx, many); err != nil {
			return err
		}

		if bytes, err = bytesPerSession(ctx, s.dir); err != nil {
			return err
		}
	}

	text := s.sessionTable(stores, cached, writes, bytes)
	fmt.Print("\n", text)
	if s.out != "" {
		return writeSection(s.out, "sessions", text)
	}
	return nil
}

func (s *settings) sessionTable(stores []*sessionStore, cached load.Result, writes, bytes float64) string {
	var b strings.Builder
	row := func(cells ...string) { fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | ")) }
	row("workload", "system", "ops/s", "p50", "p99", "Holdfast vs. baseline")
	row("---", "---", "---", "---", "---", "---")

	addRows := func(work map[string]string, resultsOf func(*sessionStore) []load.Result) {
		for _, st := range stores {
			ratio := ""
			if st.name != "holdfast" && stores[0].name == "holdfast" {
				ratio = fmt.Sprintf("%.1f×", medianOf(resultsOf(stores[0]), perSecond)/medianOf(resultsOf(st), perSecond))
			}
			r := resultsOf(st)
			row(work[st.name], st.name, fmt.Sprintf("%.0f", medianOf(r, perSecond)), formatLatency(time.Duration(medianOf(r, p50))), formatLatency(time.Duration(medianOf(r, p99))), ratio)
		}
	}

	addRows(map[string]string{
		"holdfast": "validate, linearizable, 256 clients", "etcd": "linearizable get, 256 clients", "redis": "GET, 256 clients",
	}, func(st *sessionStore) []load.Result { return st.validateResults })
	addRows(map[string]string{
		"holdfast": "create, 256 clients", "etcd": "put, 256 clients", "redis": "SET, 256 clients",
	}, func(st *sessionStore) []load.Result { return st.createResults })

	if cached.Ops > 0 {
		row("validate 10,000 sessions from the SDK's cache, at most 1 s stale, one process", "holdfast", fmt.Sprintf("%.0f", cached.PerSecond), formatLatency(cached.P50), formatLatency(cached.P99), "")
		fmt.Fprintf(&b, "\n| Holdfast alone | |\n| --- | --- |\n")
		row("writes per 100 validations of 10,000 active sessions", fmt.Sprintf("%.2f", 100*writes))
		row("disk space per session after compaction, with a million sessions", fmt.Sprintf("%.0f bytes", bytes))
	}

	fmt.Fprintf(&b, "\n%s; %d rounds of %v each, medians; Holdfast with %d shards; every system is three processes on loopback with every write synced.\n",
		s.origin, s.rounds, s.duration, s.shards)
	return b.String()
}

// sessionValue is the value that represents a session in etcd and Redis. It has a typical size.
var sessionValue = strings.Repeat("x", 200)

func (p *etcdPeer) sessions(st *sessionStore) {
	st.fill = func(ctx context.Context, n int) error {
		return inParallel(n, func(i int) error {
			_, err := p.client.Put(ctx, "s"+strconv.Itoa(i), sessionValue)
			return err
		})
	}

	st.validate = func(ctx context.Context, _, key int) error {
		r, err := p.client.Get(ctx, "s"+strconv.Itoa(key))
		if err == nil && len(r.Kvs) == 0 {
			return fmt.Errorf("no session %d", key)
		}
		return err
	}

	var next atomic.Int64
	st.create = func(ctx context.Context, _, _ int) error {
		_, err := p.client.Put(ctx, "n"+strconv.FormatInt(next.Add(1), 10), sessionValue)
		return err
	}
}

func (p *redisPeer) sessions(st *sessionStore) {
	const ttl = 12 * time.Hour
	st.fill = func(ctx context.Context, n int) error {
		return inParallel(n, func(i int) error { return p.client.Set(ctx, "s"+strconv.Itoa(i), sessionValue, ttl).Err() })
	}

	st.validate = func(ctx context.Context, _, key int) error { return p.client.Get(ctx, "s"+strconv.Itoa(key)).Err() }
	var next atomic.Int64
	st.create = func(ctx context.Context, _, _ int) error {
		return p.client.Set(ctx, "n"+strconv.FormatInt(next.Add(1), 10), sessionValue, ttl).Err()
	}
}

func (p *holdfastPeer) sessions(st *sessionStore) {
	st.fill = func(ctx context.Context, n int) error {
		p.tokens = make([]string, n)
		p.ids = make([]string, n)
		return inParallel(n, func(i int) error {
			t, err := p.login(ctx, "user-"+strconv.Itoa(i))
			p.tokens[i], p.ids[i] = t.Token, t.SessionID
			return err
		})
	}

	st.validate = func(ctx context.Context, _, key int) error { return p.validate(ctx, key, nil) }
	var next atomic.Int64
	st.create = func(ctx context.Context, _, _ int) error {
		_, err := p.login(ctx, "new-"+strconv.FormatInt(next.Add(1), 10))
		return err
	}
}

func (p *holdfastPeer) login(ctx context.Context, user string) (sessions.Tokens, error) {
	device := map[string]any{"fingerprint": "d-" + user, "name": "Firefox on Linux"}
	return p.client.Sessions().Create(ctx, user, &sessions.CreateOptions{IP: "192.0.2.7", Device: device})
}

func (p *holdfastPeer) validate(ctx context.Context, key int, opts *sessions.ValidateOptions) error {
	v, err := p.client.Sessions().Validate(ctx, p.tokens[key], opts)
	if err == nil && !v.Valid {
		return fmt.Errorf("not valid: %s", v.Reason)
	}
	return err
}

func (p *holdfastPeer) validateCached(ctx context.Context, _, key int) error {
	return p.validate(ctx, key, &sessions.ValidateOptions{MaxStale: time.Second})
}

// busySessions is the number of sessions that the cache and write-rate measurements validate repeatedly. If they used all million
// sessions, almost every validation would miss the SDK's cache.
const busySessions = 10_000

// writesPerValidation returns the number of writes per validation under steady load. A validation causes a write when it
// updates the session's last-seen time.
func (p *holdfastPeer) writesPerValidation(ctx context.Context, l load.Workload) (float64, error) {
	// The last-seen time is only updated once it is a minute old, so the first minute has no writes and is used as warmup.
	l.Warmup = 65 * time.Second
	l.Duration = time.Minute
	l.Keys = busySessions
	fmt.Println("holdfast  validating for two minutes")

	begin := time.Now().Add(l.Warmup)
	r := l.Run(ctx, func(ctx context.Context, _, key int) error { return p.validate(ctx, key, nil) })

	var written atomic.Int64
	err := inParallel(busySessions, func(i int) error {
		session, err := p.client.Sessions().Get(ctx, p.ids[i])
		if err == nil && session.LastSeenAt.After(begin) {
			written.Add(1)
		}
		return err
	})
	return float64(written.Load()) / float64(r.Ops), err
}

// inParallel calls f for every i from 0 to n-1, on 256 goroutines. If calls fail, it returns one of the errors.
func inParallel(n int, f func(i int) error) error {
	const callers = 256
	errs := make(chan error, callers)
	for c := range callers {
		go func() {
			for i := c; i < n; i += callers {
				if err := f(i); err != nil {
					errs <- err
					return
				}
			}

			errs <- nil
		}()
	}

	var failure error
	for range callers {
		if err := <-errs; err != nil {
			failure = err
		}
	}
	return failure
}
