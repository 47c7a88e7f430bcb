// Package abtest implements the statistics of A/B tests: confidence intervals for conversion rates, a significance test, and
// a check for sample ratio mismatch. A unit is one subject of an experiment, such as a user.
package abtest

import "math"

// Sample holds the number of units in a variant and how many of them converted. Units must be positive.
type Sample struct{ Units, Converted float64 }

// Estimate is a value with its confidence interval.
type Estimate struct{ Value, Low, High float64 }

// Rate returns the conversion rate with Wilson's score interval, which remains accurate for rates near 0 and 1.
func Rate(s Sample, confidence float64) Estimate {
	z := math.Sqrt2 * math.Erfinv(confidence)
	p := s.Converted / s.Units
	center := (s.Converted + z*z/2) / (s.Units + z*z)
	half := z * math.Sqrt(s.Converted*(1-p)+z*z/4) / (s.Units + z*z)
	return Estimate{p, max(0, min(p, center-half)), min(1, max(p, center+half))}
}

// Difference returns the rate of a minus that of b. The interval is method 10 of Newcombe, "Interval estimation for the
// difference between independent proportions" (1998).
func Difference(a, b Sample, confidence float64) Estimate {
	x := Rate(a, confidence)
	y := Rate(b, confidence)
	d := x.Value - y.Value
	return Estimate{d, d - math.Hypot(x.Value-x.Low, y.High-y.Value), d + math.Hypot(x.High-x.Value, y.Value-y.Low)}
}

// ZTest is the two-sided, pooled two-proportion z-test. valid reports whether its normal approximation applies: with
// equal rates, each sample would have at least five units that convert and five that do not.
func ZTest(a, b Sample) (z, p float64, valid bool) {
	pooled := (a.Converted + b.Converted) / (a.Units + b.Units)
	if pooled == 0 || pooled == 1 {
		return 0, 1, false
	}
	z = (a.Converted/a.Units - b.Converted/b.Units) / math.Sqrt(pooled*(1-pooled)*(1/a.Units+1/b.Units))
	return z, math.Erfc(math.Abs(z) / math.Sqrt2), min(a.Units, b.Units)*min(pooled, 1-pooled) >= 5
}

// Verdict summarizes the ZTest of a variant against its control as one keyword.
func Verdict(variant, control Sample, confidence float64) string {
	switch z, p, valid := ZTest(variant, control); {
	case !valid:
		return "too_few_units"
	case p >= 1-confidence:
		return "inconclusive"
	case z > 0:
		return "higher"
	}
	return "lower"
}

// Mismatch is the verdict for a sample ratio mismatch. It replaces the result of Verdict if the p-value of RatioTest is below
// MismatchBelow. This conventional threshold is low because results are checked repeatedly.
const Mismatch, MismatchBelow = "sample_ratio_mismatch", 0.001

// RatioTest is Pearson's chi-squared test of whether units were divided in proportion to weights, which must be positive.
// valid reports whether its approximation applies: there are at least two variants, and each has an expected size of at least five.
func RatioTest(units, weights []float64) (p float64, valid bool) {
	var allUnits, allWeights, statistic float64
	for i := range units {
		allUnits += units[i]
		allWeights += weights[i]
	}

	for i := range units {
		expected := allUnits * weights[i] / allWeights
		if expected < 5 {
			return 0, false
		}
		statistic += (units[i] - expected) * (units[i] - expected) / expected
	}
	return chiSquaredTail(statistic, len(units)-1), len(units) > 1
}

// chiSquaredTail returns the probability that a chi-squared variable exceeds x. It uses the finite series for integer degrees of freedom
// (Abramowitz and Stegun, 26.4.4 and 26.4.5).
func chiSquaredTail(x float64, degrees int) (p float64) {
	if x == 0 {
		return 1
	}
	if degrees%2 == 1 {
		p = math.Erfc(math.Sqrt(x / 2))
	}

	for k := float64(degrees)/2 - 1; k >= 0; k-- {
		logGamma, _ := math.Lgamma(k + 1)
		p += math.Exp(k*math.Log(x/2) - x/2 - logGamma)
	}
	return min(p, 1)
}
