// Package top finds the clients that are denied most often, in bounded memory.
//
// It keeps a Misra-Gries summary for each minute ("Finding repeated elements", 1982). Summaries from different minutes and nodes are
// merged by adding up their counts and their error bounds. Nodes exchange Query and Report as JSON, so field names must not change.
package top

import (
	"cmp"
	"slices"
	"strings"
	"sync"
)

const (
	// Minutes is the number of minutes that are kept in addition to the current one.
	Minutes = 60
	// capacity bounds memory. A summary tracks at most this many rows and this many limits, and a node's report has at most this many rows.
	capacity = 1000
	// others is the policy name under which limits beyond the capacity are counted.
	others = "(others)"
)

// Limit identifies a policy. Domain is set only for limits checked through Envoy's rate limit API.
type Limit struct{ Policy, Domain string }

// Key identifies a row.
type Key struct {
	Limit
	Client string
}

// Counts has the numbers of requests that were denied, and that a shadow policy would have denied.
type Counts struct{ Denied, Shadow uint64 }

func (c Counts) sum() uint64 { return c.Denied + c.Shadow }

func (c *Counts) add(d Counts) {
	c.Denied += d.Denied
	c.Shadow += d.Shadow
}

// Row counts the requests of one client that one limit denied.
type Row struct {
	Key
	Counts
}

// Compare orders rows by their denials, highest first, and then by key.
func Compare(a, b Row) int {
	if c := cmp.Compare(b.sum(), a.sum()); c != 0 {
		return c
	}
	return cmp.Or(strings.Compare(a.Client, b.Client), strings.Compare(a.Policy, b.Policy), strings.Compare(a.Domain, b.Domain))
}

// Query selects denials. Empty strings match everything.
type Query struct {
	First, Last int64 // minutes since 1970, inclusive
	Limit
	Prefix string // prefix of the client's name
}

func (q *Query) selects(l Limit) bool {
	return (q.Policy == "" || q.Policy == l.Policy) && (q.Domain == "" || q.Domain == l.Domain)
}

// Report is the result of a query.
type Report struct {
	Rows []Row // in the order of Compare
	// Total has the exact counts of the selected limits, for all clients.
	Total Counts
	// Error bounds the undercount: the true count of any key, listed in Rows or not, is at most this much higher than
	// reported.
	Error uint64
}

// Recorder counts denials. The zero value is ready to use, and its methods are safe for concurrent use.
type Recorder struct {
	ring [Minutes + 1]summary
}

// summary has the denials of one minute.
type summary struct {
	mu        sync.Mutex
	minute    int64
	rows      map[Key]*candidate
	totals    map[Limit]*Counts
	evictions uint64 // number of evict calls; each undercounts any key by at most one denial
}

// candidate is a key that the summary currently tracks.
type candidate struct {
	Counts        // since the row was added
	weight uint64 // the sum of Counts, minus the number of evict calls since the row was added
}

// Add counts one denial. minute is the time of the denial in minutes since the Unix epoch. It copies the strings that it keeps. The
// caller must limit their length.
func (r *Recorder) Add(minute int64, l Limit, client string, shadow bool) {
	delta := Counts{Denied: 1}
	if shadow {
		delta = Counts{Shadow: 1}
	}

	s := &r.ring[uint64(minute)%uint64(len(r.ring))]
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.rows == nil || s.minute != minute {
		s.minute = minute
		s.evictions = 0
		s.rows = make(map[Key]*candidate)
		s.totals = make(map[Limit]*Counts)
	}

	if len(s.totals) >= capacity && s.totals[l] == nil {
		l = Limit{Policy: others}
	}

	total := s.totals[l]
	if total == nil {
		total = new(Counts)
		s.totals[l.clone()] = total
	}

	total.add(delta)
	switch c := s.rows[Key{l, client}]; {
	case c != nil:
		c.add(delta)
		c.weight++
	case len(s.rows) < capacity:
		s.rows[Key{l.clone(), strings.Clone(client)}] = &candidate{delta, 1}
	default:
		s.evict()
	}
}

func (l Limit) clone() Limit { return Limit{strings.Clone(l.Policy), strings.Clone(l.Domain)} }

// evict is the Misra-Gries decrement step: it lowers all weights by one and deletes the rows that reach 0. Each decrement
// undoes one Add, so the amortized cost of Add is constant.
func (s *summary) evict() {
	s.evictions++
	for k, c := range s.rows {
		if c.weight--; c.weight == 0 {
			delete(s.rows, k)
		}
	}
}

// Report returns the rows that match a query and have the most denials.
func (r *Recorder) Report(q Query) Report {
	parts := make([]Report, len(r.ring))
	for i := range r.ring {
		parts[i] = r.ring[i].report(&q)
	}

	all := Merge(parts)
	if len(all.Rows) > capacity {
		all.Error += all.Rows[capacity].sum()
		all.Rows = all.Rows[:capacity]
	}
	return all
}

// report returns the rows that match a query, in any order.
func (s *summary) report(q *Query) (r Report) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.minute < q.First || s.minute > q.Last {
		return r
	}

	for l, c := range s.totals {
		if q.selects(l) {
			r.Total.add(*c)
		}
	}

	untracked := r.Total.sum()
	for k, c := range s.rows {
		if !q.selects(k.Limit) {
			continue
		}
		untracked -= c.sum()
		if strings.HasPrefix(k.Client, q.Prefix) {
			r.Rows = append(r.Rows, Row{k, c.Counts})
		}
	}

	r.Error = min(s.evictions, untracked)
	return r
}

// Merge returns the sum of reports.
func Merge(parts []Report) Report {
	var all Report
	index := make(map[Key]int)
	for _, p := range parts {
		all.Total.add(p.Total)
		all.Error += p.Error

		for _, row := range p.Rows {
			if i, ok := index[row.Key]; ok {
				all.Rows[i].add(row.Counts)
				continue
			}
			index[row.Key] = len(all.Rows)
			all.Rows = append(all.Rows, row)
		}
	}

	slices.SortFunc(all.Rows, Compare)
	return all
}
