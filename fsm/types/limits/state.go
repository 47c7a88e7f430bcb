package limits

import (
	"math/bits"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Never means that a request can never succeed, because it needs more than the limit allows.
const Never fsm.Time = 1<<63 - 1

// state is what an algorithm stores for one counter. To add an algorithm, implement this interface in a new file, and
// add a number in limit.go and a case in newState and in rewind.
//
// Each command calls advance before any other method. The result must be the same whether advance is called once or in
// steps.
type state interface {
	// advance moves the state to now. out is the number of leased and reserved tokens. They may still be used or given
	// back.
	advance(p *Params, now fsm.Time, out int64)
	// free returns how many tokens are free. It is negative after a charge beyond the limit.
	free(p *Params) int64
	// take takes n tokens, even if fewer are free. at is when they count as used. That is usually now, but for leases
	// of some algorithms the end of the lease, and for a charge before fsm.RulesLevel the time of the reservation.
	take(at fsm.Time, n int64)
	// give reverts take(at, n), as far as it still has an effect.
	give(at fsm.Time, n int64)
	// credit reduces the usage by n tokens, the latest first.
	credit(now fsm.Time, n int64)
	// used returns how many tokens are in use.
	used(p *Params) int64
	// carried returns how many tokens are in use at now, under the rules of the last advance. It is called when the
	// algorithm of the counter changes. end is when the counter expires.
	carried(now, end fsm.Time) int64
	// ready returns when n tokens will be free if no others are taken, or Never. holds are the counter's holds.
	ready(p *Params, now fsm.Time, n int64, holds []hold) fsm.Time
	// unusedAt returns when the state will be equivalent to a new one.
	unusedAt(p *Params, now fsm.Time) fsm.Time
	// charged returns the new expiry of a counter from which n more tokens were taken. expires is its expiry before
	// that. Only the rules of the last advance are known.
	charged(expires fsm.Time, n int64) fsm.Time
	// lease returns when a lease must end, at most until, and at what time its tokens count as used. ok is false if the
	// algorithm cannot be leased.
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

// mulDiv returns a·b/c rounded down. The product may exceed 64 bits. No argument may be negative.
func mulDiv(a, b, c int64) int64 {
	hi, lo := bits.Mul64(uint64(a), uint64(b))
	if hi >= uint64(c) {
		return 1<<63 - 1
	}
	q, _ := bits.Div64(hi, lo, uint64(c))
	return int64(min(q, 1<<63-1))
}

// mulDivUp is like mulDiv but rounds up.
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

// tokenTime returns n tokens in token·milliseconds of the window, at most maxTokenTime. Valid rules never reach this
// limit, but a charge or a change of the rules can.
func tokenTime(n int64, window fsm.Millis) int64 { return min(mulDiv(n, window, 1), maxTokenTime) }

// rescale converts a value from the units of the old window to those of the new one.
func rescale(v, window, old int64) int64 {
	if v < 0 {
		return -min(mulDivUp(-v, window, old), maxTokenTime)
	}
	return min(mulDiv(v, window, old), maxTokenTime)
}
