package experiments

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/abtest"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// arm holds the exposures and conversions of one variant, summed over all shards.
type arm struct {
	exposures   uint32
	conversions [state.MaxMetrics]uint32
}

func (a *arm) sample(metric int) abtest.Sample {
	return abtest.Sample{Units: float64(a.exposures), Converted: float64(a.conversions[metric])}
}

func (s *Service) results(ctx context.Context, req *pb.ResultsRequest) (*pb.ExperimentResults, error) {
	confidence := cmp.Or(req.Confidence, 0.95)
	if math.IsNaN(confidence) || confidence < 0.5 || confidence > 0.9999 {
		return nil, serve.Invalidf("confidence is %v: use 0.5 to 0.9999", confidence)
	}

	e, set, err := s.find(req.Project, req.Env, req.Key)
	if err != nil {
		return nil, err
	}

	arms, crossovers, err := s.totals(ctx, e.Value)
	if err != nil {
		return nil, err
	}

	resp := &pb.ExperimentResults{Experiment: e.Value.Experiment, Confidence: confidence, Crossovers: crossovers}
	checkSampleRatio(resp, e.Value, set.Get(eval.Name{Kind: eval.Flag, Key: req.Key}), arms)

	control := arms[resp.Experiment.Control]
	for i, metric := range resp.Experiment.Metrics {
		for _, variant := range slices.Sorted(maps.Keys(arms)) {
			a := arms[variant]
			v := &pb.VariantResult{Metric: metric, Variant: variant, Exposures: a.exposures, Conversions: a.conversions[i], Rate: estimate(abtest.Rate(a.sample(i), confidence))}

			if control != nil && a != control {
				v.Comparison = compare(a.sample(i), control.sample(i), confidence)
				if resp.SampleRatioMismatch {
					v.Comparison.Verdict = abtest.Mismatch
				}
			}
			resp.Results = append(resp.Results, v)
		}
	}

	return resp, nil
}

// totals sums the exposures and conversions of each variant over all shards. crossovers is the number of units that were exposed to
// more than one variant.
func (s *Service) totals(ctx context.Context, e *pb.StoredExperiment) (arms map[string]*arm, crossovers uint32, err error) {
	query := calls.New(state.TypeID, state.OpTotals, &pb.ExperimentRun{Run: e.Run})
	arms = make(map[string]*arm)
	err = serve.EachShard(ctx, s.node, query, func(_ uint32, body []byte) error {
		var row pb.RunRow
		if err := row.UnmarshalVT(body); err != nil {
			return err
		}
		if e.Discarded || row.DroppedMs != 0 {
			return fsm.Errorf(fsm.Conflict, "the results are being discarded: start the experiment again, or delete it")
		}

		crossovers += row.Crossovers
		for _, part := range row.Arms {
			a := cmp.Or(arms[part.Variant], &arm{})
			arms[part.Variant] = a
			a.exposures += part.Exposures
			for i, n := range part.Conversions {
				a.conversions[i] += n
			}
		}

		return nil
	})

	return arms, crossovers, err
}

func compare(variant, control abtest.Sample, confidence float64) *pb.Comparison {
	z, p, _ := abtest.ZTest(variant, control)
	difference := estimate(abtest.Difference(variant, control, confidence))
	return &pb.Comparison{Difference: difference, Z: z, PValue: p, Verdict: abtest.Verdict(variant, control, confidence)}
}

func estimate(e abtest.Estimate) *pb.Estimate {
	return &pb.Estimate{Value: e.Value, Low: e.Low, High: e.High}
}
