package limits

import (
	"encoding/binary"
	"slices"
	"sort"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// slidingLog records when each token in the trailing window was used, which makes it exact: no interval as long as the window
// contains more than rate tokens. Tokens used in the same millisecond share an entry.
type slidingLog struct {
	window  fsm.Millis
	entries []logEntry // sorted by time; entries of leases can be in the future
	sum     int64      // total tokens in entries
	debt
}

type logEntry struct {
	at fsm.Time
	n  int64
}

func (l *slidingLog) advance(p *Params, now fsm.Time, _ int64) {
	l.window = p.Window

	// Debt is paid off in installments of rate tokens, one per window. Only the latest installment is still in the log.
	if l.owed > 0 && l.due <= now {
		wholeWindows := int64(now-l.due) / l.window
		at := l.due + fsm.Time(wholeWindows*l.window)
		l.due = at + fsm.Time(l.window)
		l.payWindows(p, wholeWindows)
		l.take(at, l.pay(int64(p.Rate)))
	}

	// Drop the entries that have left the window.
	expired := 0
	for expired < len(l.entries) && l.entries[expired].at+fsm.Time(p.Window) <= now {
		l.sum -= l.entries[expired].n
		expired++
	}

	if expired > 0 {
		l.entries = append(l.entries[:0], l.entries[expired:]...)
	}
}

func (l *slidingLog) free(p *Params) int64 { return int64(p.Rate) - l.used(p) }

func (l *slidingLog) charge(p *Params, now fsm.Time, n int64) {
	fits := min(max(l.free(p), 0), n)
	l.take(now, fits)
	if n > fits && l.owed == 0 {
		l.due = now + fsm.Time(l.window)
	}
	l.owe(n - fits)
}

// find returns the index of the entry for at, or the index where it would be inserted.
func (l *slidingLog) find(at fsm.Time) (int, bool) {
	if n := len(l.entries); n == 0 || l.entries[n-1].at < at {
		return n, false
	}
	i := sort.Search(len(l.entries), func(i int) bool { return l.entries[i].at >= at })
	return i, l.entries[i].at == at
}

func (l *slidingLog) take(at fsm.Time, n int64) {
	if n == 0 {
		return
	}

	i, found := l.find(at)
	if !found {
		l.entries = slices.Insert(l.entries, i, logEntry{at: at})
	}

	l.entries[i].n += n
	l.sum += n
}

func (l *slidingLog) give(at fsm.Time, n int64) {
	i, found := l.find(at)
	if !found {
		return // the entry has left the window
	}

	n = min(n, l.entries[i].n)
	l.sum -= n
	l.entries[i].n -= n
	if l.entries[i].n == 0 {
		l.entries = append(l.entries[:i], l.entries[i+1:]...)
	}
}

func (l *slidingLog) credit(_ fsm.Time, n int64) {
	n -= l.pay(n)
	for i := len(l.entries) - 1; i >= 0 && n > 0; i-- {
		refund := min(n, l.entries[i].n)
		n -= refund
		l.give(l.entries[i].at, refund)
	}
}

func (l *slidingLog) used(*Params) int64 { return l.sum + l.owed }

func (l *slidingLog) carried(now, _ fsm.Time) int64 {
	l.advance(&Params{Window: l.window}, now, 0)
	return l.sum
}

func (l *slidingLog) ready(p *Params, now fsm.Time, n int64, _ []hold) fsm.Time {
	if n > int64(p.Rate) {
		return Never
	}

	// Tokens become free as the oldest entries leave the window and as debt is paid off. Try each number of expired
	// entries, and return the earliest time at which enough tokens are free.
	missing := n - l.free(p)
	earliest := Never
	for i := 0; ; i++ {
		if missing <= 0 {
			return min(earliest, now)
		}
		if missing <= l.owed {
			earliest = min(earliest, max(now, windowsAfter(l.due, divUp(missing, int64(p.Rate)), l.window)))
		}
		if i == len(l.entries) {
			return earliest
		}

		missing -= l.entries[i].n
		now = l.entries[i].at + fsm.Time(l.window)
	}
}

func (l *slidingLog) unusedAt(p *Params, now fsm.Time) fsm.Time {
	if l.owed > 0 {
		now = windowsAfter(l.due, l.windowsUntil(p, 0), l.window)
	}
	return l.charged(now, 0)
}

func (l *slidingLog) charged(expires fsm.Time, _ int64) fsm.Time {
	if n := len(l.entries); n > 0 {
		return max(expires, l.entries[n-1].at+fsm.Time(l.window))
	}
	return expires
}

// lease counts leased tokens as used at the end of the lease, because the holder may use them up to that moment.
func (l *slidingLog) lease(_ *Params, _, until fsm.Time) (fsm.Time, fsm.Time, bool) {
	return until, until, true
}

func (l *slidingLog) append(dst []byte, base fsm.Time) []byte {
	dst = binary.AppendUvarint(dst, uint64(l.window))
	dst = binary.AppendUvarint(dst, uint64(len(l.entries)))
	before := base
	for _, e := range l.entries {
		dst = binary.AppendVarint(dst, int64(e.at-before))
		dst = binary.AppendUvarint(dst, uint64(e.n))
		before = e.at
	}
	return dst
}

func (l *slidingLog) decode(d *wire.Decoder, base fsm.Time) {
	l.window = decodeWindow(d)
	n := d.Count(2)
	l.entries = make([]logEntry, n)
	for i := range l.entries {
		at := base + fsm.Time(d.Varint())
		count := d.Uvarint()
		if count < 1 || count > 1<<62 || (i > 0 && at <= base) {
			d.Fail()
			return
		}

		l.entries[i] = logEntry{at: at, n: int64(count)}
		l.sum += int64(count)
		base = at
	}
}
