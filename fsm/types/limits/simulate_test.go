package limits

import (
	"reflect"
	"testing"

	"pgregory.net/rapid"
)

// The simulator and the machine must return the same results, except for the ids of holds.
func TestSimulatorMatchesMachine(t *testing.T) {
	eachAlgorithm(t, everyAlgorithm, func(t *testing.T, a Algorithm) {
		rapid.Check(t, func(t *rapid.T) {
			s := newShard(t)
			sim := NewSimulator()
			s.withoutReopen = true
			limits := []Limit{limit(1, drawParams(t, a, true)), limit(2, drawParams(t, a, true))}
			limits[1].Shadow = rapid.Bool().Draw(t, "shadow")

			for range rapid.IntRange(1, 30).Draw(t, "steps") {
				s.now += drawStep(t, limits[0].Params)
				some := limits[rapid.IntRange(0, 1).Draw(t, "first"):]
				weight := uint32(rapid.IntRange(0, 6).Draw(t, "weight"))

				want := s.take(weight, some...)
				got := sim.Take(s.now, some, weight)
				if (want.Hold == 0) != (got.Hold == 0) {
					t.Fatalf("got hold %d, want %d", got.Hold, want.Hold)
				}

				if got.Hold = want.Hold; !reflect.DeepEqual(got, want) {
					t.Fatalf("got %+v, want %+v", got, want)
				}
			}
		})
	})
}
