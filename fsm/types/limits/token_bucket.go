package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// tokenBucket refills at rate tokens per window, up to burst, and requests take tokens out of it. To stay in integers, a
// token is divided into as many units as the window has milliseconds, so each millisecond adds exactly rate units.
//
// Leased and reserved tokens are outstanding: they have left the bucket, but their holder may still use or return them.
// The bucket therefore refills only up to burst minus the outstanding tokens, so that the bucket and the holders together
// never have more than burst.
type tokenBucket struct {
	bucketSize
	window fsm.Millis // window length, and so the number of units per token; 0 in a new bucket
	rate   int64      // rate of the last advance
	level  int64      // content of the bucket, in units; negative after a charge beyond the limit
	at     fsm.Time   // time of the last advance
}

func (b *tokenBucket) advance(p *Params, now fsm.Time, outstanding int64) {
	switch {
	case b.window == 0: // a new bucket starts full
		b.level = int64(p.Burst) * p.Window
		b.at = now
	case b.window != p.Window || b.rate != int64(p.Rate) || b.burst != int64(p.Burst):
		b.convertRules(p, now, outstanding)
	}
	b.window = p.Window
	b.rate = int64(p.Rate)
	b.burst = int64(p.Burst)

	// After the burst was lowered, more tokens than the new burst may be outstanding. The excess must not become debt.
	b.elapse(now, min(outstanding, b.burst))
}

// convertRules converts the bucket to the window and burst of p, without refunding the tokens already used.
func (b *tokenBucket) convertRules(p *Params, now fsm.Time, outstanding int64) {
	b.burst = b.lastBurst(p, b.window)
	b.elapse(now, min(outstanding, b.burst))
	if b.window != p.Window {
		b.level = rescale(b.level, p.Window, b.window)
		b.forgiven = rescale(b.forgiven, p.Window, b.window)
		b.window = p.Window
	}

	used := b.resize(tokenTime(b.burst, b.window)-b.level, p)
	b.level = max(tokenTime(b.burst, b.window)-used, -maxTokenTime)
}

// elapse refills the bucket for the time since the last advance.
func (b *tokenBucket) elapse(now fsm.Time, outstanding int64) {
	capacity := b.burst*b.window - tokenTime(outstanding, b.window)
	elapsed := max(int64(now-b.at), 0)
	b.at = now
	b.forgiven = drained(b.forgiven, 0, elapsed, b.rate)

	// Compare by division, because elapsed·rate can overflow after a long idle period.
	if b.level >= capacity {
		b.level = capacity
	} else if missing := uint64(capacity) - uint64(b.level); uint64(elapsed) > missing/uint64(b.rate) {
		b.level = capacity
	} else {
		b.level += elapsed * b.rate
	}
}

func (b *tokenBucket) free(*Params) int64 { return floorDiv(b.level, b.window) }

func (b *tokenBucket) take(_ fsm.Time, n int64) {
	b.level = max(b.level-tokenTime(n, b.window), -maxTokenTime) // no overflow: both are at most maxTokenTime
}

func (b *tokenBucket) give(_ fsm.Time, n int64) {
	b.level = min(b.level+tokenTime(n, b.window), maxTokenTime)
}

func (b *tokenBucket) credit(now fsm.Time, n int64) { b.give(now, n) }

func (b *tokenBucket) carried(now, _ fsm.Time) int64 {
	b.elapse(now, 0)
	return b.burst - floorDiv(b.level, b.window)
}

func (b *tokenBucket) used(p *Params) int64 { return int64(p.Burst) - b.free(p) }

func (b *tokenBucket) ready(p *Params, now fsm.Time, n int64, _ []hold) fsm.Time {
	if n > int64(p.Burst) {
		return Never
	}
	return now + fsm.Time(divUp(max(n*b.window-b.level, 0), int64(p.Rate)))
}

func (b *tokenBucket) unusedAt(p *Params, now fsm.Time) fsm.Time {
	return b.ready(p, now, int64(p.Burst), nil)
}

func (b *tokenBucket) charged(expires fsm.Time, n int64) fsm.Time {
	return addSaturating(expires, divUp(tokenTime(n, b.window), b.rate))
}

func (b *tokenBucket) lease(_ *Params, _, until fsm.Time) (fsm.Time, fsm.Time, bool) {
	return until, until, true
}

func (b *tokenBucket) append(dst []byte, base fsm.Time) []byte {
	dst = binary.AppendUvarint(dst, uint64(b.window))
	dst = binary.AppendUvarint(dst, uint64(b.rate))
	dst = binary.AppendVarint(dst, b.level)
	return binary.AppendVarint(dst, int64(base-b.at))
}

func (b *tokenBucket) decode(d *wire.Decoder, base fsm.Time) {
	b.window = decodeWindow(d)
	b.rate = decodeRate(d)

	b.level = d.Varint()
	if b.level > maxTokenTime || b.level < -maxTokenTime {
		d.Fail()
	}

	b.at = base - fsm.Time(d.Varint())
}

// addSaturating returns t + span, or Never if that would overflow.
func addSaturating(t fsm.Time, span fsm.Millis) fsm.Time {
	if t > Never-fsm.Time(span) {
		return Never
	}
	return t + fsm.Time(span)
}
