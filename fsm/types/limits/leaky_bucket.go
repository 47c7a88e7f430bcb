package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// leakyBucket is the leaky bucket as a meter, also called the generic cell rate algorithm (GCRA, ITU-T I.371). Each
// request is scheduled one emission interval (window / rate) after the previous one, and may arrive at most burst intervals
// early. ahead is how far the schedule is in the future, that is, the theoretical arrival time minus now. To avoid fractions, it is
// measured in units of 1/rate milliseconds, so an emission interval is exactly window units long.
type leakyBucket struct {
	bucketSize
	window fsm.Millis
	rate   int64 // rate in the last advance
	ahead  int64
	at     fsm.Time
}

func (b *leakyBucket) advance(p *Params, now fsm.Time, outstanding int64) {
	switch {
	case b.window == 0: // a new bucket starts empty, with its full burst available
		b.at = now
	case b.window != p.Window || b.rate != int64(p.Rate) || b.burst != int64(p.Burst):
		b.convertRules(p, now, outstanding)
	}
	b.window = p.Window
	b.rate = int64(p.Rate)
	b.burst = int64(p.Burst)

	// After the burst was lowered, more tokens than the new burst may be leased or reserved. The excess must not become debt.
	b.elapse(now, min(outstanding, b.burst))
}

// convertRules converts the schedule to the window and burst of p, without refunding the tokens already used.
func (b *leakyBucket) convertRules(p *Params, now fsm.Time, outstanding int64) {
	b.burst = b.lastBurst(p, b.window)
	b.elapse(now, min(outstanding, b.burst))
	if b.window != p.Window {
		b.ahead = min(mulDivUp(b.ahead, p.Window, b.window), maxTokenTime)
		b.forgiven = rescale(b.forgiven, p.Window, b.window)
		b.window = p.Window
	}

	b.ahead = min(b.resize(b.ahead, p), maxTokenTime)
}

// elapse drains the bucket for the time since the last advance. Leased and reserved tokens do not drain, because they may
// still be used or refunded.
func (b *leakyBucket) elapse(now fsm.Time, outstanding int64) {
	elapsed := max(int64(now-b.at), 0)
	b.at = now
	b.forgiven = drained(b.forgiven, 0, elapsed, b.rate)
	b.ahead = drained(b.ahead, tokenTime(outstanding, b.window), elapsed, b.rate)
}

func (b *leakyBucket) free(p *Params) int64 {
	return floorDiv(int64(p.Burst)*b.window-b.ahead, b.window)
}

func (b *leakyBucket) take(_ fsm.Time, n int64) {
	b.ahead = min(b.ahead+tokenTime(n, b.window), maxTokenTime) // no overflow: both are at most maxTokenTime
}

func (b *leakyBucket) give(_ fsm.Time, n int64) { b.ahead = max(b.ahead-tokenTime(n, b.window), 0) }

func (b *leakyBucket) credit(now fsm.Time, n int64) { b.give(now, n) }

func (b *leakyBucket) carried(now, _ fsm.Time) int64 {
	b.elapse(now, 0)
	return divUp(b.ahead, b.window)
}

func (b *leakyBucket) used(p *Params) int64 { return int64(p.Burst) - b.free(p) }

func (b *leakyBucket) ready(p *Params, now fsm.Time, n int64, _ []hold) fsm.Time {
	if n > int64(p.Burst) {
		return Never
	}
	return now + fsm.Time(divUp(max(b.ahead-(int64(p.Burst)-n)*b.window, 0), int64(p.Rate)))
}

func (b *leakyBucket) unusedAt(p *Params, now fsm.Time) fsm.Time {
	return now + fsm.Time(divUp(b.ahead, int64(p.Rate)))
}

func (b *leakyBucket) charged(expires fsm.Time, n int64) fsm.Time {
	return addSaturating(expires, divUp(tokenTime(n, b.window), b.rate))
}

func (b *leakyBucket) lease(_ *Params, _, until fsm.Time) (fsm.Time, fsm.Time, bool) {
	return until, until, true
}

func (b *leakyBucket) append(dst []byte, base fsm.Time) []byte {
	dst = binary.AppendUvarint(dst, uint64(b.window))
	dst = binary.AppendUvarint(dst, uint64(b.rate))
	dst = binary.AppendUvarint(dst, uint64(b.ahead))
	return binary.AppendVarint(dst, int64(base-b.at))
}

func (b *leakyBucket) decode(d *wire.Decoder, base fsm.Time) {
	b.window = decodeWindow(d)
	b.rate = decodeRate(d)
	b.ahead = decodeTokenTime(d)
	b.at = base - fsm.Time(d.Varint())
}
