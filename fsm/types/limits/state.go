package limits

import (
	"math/bits"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Never is the retry time of a request that cannot succeed, because it needs more tokens than the limit ever allows at
// once.
const Never fsm.Time = 1<<63 - 1

// state is what an algorithm stores for one counter. To add an algorithm, implement this interface in a new file, and
// add a number in limit.go and a case in newState and in rewind.
//
// Each command calls advance before any other method. Advancing to a time in one call must produce the same state as
// advancing to it in several calls.
type state interface {
	// advance moves the state forward to now, under the rules p. outstanding is the number of leased and reserved tokens,
	// which may still be used or refunded.
	advance(p *Params, now fsm.Time, outstanding int64)
	// free returns how many tokens are free. It is negative after a charge beyond the limit.
	free(p *Params) int64
	// take takes n tokens, even if fewer are free. at is the time at which they count as used. It is usually now, but some
	// algorithms count leased tokens at the end of the lease, and at feature levels below fsm.RulesLevel a charge is
	// dated at the time of its reservation.
	take(at fsm.Time, n int64)
	// give undoes take(at, n), to the extent that those tokens still count against the limit.
	give(at fsm.Time, n int64)
	// credit reduces the usage by n tokens, starting with the most recently used.
	credit(now fsm.Time, n int64)
	// used returns how many tokens are in use.
	used(p *Params) int64
	// carried returns how many tokens are in use at now, under the rules of the last advance. When the counter switches to
	// another algorithm, these tokens are carried over. end is the counter's expiry.
	carried(now, end fsm.Time) int64
	// ready returns when n tokens will be free if no others are taken, or Never. holds are the counter's holds.
	ready(p *Params, now fsm.Time, n int64, holds []hold) fsm.Time
	// unusedAt returns when the state will be equivalent to a new one.
	unusedAt(p *Params, now fsm.Time) fsm.Time
	// charged returns the counter's expiry after n more tokens were taken, given its previous expiry. It uses the rules of
	// the last advance.
	charged(expires fsm.Time, n int64) fsm.Time
	// lease returns the latest possible end of a lease, at most until, and the time at which its tokens count as used. ok
	// is false if the algorithm does not support leases.
	lease(p *Params, now, until fsm.Time) (end, at fsm.Time, ok bool)
	// append appends the encoding of the state. Times are encoded relative to base, which should be near them.
	append(dst []byte, base fsm.Time) []byte
	// decode decodes what append encoded.
	decode(d *wire.Decoder, base fsm.Time)
}

// newState returns the state of an unused counter, or nil if the algorithm is unknown.
func newState(a Algorithm) state {
	switch a {
	case TokenBucket:
		return &tokenBucket{}
	case SlidingWindow:
		return &slidingWindow{}
	case SlidingLog:
		return &slidingLog{}
	case FixedWindow:
		return &fixedWindow{}
	case LeakyBucket:
		return &leakyBucket{}
	case Concurrency:
		return &concurrency{}
	}

	return nil
}

// mulDiv returns a·b/c rounded down, saturating at the largest int64.
// The product may exceed 64 bits. No argument may be negative.
func mulDiv(a, b, c int64) int64 {
	hi, lo := bits.Mul64(uint64(a), uint64(b))
	if hi >= uint64(c) {
		return 1<<63 - 1
	}
	q, _ := bits.Div64(hi, lo, uint64(c))
	return int64(min(q, 1<<63-1))
}

// mulDivUp returns a·b/c rounded up, saturating at the largest int64. No argument may be negative.
func mulDivUp(a, b, c int64) int64 {
	hi, lo := bits.Mul64(uint64(a), uint64(b))
	if hi >= uint64(c) {
		return 1<<63 - 1
	}

	q, r := bits.Div64(hi, lo, uint64(c))
	if r != 0 {
		q++
	}
	return int64(min(q, 1<<63-1))
}

// divUp returns a/b rounded up. a must not be negative, and b must be positive.
func divUp(a, b int64) int64 { return (a + b - 1) / b }

// tokenTime converts n tokens to bucket units (token·milliseconds), saturating at maxTokenTime. Valid rules stay within
// that bound, but a charge or a change of the rules can exceed it.
func tokenTime(n int64, window fsm.Millis) int64 { return min(mulDiv(n, window, 1), maxTokenTime) }

// rescale converts v from the bucket units of the old window to those of the new window, rounding down.
func rescale(v, window, old int64) int64 {
	if v < 0 {
		return -min(mulDivUp(-v, window, old), maxTokenTime)
	}
	return min(mulDiv(v, window, old), maxTokenTime)
}

func decodeWindow(d *wire.Decoder) fsm.Millis { return d.InRange(1, MaxWindow) }
func decodeRate(d *wire.Decoder) int64        { return d.InRange(1, MaxRate) }
func decodeTokenTime(d *wire.Decoder) int64   { return d.InRange(0, maxTokenTime) }
