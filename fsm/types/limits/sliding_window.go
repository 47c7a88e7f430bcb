package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// slidingWindow is the sliding window counter. It estimates the usage of the trailing window as the count of the current
// fixed window plus a proportional share of the previous one, assuming that the previous window was used evenly. It stores
// two counts, whatever the rate.
type slidingWindow struct {
	window fsm.Millis
	start  fsm.Time // start of the current window, aligned to the epoch
	prev   int64    // tokens used in the previous window
	cur    int64    // tokens used in the current window
	now    fsm.Time // time of the last advance; not stored
	debt
}

func (w *slidingWindow) advance(p *Params, now fsm.Time, _ int64) {
	start, _ := alignedWindow(now, p.Window, 0)
	switch {
	case w.window != p.Window: // new state, or the window length changed: attribute all recent usage to the current window
		w.cur += w.prev
		w.prev = 0
	case start == w.start: // still the same window
	case start == w.start+fsm.Time(w.window): // the next window
		w.prev = w.cur
		w.cur = 0
	case start > w.start: // whole windows have passed, in which only debt was paid off
		w.payWindows(p, int64(start-w.start)/w.window-2)
		w.prev = w.pay(int64(p.Rate))
		w.cur = 0
	}

	w.window = p.Window
	w.start = start
	w.now = now

	// Debt (tokens charged beyond the limit) is paid from the current window's quota before new requests can use that quota.
	w.cur += w.pay(int64(p.Rate) - w.cur)
}

// weighted returns the previous window's count, scaled by that window's overlap with the trailing window. The result is
// rounded down, so that a client that sends evenly spaced requests below the rate is never denied.
func (w *slidingWindow) weighted(p *Params) int64 {
	left := w.window - int64(w.now-w.start)
	if p.belowRulesLevel {
		return mulDivUp(w.prev, left, w.window)
	}
	return mulDiv(w.prev, left, w.window)
}

func (w *slidingWindow) charge(p *Params, _ fsm.Time, n int64) {
	w.owe(n)
	w.cur += w.pay(int64(p.Rate) - w.cur)
}

func (w *slidingWindow) free(p *Params) int64 { return int64(p.Rate) - w.used(p) }

func (w *slidingWindow) take(at fsm.Time, n int64) {
	switch {
	case at >= w.start:
		w.cur += n
	case at >= w.start-fsm.Time(w.window):
		w.prev += n
	}
}

func (w *slidingWindow) give(at fsm.Time, n int64) {
	switch {
	case at >= w.start:
		w.cur = max(w.cur-(n-w.pay(n)), 0)
	case at >= w.start-fsm.Time(w.window):
		w.prev = max(w.prev-n, 0)
	}
}

func (w *slidingWindow) credit(_ fsm.Time, n int64) {
	n -= w.pay(n)
	fromCur := min(n, w.cur)
	w.cur -= fromCur
	w.prev = max(w.prev-(n-fromCur), 0)
}

func (w *slidingWindow) used(p *Params) int64 { return w.weighted(p) + w.cur + w.owed }

func (w *slidingWindow) carried(now, _ fsm.Time) int64 {
	w.advance(&Params{Window: w.window}, now, 0)
	return w.used(&Params{belowRulesLevel: true})
}

func (w *slidingWindow) ready(p *Params, now fsm.Time, n int64, _ []hold) fsm.Time {
	rate := int64(p.Rate)
	if n > rate {
		return Never
	}
	if n <= w.free(p) {
		return now
	}

	// Find the first window in which n tokens fit on top of its own count and the debt. prev is the count of the window
	// before it, and headroom is how much the weighted prev may contribute.
	start := w.start
	prev := w.prev

	headroom := rate - n - w.cur - w.owed
	if headroom < 0 {
		debtWindows := w.windowsUntil(p, rate-n)
		start = windowsAfter(w.start, debtWindows+1, w.window)
		prev = w.cur
		headroom = rate - n - max(w.owed-debtWindows*rate, 0)
		if debtWindows > 0 {
			prev = min(w.owed-(debtWindows-1)*rate, rate)
		}
	}

	if prev <= headroom {
		return start
	}

	// The weight of prev falls as the window passes. left is the time that remains in the window when the weighted prev
	// first fits within the headroom.
	left := mulDivUp(headroom+1, w.window, prev) - 1
	if p.belowRulesLevel {
		left = mulDiv(headroom, w.window, prev)
	}
	return start + fsm.Time(w.window-left)
}

func (w *slidingWindow) unusedAt(p *Params, now fsm.Time) fsm.Time {
	if w.owed > 0 {
		return windowsAfter(w.start, w.windowsUntil(p, 0)+2, w.window)
	}
	return w.charged(now, 0)
}

func (w *slidingWindow) charged(expires fsm.Time, _ int64) fsm.Time {
	switch {
	case w.cur > 0:
		return max(expires, w.start+2*fsm.Time(w.window))
	case w.prev > 0:
		return max(expires, w.start+fsm.Time(w.window))
	}
	return expires
}

// lease caps a lease at the end of the current window, because its tokens are counted in that window.
func (w *slidingWindow) lease(_ *Params, now, until fsm.Time) (fsm.Time, fsm.Time, bool) {
	return min(until, w.start+fsm.Time(w.window)), now, true
}

func (w *slidingWindow) append(dst []byte, base fsm.Time) []byte {
	dst = binary.AppendUvarint(dst, uint64(w.window))
	dst = binary.AppendVarint(dst, int64(base-w.start))
	dst = binary.AppendUvarint(dst, uint64(w.prev))
	return binary.AppendUvarint(dst, uint64(w.cur))
}

func (w *slidingWindow) decode(d *wire.Decoder, base fsm.Time) {
	w.window = decodeWindow(d)
	w.start = base - fsm.Time(d.Varint())

	w.prev = d.InRange(0, 1<<62)
	w.cur = d.InRange(0, 1<<62)
}
