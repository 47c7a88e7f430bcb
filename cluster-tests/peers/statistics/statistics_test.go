// Package statistics checks the statistical calculations for A/B tests (package abtest) against gonum.
package statistics

import (
	"math"
	"math/rand/v2"
	"testing"

	"gonum.org/v1/gonum/stat"
	"gonum.org/v1/gonum/stat/distuv"

	"github.com/holdfastdb/holdfast/rpc/serve/abtest"
)

func sample(r *rand.Rand, rate float64) abtest.Sample {
	n := float64(500 + r.IntN(100_000))
	return abtest.Sample{Units: n, Converted: distuv.Binomial{N: n, P: rate, Src: r}.Rand()}
}

// pearson returns the p-value of Pearson's chi-squared test with one degree of freedom. The null hypothesis is that the samples have
// the given conversion rate.
func pearson(rate float64, samples ...abtest.Sample) float64 {
	var observed, expected []float64
	for _, s := range samples {
		observed = append(observed, s.Converted, s.Units-s.Converted)
		expected = append(expected, s.Units*rate, s.Units*(1-rate))
	}
	return distuv.ChiSquared{K: 1}.Survival(stat.ChiSquare(observed, expected))
}

func near(a, b, tolerance float64) bool { return math.Abs(a-b) < tolerance }

func TestZTestMatchesChiSquaredTest(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	for range 10_000 {
		rate := 0.05 + 0.9*r.Float64()
		a := sample(r, rate)
		b := sample(r, rate+0.01*r.Float64())
		want := pearson((a.Converted+b.Converted)/(a.Units+b.Units), a, b)
		if _, got, _ := abtest.ZTest(a, b); !near(got, want, 1e-9) {
			t.Fatalf("%v and %v: got p = %v, want %v", a, b, got, want)
		}
	}
}

func TestRateIntervalBoundsMatchChiSquaredTest(t *testing.T) {
	r := rand.New(rand.NewPCG(2, 2))
	for range 10_000 {
		s := sample(r, 0.05+0.9*r.Float64())
		confidence := 0.5 + 0.4999*r.Float64()
		e := abtest.Rate(s, confidence)
		if low, high := pearson(e.Low, s), pearson(e.High, s); e.Low >= e.High || !near(low, 1-confidence, 1e-9) || !near(high, 1-confidence, 1e-9) {
			t.Fatalf("%v: got %v with p = %v and %v, want %v", s, e, low, high, 1-confidence)
		}
	}
}

func TestDifferenceIntervalHasNominalCoverage(t *testing.T) {
	const trials = 20_000
	r := rand.New(rand.NewPCG(3, 3))
	covered := 0.0
	for range trials {
		if e := abtest.Difference(sample(r, 0.12), sample(r, 0.1), 0.95); e.Low <= 0.02 && 0.02 <= e.High {
			covered++
		}
	}

	if !near(covered/trials, 0.95, 0.006) {
		t.Errorf("%v of the intervals contain the true difference, want 0.95", covered/trials)
	}
}
