package experiments

import (
	"cmp"
	"encoding/json"
	"maps"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
	"github.com/holdfastdb/holdfast/rpc/serve/abtest"
)

// checkSampleRatio tests for a sample ratio mismatch (SRM): exposure counts that deviate from the configured weights by more
// than chance explains. It tests against the weights at both the start and the end of the experiment and reports the better
// fit, so that the flag's percentage split may be configured before or after the start. flag may be nil.
func checkSampleRatio(resp *pb.ExperimentResults, e *pb.StoredExperiment, flag *eval.Item, arms map[string]*arm) {
	last := e.LastWeights
	if e.Experiment.StoppedAt == nil {
		last = weightList(flag, e.Experiment)
	}

	for _, list := range [][]*pb.VariantWeight{e.FirstWeights, last} {
		var units, weights []float64
		for _, w := range list {
			units = append(units, float64(cmp.Or(arms[w.Variant], &arm{}).exposures))
			weights = append(weights, w.Weight)
		}

		if p, valid := abtest.RatioTest(units, weights); valid && p >= resp.GetSampleRatioPValue() {
			resp.SampleRatioPValue = &p
			resp.SampleRatioMismatch = p < abtest.MismatchBelow
		}
	}
}

// weightList returns the positive weights from weightsOf, sorted by variant.
func weightList(flag *eval.Item, e *pb.Experiment) (list []*pb.VariantWeight) {
	weights := weightsOf(flag, e)
	for _, variant := range slices.Sorted(maps.Keys(weights)) {
		if weights[variant] > 0 {
			list = append(list, &pb.VariantWeight{Variant: variant, Weight: weights[variant]})
		}
	}
	return list
}

// weightsOf returns the weight of each variant in the flag's percentage split, which is a "fractional" rule or a completed
// rollout. It returns nil unless the flag has exactly one split and its weights are constant.
func weightsOf(flag *eval.Item, e *pb.Experiment) map[string]float64 {
	var d struct {
		DefaultVariant string
		Targeting      any
		Rollout        struct {
			Variant string
			Steps   []struct {
				At      time.Time
				Percent float64
			}
		}
	}
	if flag == nil || json.Unmarshal([]byte(flag.JSON), &d) != nil {
		return nil
	}

	splits := splitsIn(d.Targeting)
	if steps := d.Rollout.Steps; len(steps) > 0 {
		last := steps[len(steps)-1]
		if last.At.After(e.StartedAt.AsTime()) {
			return nil
		}
		splits = append(splits, []any{[]any{d.Rollout.Variant, last.Percent}, []any{d.DefaultVariant, 100 - last.Percent}})
	}

	if len(splits) != 1 {
		return nil
	}

	weights := make(map[string]float64)
	for i, share := range splits[0] {
		pair, isShare := share.([]any)
		if !isShare && i == 0 { // an optional first argument is the expression to hash
			continue
		}

		pair = append(pair, 1.0, 1.0) // pad, so that a missing weight defaults to 1
		variant, isName := logic.VariantName(pair[0])
		weight, isNumber := pair[1].(float64)
		if !isName || !isNumber || flag.ValueOf(variant) == "" {
			return nil
		}
		weights[variant] += max(weight, 0)
	}

	return weights
}

// splitsIn returns the arguments of each "fractional" operation in a targeting rule.
func splitsIn(rule any) (splits [][]any) {
	if op, argument, ok := logic.Operation(rule); ok {
		if args, _ := argument.([]any); op == "fractional" {
			return [][]any{args}
		}
		return splitsIn(argument)
	}

	list, _ := rule.([]any)
	for _, element := range list {
		splits = append(splits, splitsIn(element)...)
	}
	return splits
}
