package abtest

import (
	"math"
	"testing"
)

// The examples are from table II of Newcombe's paper. cluster-tests/peers/statistics also checks this package against gonum.
func TestDifferenceMatchesNewcombeReferenceValues(t *testing.T) {
	for _, test := range []struct {
		a, b      Sample
		low, high float64
	}{
		{Sample{70, 56}, Sample{80, 48}, 0.0524, 0.3339},
		{Sample{10, 9}, Sample{10, 3}, 0.1705, 0.8090},
		{Sample{56, 5}, Sample{29, 0}, -0.0381, 0.1926},
		{Sample{10, 0}, Sample{20, 0}, -0.1611, 0.2775},
		{Sample{10, 10}, Sample{20, 0}, 0.6791, 1},
	} {
		if got := Difference(test.a, test.b, 0.95); !(math.Abs(got.Low-test.low) < 1e-4 && math.Abs(got.High-test.high) < 1e-4) {
			t.Errorf("got %v for %v", got, test)
		}
	}
}

func TestZTestIsInvalidWithTooFewOfEitherOutcome(t *testing.T) {
	for converted, want := range map[float64]bool{0: false, 4: false, 6: true, 96: false, 100: false} {
		if z, p, valid := ZTest(Sample{100, converted}, Sample{100, converted}); z != 0 || p != 1 || valid != want {
			t.Errorf("%v of 100: got %v, %v, %v, want 0, 1, %v", converted, z, p, valid, want)
		}
	}
}

// The values of x are the published critical values for a significance level of 0.05.
func TestChiSquaredTail(t *testing.T) {
	for degrees, x := range map[int]float64{1: 3.841, 2: 5.991, 3: 7.815, 10: 18.307, 25: 37.652} {
		if p := chiSquaredTail(x, degrees); math.Abs(p-0.05) > 0.0001 {
			t.Errorf("%d degrees of freedom: got %v, want 0.05", degrees, p)
		}
	}
}
