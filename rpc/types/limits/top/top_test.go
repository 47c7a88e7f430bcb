package top

import (
	"fmt"
	"math/rand/v2"
	"testing"
)

func TestCountsAreWithinErrorBound(t *testing.T) {
	const denials = 100_000
	random := rand.New(rand.NewPCG(1, 2))
	clients := rand.NewZipf(random, 1.05, 1, 1_000_000)

	var nodes [3]Recorder
	exact := make(map[string]uint64)
	for range denials {
		client := fmt.Sprint(clients.Uint64())
		exact[client]++
		nodes[random.IntN(len(nodes))].Add(random.Int64N(4), Limit{Policy: "api"}, client, random.IntN(2) == 0)
	}

	var reports []Report
	for i := range nodes {
		reports = append(reports, nodes[i].Report(Query{Last: 3}))
		if n := len(reports[i].Rows); n > capacity {
			t.Errorf("a node reported %d rows, want at most %d", n, capacity)
		}
	}

	all := Merge(reports)
	if all.Total.sum() != denials || all.Error == 0 || all.Error > 2*denials/capacity {
		t.Errorf("got total %d and error %d, want %d and 1 to %d", all.Total.sum(), all.Error, denials, 2*denials/capacity)
	}

	listed := make(map[string]uint64)
	for _, row := range all.Rows {
		listed[row.Client] = row.sum()
	}

	for client, want := range exact {
		if got := listed[client]; got > want || got+all.Error < want {
			t.Fatalf("client %s: got %d with error %d, want %d", client, got, all.Error, want)
		}
	}
}

func TestHeavyHitterIsFoundAfterTableOverflows(t *testing.T) {
	var r Recorder
	for i := range 5 * capacity {
		r.Add(0, Limit{Policy: fmt.Sprint(i)}, fmt.Sprint(i), false)
	}

	for range 10 {
		r.Add(0, Limit{Policy: "0"}, "late", false)
	}

	if s := &r.ring[0]; len(s.rows) > capacity || len(s.totals) > capacity+1 {
		t.Errorf("got %d rows and %d limits, want at most %d and one for all other limits", len(s.rows), len(s.totals), capacity)
	}
	if got := r.Report(Query{}).Rows[0]; got.Client != "late" {
		t.Errorf("got %v first, want late", got)
	}
}

func TestOldMinutesAreReplaced(t *testing.T) {
	var r Recorder
	for minute := range int64(200) {
		r.Add(minute, Limit{}, "ann", false)
	}

	for q, want := range map[Query]uint64{{Last: 199}: Minutes + 1, {First: 190, Last: 195}: 6, {Last: 100}: 0} {
		if got := r.Report(q).Total.Denied; got != want {
			t.Errorf("minutes %d to %d: got %d, want %d", q.First, q.Last, got, want)
		}
	}
}
