package limits

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
)

var windows = []fsm.Millis{1, 3, 7, 100, 1000, 60_000, 3_600_000}

func drawParams(t *rapid.T, a Algorithm, calendars bool) Params {
	p := Params{
		Algorithm: a,
		Rate:      uint32(rapid.IntRange(1, 12).Draw(t, "rate")),
		Window:    rapid.SampledFrom(windows).Draw(t, "window"),
	}

	switch {
	case a == TokenBucket || a == LeakyBucket:
		p.Burst = uint32(rapid.IntRange(1, 20).Draw(t, "burst"))
	case a == FixedWindow && calendars:
		p.Calendar = rapid.SampledFrom(everyCalendar).Draw(t, "calendar")
	}
	return p
}

// drawStep draws a time step. It prefers boundary values: the refill time of one token, the window length, and their
// neighbors.
func drawStep(t *rapid.T, p Params) fsm.Time {
	token := max(p.Window/int64(p.Rate), 1)
	choices := []fsm.Millis{0, 0, 0, 1, token, token - 1, token + 1, p.Window - 1, p.Window, p.Window / 2, 3 * p.Window}
	if p.Calendar != None {
		choices = append(choices, p.Calendar.Window(), p.Calendar.Window()/3)
	}

	choices = append(choices, rapid.Int64Range(0, 2*p.Window).Draw(t, "some"))
	return fsm.Time(rapid.SampledFrom(choices).Draw(t, "step"))
}

// anyKey draws a key of the map, or 0 if it is empty. Its choice depends only on rapid, not on the order of the map.
func anyKey[V any](t *rapid.T, m map[uint64]V) uint64 {
	if len(m) == 0 {
		return 0
	}

	nth := rapid.IntRange(0, len(m)-1).Draw(t, "which")
	for id := uint64(1); ; id++ {
		if _, ok := m[id]; !ok {
			continue
		}
		if nth == 0 {
			return id
		}
		nth--
	}
}

// use is n tokens that were used at an unknown time in [from, to].
type use struct {
	from, to fsm.Time
	n        int64
}

// maxAdmitted returns the maximum number of tokens that p allows in an interval of length t. The result is multiplied by the
// window, to stay in integers.
func maxAdmitted(p Params, t fsm.Time) int64 {
	rate := int64(p.Rate)
	span := int64(t)

	switch p.Algorithm {
	case TokenBucket, LeakyBucket:
		return int64(p.Burst)*p.Window + rate*span
	case SlidingWindow:
		return (rate+1)*p.Window - 1 + rate*span // the usage estimate is rounded down, which admits less than one extra token
	case SlidingLog:
		return rate * p.Window * (span/p.Window + 1)
	default: // FixedWindow: all windows that can overlap the interval
		return rate * p.Window * ((span+p.Window-1)/p.Window + 1)
	}
}

// checkBound checks that no interval between two uses contains more tokens than maxAdmitted. If the exact time of a use is
// unknown, it assumes the worst case and counts the tokens in every interval in which they might have been used.
func checkBound(t failer, p Params, uses []use) {
	t.Helper()
	for _, a := range uses {
		for _, b := range uses {
			from, to := a.to, b.from // from the last possible time of one use to the first possible time of another
			if from > to {
				continue
			}

			var n int64
			for _, u := range uses {
				if u.to >= from && u.from <= to {
					n += u.n
				}
			}

			if most := maxAdmitted(p, to-from); n*p.Window > most {
				t.Fatalf("%d tokens in [%d, %d], want at most %d/%d of %+v\n%+v", n, from, to, most, p.Window, p, uses)
			}
		}
	}
}

