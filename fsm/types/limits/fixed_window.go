package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// fixedWindow counts the tokens used since the window began. Windows are aligned to the Unix epoch or to the calendar,
// so they end at the same time for all clients. A client can use up to twice the rate in a burst that spans a window boundary.
type fixedWindow struct {
	start, end fsm.Time
	count      int64
	debt
}

func (w *fixedWindow) advance(p *Params, now fsm.Time, _ int64) {
	if p.Calendar == Zoned {
		w.advanceZoned(p, now)
	} else {
		w.advanceUTC(p, now)
	}

	// Debt (tokens charged beyond the limit) is paid from the current window's quota before new requests can use that quota.
	w.count += w.pay(int64(p.Rate) - w.count)
}

func (w *fixedWindow) advanceUTC(p *Params, now fsm.Time) {
	start, end := p.Calendar.window(now, p.Window)

	// A new window starts from zero, and the quota of any skipped windows pays off debt. After the limit's Params change, the
	// count is kept if the old window began within the new one.
	if w.start < start {
		w.count = 0
		if length := fsm.Millis(end - start); w.owed > 0 {
			w.payWindows(p, p.Calendar.windowNumber(start, length)-p.Calendar.windowNumber(w.start, length)-1)
		}
	}

	w.start = start
	w.end = end
}

// maxZoneSkew is the largest tolerated difference between the window starts that two nodes compute. The starts can differ
// because nodes can have different versions of the time zone database.
const maxZoneSkew = 3 * hour

// advanceZoned advances a window that follows the calendar of a time zone. Windows that start within maxZoneSkew of each
// other are treated as the same window.
func (w *fixedWindow) advanceZoned(p *Params, now fsm.Time) {
	start, end := p.zonedWindow(now)
	switch {
	case start > w.start+maxZoneSkew: // a new window
		w.count = 0
		w.payWindows(p, int64(start-w.start-(end-start)/2)/int64(end-start)) // rounded, because lengths vary
	case w.start > end-maxZoneSkew: // another node has already started the next window: stay in it
		end = w.start + end - start
		start = w.start
	}

	w.start = start
	w.end = end
}

func (w *fixedWindow) free(p *Params) int64 { return int64(p.Rate) - w.used(p) }

func (w *fixedWindow) charge(p *Params, _ fsm.Time, n int64) {
	w.owe(n)
	w.count += w.pay(int64(p.Rate) - w.count)
}

// take adds n tokens to the count, unless at is in an earlier window, whose tokens no longer count against the limit.
func (w *fixedWindow) take(at fsm.Time, n int64) {
	if at >= w.start {
		w.count += n
	}
}

func (w *fixedWindow) give(at fsm.Time, n int64) {
	if at >= w.start {
		w.credit(at, n)
	}
}

func (w *fixedWindow) credit(_ fsm.Time, n int64) { w.count = max(w.count-(n-w.pay(n)), 0) }

func (w *fixedWindow) used(*Params) int64 { return w.count + w.owed }

// carried returns the count, or 0 if the window has ended. The window's end is not stored, so the counter's expiry (end)
// is used in its place.
func (w *fixedWindow) carried(now, end fsm.Time) int64 {
	if now >= end {
		return 0
	}
	return w.count
}

func (w *fixedWindow) ready(p *Params, now fsm.Time, n int64, _ []hold) fsm.Time {
	switch {
	case n > int64(p.Rate):
		return Never
	case n <= w.free(p):
		return now
	case w.owed == 0:
		return w.end
	}
	return p.Calendar.startAfter(w.end, w.windowsUntil(p, int64(p.Rate)-n), fsm.Millis(w.end-w.start))
}

func (w *fixedWindow) unusedAt(p *Params, now fsm.Time) fsm.Time {
	return w.ready(p, now, int64(p.Rate), nil)
}

// charged does not change the expiry, because row.unusedAt already includes the end of the window.
func (w *fixedWindow) charged(expires fsm.Time, _ int64) fsm.Time { return expires }

// lease caps a lease at the end of the current window, because its tokens are counted in that window.
func (w *fixedWindow) lease(_ *Params, now, until fsm.Time) (fsm.Time, fsm.Time, bool) {
	return min(until, w.end), now, true
}

func (w *fixedWindow) append(dst []byte, base fsm.Time) []byte {
	dst = binary.AppendVarint(dst, int64(base-w.start))
	return binary.AppendUvarint(dst, uint64(w.count))
}

func (w *fixedWindow) decode(d *wire.Decoder, base fsm.Time) {
	w.start = base - fsm.Time(d.Varint())
	w.count = d.InRange(0, 1<<62)
}
