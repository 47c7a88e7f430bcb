package suggest

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
)

// Search counts use forward decay: a search at time t weighs 2^(t/H), where H is the half-life. All phrases therefore age at the
// same rate, and stored counts never need to be recomputed.

// PopularityHalfLife and TrendHalfLife are the half-lives, in milliseconds, of the decayed counts that measure popularity and trends.
const PopularityHalfLife, TrendHalfLife = 30 * Day, 6 * hour

// UnitWeight is the fixed-point weight of one search at the start of an era. Eras are consecutive periods of one half-life. A state.Sum
// stores an era number and a count in that era's units, which keeps the exponentially growing weights from overflowing.
const UnitWeight = 4096

// MaxWeight is the largest weight of an imported phrase, expressed as a number of searches.
const MaxWeight = 1e12

// WeightAt scales units by the forward-decay factor for the time now. Within an era, it approximates the exponential with a parabola,
// because integer arithmetic is deterministic across processors.
func WeightAt(units uint64, now fsm.Time, halfLife int64) *state.Sum {
	const scale, linear, square = 1024, 672, 352
	x := uint64(int64(now) % halfLife * scale / halfLife)
	factor := scale + x*(linear+square*x/scale)/scale
	return &state.Sum{Units: units * factor / scale, Era: int64(now) / halfLife}
}

// unitsIn converts s, which may be nil, to the units of era, which must not be earlier than the era of s.
func unitsIn(s *state.Sum, era int64) uint64 { return s.GetUnits() >> min(era-s.GetEra(), 63) }

// plus returns a + b. Either may be nil.
func plus(a, b *state.Sum) *state.Sum {
	era := max(a.GetEra(), b.GetEra())
	return &state.Sum{Units: unitsIn(a, era) + unitsIn(b, era), Era: era}
}

// hasGrown reports whether s is more than 2^(1/16) times the earlier sum.
func hasGrown(s, earlier *state.Sum) bool {
	const sixteenth = 23 // 2^(1/16) is about 1 + 1/23
	era := max(s.GetEra(), earlier.GetEra())
	before := unitsIn(earlier, era)
	return unitsIn(s, era) > before+before/sixteenth
}

// trendOf returns the fast-decaying count, or nil if it is too small for the phrase to be trending.
func trendOf(fast *state.Sum) *state.Sum {
	const minUnits = 16 * UnitWeight
	if fast.GetUnits() < minUnits {
		return nil
	}
	return fast
}
