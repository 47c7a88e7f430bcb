package stats

import (
	"math"

	"github.com/holdfastdb/holdfast/fsm/types/links"
)

// estimate returns the number of unique visitors in a sketch, capped at the number of clicks. It is algorithm 6 in Ertl,
// "New cardinality estimation algorithms for HyperLogLog sketches" (2017), which needs no bias correction.
func estimate(r *links.Registers, clicks uint32) uint32 {
	var counts [links.MaxRank + 1]int
	for _, rank := range r {
		counts[rank]++
	}

	if counts[0] == len(r) {
		return 0
	}

	m := float64(len(r))
	z := m * tau(1-float64(counts[links.MaxRank])/m)
	for rank := links.MaxRank - 1; rank > 0; rank-- {
		z = (z + float64(counts[rank])) / 2
	}

	z += m * sigma(float64(counts[0])/m)
	return uint32(min(math.Round(m*m/(2*math.Ln2*z)), float64(clicks)))
}

// seriesTerms is the number of terms after which the infinite sums in sigma and tau have converged.
const seriesTerms = 50

func sigma(x float64) float64 {
	z := x
	for k := range seriesTerms {
		x *= x
		z += math.Ldexp(x, k)
	}
	return z
}

func tau(x float64) float64 {
	z := 1 - x
	for k := range seriesTerms {
		x = math.Sqrt(x)
		z -= math.Ldexp((1-x)*(1-x), -k-1)
	}
	return z / 3
}
