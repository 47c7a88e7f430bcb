package flags

import (
	"context"
	"iter"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses of experiments. usage.proto describes their fields.
type (
	Experiment             = pb.Experiment
	StartExperimentRequest = pb.StartExperimentRequest
	ResultsRequest         = pb.ResultsRequest
	ExperimentResults      = pb.ExperimentResults
)

// Expose records that a unit, such as a user, saw a variant of a flag, and reports whether the exposure was counted. Only a unit's
// first exposure is counted, so the call is idempotent. Unlike an evaluation, Expose calls the cluster. It returns ErrNotFound if the
// flag has no experiment. In a test double, it does nothing.
func (f *Flags) Expose(ctx context.Context, key, unit, variant string) (counted bool, err error) {
	return f.record(ctx, opExpose, &pb.ExposeRequest{Project: f.project, Env: f.env, Key: key, Unit: unit, Variant: variant})
}

// Convert is like Expose, but records that a unit reached a goal. A conversion is counted once per unit and metric, and is attributed
// to the first variant that the unit saw. It is ignored if the unit has not been exposed yet.
func (f *Flags) Convert(ctx context.Context, key, unit, metric string) (counted bool, err error) {
	return f.record(ctx, opConvert, &pb.ConvertRequest{Project: f.project, Env: f.env, Key: key, Unit: unit, Metric: metric})
}

// record sends an exposure or a conversion, and reports whether the cluster counted it.
func (f *Flags) record(ctx context.Context, op conn.Op, req conn.RoutedRequest) (bool, error) {
	if f.c == nil {
		return false, nil
	}
	resp, err := conn.Do[pb.Recorded](ctx, f.c, op, req)
	return resp.GetCounted(), err
}

// StartExperiment starts an experiment on a flag, or resumes a stopped one.
func (f *Flags) StartExperiment(ctx context.Context, req *StartExperimentRequest) (*Experiment, error) {
	return pb.NewExperimentsClient(f.c.Retrying()).StartExperiment(ctx, withScope(f, req))
}

// StopExperiment stops counting exposures and conversions, and keeps the results.
func (f *Flags) StopExperiment(ctx context.Context, key string) (*Experiment, error) {
	return pb.NewExperimentsClient(f.c.Retrying()).StopExperiment(ctx, withScope(f, &pb.ExperimentRequest{Key: key}))
}

// DeleteExperiment deletes an experiment with its results.
func (f *Flags) DeleteExperiment(ctx context.Context, key string) error {
	_, err := pb.NewExperimentsClient(f.c.Retrying()).DeleteExperiment(ctx, withScope(f, &pb.ExperimentRequest{Key: key}))
	return err
}

// Results compares each variant of an experiment with the control.
func (f *Flags) Results(ctx context.Context, req *ResultsRequest) (*ExperimentResults, error) {
	return pb.NewExperimentsClient(f.c.Retrying()).GetResults(ctx, withScope(f, req))
}

// Experiments yields the experiments, ordered by key. It stops after the first error.
func (f *Flags) Experiments(ctx context.Context) iter.Seq2[*Experiment, error] {
	return conn.Pages("", func(token string) ([]*Experiment, string, error) {
		resp, err := pb.NewExperimentsClient(f.c.Retrying()).ListExperiments(ctx, withScope(f, &pb.ListExperimentsRequest{PageToken: token}))
		return resp.GetExperiments(), resp.GetNextPageToken(), err
	})
}