// No interval contains more tokens than maxAdmitted allows, whatever the order of takes, reservations, leases and sweeps.
func TestTokensStayWithinBoundsInEveryInterval(t *testing.T) {
	eachAlgorithm(t, []Algorithm{TokenBucket, LeakyBucket, SlidingLog, FixedWindow, SlidingWindow}, func(t *testing.T, a Algorithm) {
		rapid.Check(t, func(t *rapid.T) {
			s := newShard(t)
			l := limit(1, drawParams(t, a, false))

			b := &boundsModel{shard: s, t: t, l: l, reserved: make(map[uint64]*use), leased: make(map[uint64]*use), until: make(map[uint64]fsm.Time)}
			actions := []func(){b.take, b.take, b.reserve, b.settle, b.lease, b.giveBack, s.sweep}
			for range rapid.IntRange(1, 60).Draw(t, "steps") {
				s.now += drawStep(t, l.Params)
				if rapid.IntRange(0, 9).Draw(t, "long") == 0 {
					s.now += MaxLeaseMillis
				}
				b.expireHolds()
				actions[rapid.IntRange(0, len(actions)-1).Draw(t, "action")]()
				s.check()
			}

			var uses []use
			for _, u := range b.uses {
				if u.n > 0 {
					uses = append(uses, *u)
				}
			}

			checkBound(t, l.Params, uses)
			s.drain()
		})
	})
}

// boundsModel runs random operations on one limit and records when tokens may have been used, for checkBound.
type boundsModel struct {
	*shard
	t                *rapid.T
	l                Limit
	uses             []*use
	reserved, leased map[uint64]*use     // tokens that are reserved or leased
	until            map[uint64]fsm.Time // when reservations expire
}

func (b *boundsModel) weight() uint32 {
	return uint32(rapid.IntRange(0, int(max(b.l.Rate, b.l.Burst))).Draw(b.t, "weight"))
}

func (b *boundsModel) ttl() fsm.Millis {
	return rapid.SampledFrom([]fsm.Millis{1, 2, min(b.l.Window, MaxLeaseMillis), 500, MaxLeaseMillis}).Draw(b.t, "ttl")
}

// add records that n tokens are used at some time between now and to.
func (b *boundsModel) add(to fsm.Time, n uint32) *use {
	u := &use{b.now, to, int64(n)}
	b.uses = append(b.uses, u)
	return u
}

// expireHolds removes expired holds from the model. An expired reservation is refunded, whereas the tokens of an expired
// lease may have been used at any time before its expiry.
func (b *boundsModel) expireHolds() {
	for id, u := range b.reserved {
		if b.until[id] <= b.now {
			u.n = 0
			delete(b.reserved, id)
		}
	}

	for id, u := range b.leased {
		if u.to < b.now {
			delete(b.leased, id)
		}
	}
}

func (b *boundsModel) take() {
	if w := b.weight(); b.shard.take(w, b.l).Allowed {
		b.add(b.now, w)
	}
}

func (b *boundsModel) reserve() {
	w := b.weight()
	ttl := b.ttl()
	if r := b.shard.reserve(0, ttl, w, b.l); r.Allowed {
		b.reserved[r.Hold], b.until[r.Hold] = b.add(b.now, w), b.now+fsm.Time(ttl)
	}
}

func (b *boundsModel) settle() {
	id := anyKey(b.t, b.reserved)
	if id == 0 {
		return
	}

	u := b.reserved[id]
	req := SettleRequest{ID: id, Mode: Confirm, Keys: []Key{b.l.Key}}
	if rapid.Bool().Draw(b.t, "charge") {
		req.Mode, req.Actual = Charge, uint32(rapid.Int64Range(0, u.n).Draw(b.t, "actual"))
		u.n = int64(req.Actual)
	}

	b.shard.settle(req)
	delete(b.reserved, id)
}

func (b *boundsModel) lease() {
	want := b.weight()
	grant := b.shard.lease(want, b.ttl(), nil, b.l)
	if grant.Granted > want || !grant.Leasable {
		b.t.Fatalf("got %+v for %d tokens", grant, want)
	}
	if grant.Granted > 0 {
		b.leased[grant.ID] = b.add(b.now+fsm.Time(grant.TTL)-1, grant.Granted)
	}
}

func (b *boundsModel) giveBack() {
	id := anyKey(b.t, b.leased)
	if id == 0 {
		return
	}

	u := b.leased[id]
	unused := rapid.Int64Range(0, u.n).Draw(b.t, "unused")
	b.shard.lease(0, 1, []LeaseReturn{{ID: id, Unused: uint32(unused)}}, b.l)
	u.n -= unused
	u.to = b.now
	delete(b.leased, id)
}
