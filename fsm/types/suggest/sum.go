package suggest

import (
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
)

// A search at the time t weighs 2^(t/H), where H is a half-life. So all phrases age alike, and nothing is computed again.

// The half-lives in milliseconds.
const Slow, Fast = 30 * Day, 6 * hour

// One is the number of units for a search at the beginning of an era.
const One = 4096

// MaxWeight is the largest weight of an import, in searches.
const MaxWeight = 1e12

// Weigh returns what some units are worth at a time. A parabola stands for the power within an era, because integers are the same on all processors.
func Weigh(units uint64, now fsm.Time, halfLife int64) *state.Sum {
	const scale, linear, square = 1024, 672, 352
	x := uint64(int64(now) % halfLife * scale / halfLife)
	factor := scale + x*(linear+square*x/scale)/scale
	return &state.Sum{Units: units * factor / scale, Era: int64(now) / halfLife}
}

// unitsIn returns a sum in the units of an era that is not earlier than its own. s may be nil.
func unitsIn(s *state.Sum, era int64) uint64 { return s.GetUnits() >> min(era-s.GetEra(), 63) }

// plus accepts nil.
func plus(a, b *state.Sum) *state.Sum {
	era := max(a.GetEra(), b.GetEra())
	return &state.Sum{Units: unitsIn(a, era) + unitsIn(b, era), Era: era}
}

// hasGrown reports whether a sum is larger than an earlier one by a sixteenth of a doubling.
func hasGrown(s, earlier *state.Sum) bool {
	const sixteenth = 23 // 2^(1/16) is about 1 + 1/23
	era := max(s.GetEra(), earlier.GetEra())
	before := unitsIn(earlier, era)
	return unitsIn(s, era) > before+before/sixteenth
}

// trendOf returns a fast sum, or nil if that is far too small for a trend.
func trendOf(fast *state.Sum) *state.Sum {
	const least = 16 * One
	if fast.GetUnits() < least {
		return nil
	}
	return fast
}
