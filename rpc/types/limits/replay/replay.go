// Package replay decides which requests in an access log a limit would have denied. It needs no cluster.
package replay

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/accesslog"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// Request is a request from the log.
type Request struct {
	At     fsm.Time
	Client string
}

// Read returns the requests of a log and the number of unreadable lines. key, one of Keys, selects the field that identifies
// the client. The requests are sorted by time, because servers log a request only after responding. Read calls progress with
// the size of each parsed line, and stops if progress returns an error.
func Read(log io.Reader, key string, progress func(bytes int) error) (list []Request, skipped int, err error) {
	skipped, err = readLog(log, func(l *accesslog.Line, bytes int) error {
		list = append(list, Request{fsm.Time(l.Time.UnixMilli()), strings.Clone(keyOf(l, key))}) // cloned, so as not to pin the whole line
		return progress(bytes)
	})
	if err != nil {
		return nil, skipped, err
	}
	if len(list) == 0 && skipped > 0 {
		return nil, skipped, fmt.Errorf("none of %d lines could be parsed: %w", skipped, accesslog.ErrFormat)
	}

	slices.SortStableFunc(list, func(a, b Request) int { return cmp.Compare(a.At, b.At) })
	return list, skipped, nil
}

// Limit is the subset of a rate-limit policy's fields that a replay uses.
type Limit struct {
	Algorithm, Calendar string
	Rate, Burst         uint32
	Window              float64 // seconds
}

// params validates l and converts it to the state machine's parameters. See NewLimiter for prefix.
func (l Limit) params(prefix string) (limits.Params, error) {
	p := limits.Params{Rate: l.Rate, Window: fsm.Millis(math.Round(l.Window * 1000)), Burst: l.Burst}
	var ok bool
	if p.Algorithm, ok = limits.ParseAlgorithm(l.Algorithm); !ok || p.Algorithm == limits.Concurrency {
		return p, fmt.Errorf("%salgorithm %q: use token_bucket, sliding_window, sliding_log, fixed_window or leaky_bucket", prefix, l.Algorithm)
	}

	if p.Calendar, ok = limits.ParseCalendar(l.Calendar); !ok {
		return p, fmt.Errorf("%scalendar %q: use minute, hour, day, week, month or year", prefix, l.Calendar)
	}

	switch {
	case p.Calendar != limits.None && l.Window != 0:
		return p, fmt.Errorf("use %swindow or %[1]scalendar, not both", prefix)
	case p.Calendar != limits.None:
		p.Window = p.Calendar.Window()
	}

	switch {
	case p.Burst != 0 && !p.Algorithm.HasBurst():
		return p, fmt.Errorf("%sburst is only for token_bucket and leaky_bucket, not for %s", prefix, p.Algorithm)
	case p.Burst == 0:
		p.Burst = p.Algorithm.DefaultBurst(p.Rate)
	}

	if p.Algorithm == limits.SlidingWindow && p.Rate <= policy.MaxExactRate {
		p.Algorithm = limits.SlidingLog
	}
	return p, p.Validate()
}

// Limiter applies a limit to each client, using the same algorithm implementations as the shards.
type Limiter struct {
	sim   *limits.Simulator
	limit [1]limits.Limit
}

// NewLimiter returns a Limiter for l, or an error if l is invalid. In the error message, prefix (such as "--") precedes the
// names of fields.
func NewLimiter(l Limit, prefix string) (*Limiter, error) {
	p, err := l.params(prefix)
	if err != nil {
		return nil, err
	}
	return &Limiter{limits.NewSimulator(), [1]limits.Limit{{Policy: 1, Params: p}}}, nil
}

// Allow reports whether the limit allows req. Requests must be passed in chronological order.
func (l *Limiter) Allow(req Request) bool {
	sum := sha256.Sum256([]byte(req.Client))
	copy(l.limit[0].Key[:], sum[:])
	return l.sim.Take(req.At, l.limit[:], 1).Allowed
}

// Denials counts the denied requests of a client.
type Denials struct {
	Client string    `json:"client"`
	Denied int       `json:"denied"`
	First  time.Time `json:"first"`
	Last   time.Time `json:"last"`
}

// Result counts the decisions of a replay.
type Result struct {
	Requests  int       `json:"requests"`
	Clients   int       `json:"clients"`
	Allowed   int       `json:"allowed"`
	Denied    int       `json:"denied"`
	TopDenied []Denials `json:"top_denied"`
	Skipped   int       `json:"skipped"`

	clients map[string]*Denials
}

// Count records whether req was allowed or denied.
func (r *Result) Count(req Request, allowed bool) {
	if r.clients == nil {
		r.clients = make(map[string]*Denials)
	}

	r.Requests++
	d := r.clients[req.Client]
	if d == nil {
		d = &Denials{Client: req.Client}
		r.clients[req.Client] = d
	}

	if allowed {
		r.Allowed++
		return
	}

	r.Denied++
	at := time.UnixMilli(int64(req.At)).UTC()
	if d.Denied == 0 || at.Before(d.First) {
		d.First = at
	}
	if at.After(d.Last) {
		d.Last = at
	}

	d.Denied++
}

// Finish fills in TopDenied, the clients with the most denied requests. Call it once, after the last Count.
func (r *Result) Finish(top int) {
	r.Clients = len(r.clients)
	r.TopDenied = []Denials{}
	for _, d := range r.clients {
		if d.Denied > 0 {
			r.TopDenied = append(r.TopDenied, *d)
		}
	}

	slices.SortFunc(r.TopDenied, func(a, b Denials) int {
		return cmp.Or(cmp.Compare(b.Denied, a.Denied), cmp.Compare(a.Client, b.Client))
	})

	r.TopDenied = r.TopDenied[:min(len(r.TopDenied), top)]
	r.clients = nil
}
