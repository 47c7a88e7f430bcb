package limits

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

func TestMovingCountersDoesNotChangeDecisions(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		reference := messagetest.NewCluster(t, Type(), 1)
		random := rand.New(rand.NewPCG(1, 1))
		algorithms := []Algorithm{TokenBucket, SlidingWindow, SlidingLog, FixedWindow, LeakyBucket, Concurrency}
		return func(c messagetest.Cluster) {
			for range 100 {
				n := random.IntN(64)
				l := limit(byte(n), params(algorithms[n%len(algorithms)], 10, 3_600_000))
				home := uint16(n << 10)

				l.Home = Home{Slot: home, Known: !c[0].LegacyRows}
				if l.Home.Known {
					l.Owner = Owner(n % 3)
				}

				req := (&ReserveRequest{ID: random.Uint64(), TTL: 500_000, TakeRequest: TakeRequest{Weight: 1, Limits: []Limit{l}}}).Append(nil)
				if got, want := c.ShardAt(home).Call(OpReserve, req), reference[0].Call(OpReserve, req); got.Err() != nil || !bytes.Equal(got.Body, want.Body) {
					t.Fatalf("counter %d: got %v, want %v", n, got, want)
				}
			}

			if rows := c.Restore(4).Advance(24 * 3_600_000); rows != 0 {
				t.Errorf("%d counters never expire", rows)
			}

			c.Advance(200_000)
			reference.Advance(200_000)
		}
	})
}

func TestRewindAcrossMidnightKeepsUsedQuota(t *testing.T) {
	for _, p := range []Params{{Algorithm: FixedWindow, Rate: 1, Window: day, Calendar: Day}, {Algorithm: SlidingWindow, Rate: 1, Window: day}} {
		s := messagetest.New(t, Type())
		req := (&TakeRequest{1, []Limit{limit(1, p)}}).Append(nil)
		s.Now = 20_000*day + 10*hour
		s.Call(OpTake, req)
		s.Rewind(day + 5*hour)
		s.Now += hour

		s.Sweep()
		if r, err := DecodeTakeResult(s.Call(OpTake, req).Body); err != nil || r.Allowed || r.Limits[0].Used != 1 {
			t.Errorf("%s: got %+v, %v, want a used quota", p.Algorithm, r, err)
		}
	}
}
