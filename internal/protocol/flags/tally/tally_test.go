package tally

import (
	"maps"
	"strconv"
	"sync"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
)

func TestEachEvaluationIsReportedOnce(t *testing.T) {
	c := New()
	got := make(map[string]uint64)
	want := make(map[string]uint64)

	reports := 0
	failing := true
	send := func(req *pb.UsageReport) bool {
		if len(req.Served) > pb.MaxServed {
			t.Errorf("got a report with %d counts, want at most MaxServed", len(req.Served))
		}
		if reports++; failing && reports%2 == 0 {
			return true
		}

		for _, s := range req.Served {
			got[req.Env+s.Key+s.Variant] += s.Count
		}
		return false
	}

	var wg sync.WaitGroup
	for i := range 8 {
		env := []string{"a", "b"}[i%2]
		variant := []string{"on", "off"}[i/4]
		for n := range 300 {
			want[env+strconv.Itoa(n)+variant] += 10
		}

		wg.Go(func() {
			for n := range 3000 {
				c.Add("p", env, strconv.Itoa(n%300), variant, 1)
			}
		})
		c.Flush(send)
	}
	wg.Wait()

	c.Flush(send)
	failing = false
	c.Flush(send)

	c.Flush(send)
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want 20 for each", got)
	}

	for i := range c.stripes {
		if n := len(c.stripes[i].flags); n > 0 {
			t.Errorf("a stripe retains %d idle flags, want none", n)
		}
	}
}

func TestCountingDoesNotAllocate(t *testing.T) {
	c := New()
	if n := testing.AllocsPerRun(10_000, func() { c.Add("shop", "default", "checkout", "on", 1) }); n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}

func BenchmarkAdd(b *testing.B) {
	c := New()
	b.RunParallel(func(p *testing.PB) {
		for p.Next() {
			c.Add("shop", "default", "checkout", "on", 1)
		}
	})
}
