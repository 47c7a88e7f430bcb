package flags

import (
	"context"
	"iter"
	"time"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Expose records that a unit, such as a user, saw a variant of a flag, and reports whether the exposure was counted. Only a unit's
// first exposure is counted, so the call is idempotent. Unlike an evaluation, Expose calls the cluster. It returns client.ErrNotFound if
// the flag has no experiment. In a test double, it does nothing.
func (f *Set) Expose(ctx context.Context, key, unit, variant string) (counted bool, err error) {
	return f.record(ctx, opExpose, &flagspb.ExposeRequest{Project: f.project, Env: f.env, Key: key, Unit: unit, Variant: variant})
}

// Convert is like Expose, but records that a unit reached a goal. A conversion is counted once per unit and metric, and is attributed
// to the first variant that the unit saw. It is ignored if the unit has not been exposed yet.
func (f *Set) Convert(ctx context.Context, key, unit, metric string) (counted bool, err error) {
	return f.record(ctx, opConvert, &flagspb.ConvertRequest{Project: f.project, Env: f.env, Key: key, Unit: unit, Metric: metric})
}

// record sends an exposure or a conversion, and reports whether the cluster counted it.
func (f *Set) record(ctx context.Context, op conn.Op, req conn.RoutedRequest) (bool, error) {
	if f.c == nil {
		return false, nil
	}
	resp, err := conn.Do[flagspb.Recorded](ctx, f.c, op, req)
	return resp.GetCounted(), err
}

// Experiment is an A/B test, which compares the conversion rates of the variants of a flag. A flag has at most one.
type Experiment struct {
	// Key is the key of the flag.
	Key string
	// Control is the variant with which the others are compared.
	Control string
	// Metrics are the names of the conversion goals.
	Metrics   []string
	StartedAt time.Time
	// StoppedAt is zero while the experiment runs.
	StoppedAt time.Time
}

// StartExperimentOptions are the options of [Set.StartExperiment].
type StartExperimentOptions struct {
	// Restart discards all exposures and conversions. It is required to change the metrics.
	Restart bool
}

// StartExperiment starts an experiment on a flag, or resumes a stopped one. control is the variant with which the others are compared, and
// metrics names 1 to 32 conversion goals. Record its events with [Set.Expose] and [Set.Convert].
func (f *Set) StartExperiment(ctx context.Context, key, control string, metrics []string, opts *StartExperimentOptions) (*Experiment, error) {
	resp, err := f.experiments().StartExperiment(ctx, &flagspb.StartExperimentRequest{
		Project: f.project, Env: f.env, Key: key,
		Control: control, Metrics: metrics, Restart: orZero(opts).Restart,
	})
	if err != nil {
		return nil, err
	}
	return experimentOf(resp), nil
}

// StopExperiment stops counting exposures and conversions, and keeps the results. It returns client.ErrNotFound if the flag has no
// experiment.
func (f *Set) StopExperiment(ctx context.Context, key string) (*Experiment, error) {
	resp, err := f.experiments().StopExperiment(ctx, &flagspb.ExperimentRequest{Project: f.project, Env: f.env, Key: key})
	if err != nil {
		return nil, err
	}
	return experimentOf(resp), nil
}

// DeleteExperiment deletes an experiment with its results. It returns client.ErrNotFound if the flag has no experiment.
func (f *Set) DeleteExperiment(ctx context.Context, key string) error {
	_, err := f.experiments().DeleteExperiment(ctx, &flagspb.ExperimentRequest{Project: f.project, Env: f.env, Key: key})
	return err
}

// ListExperiments lists the experiments by key.
func (f *Set) ListExperiments(ctx context.Context) iter.Seq2[*Experiment, error] {
	pages := conn.Pages("", func(token string) ([]*flagspb.Experiment, string, error) {
		resp, err := f.experiments().ListExperiments(ctx, &flagspb.ListExperimentsRequest{Project: f.project, Env: f.env, PageToken: token})
		return resp.GetExperiments(), resp.GetNextPageToken(), err
	})
	return conn.Convert(pages, experimentOf)
}

// GetExperimentResultsOptions are the options of [Set.GetExperimentResults].
type GetExperimentResultsOptions struct {
	// Confidence is the confidence level of intervals and verdicts, from 0.5 to 0.9999. The default is 0.95.
	Confidence float64
}

// GetExperimentResults compares each variant of an experiment with the control; see [flagspb.ExperimentResults]. It returns
// client.ErrNotFound if the flag has no experiment.
func (f *Set) GetExperimentResults(ctx context.Context, key string, opts *GetExperimentResultsOptions) (*flagspb.ExperimentResults, error) {
	return f.experiments().GetResults(ctx, &flagspb.ResultsRequest{
		Project: f.project, Env: f.env, Key: key,
		Confidence: orZero(opts).Confidence,
	})
}

func (f *Set) experiments() flagspb.ExperimentsClient {
	return flagspb.NewExperimentsClient(f.c.Retrying())
}

func experimentOf(e *flagspb.Experiment) *Experiment {
	return &Experiment{
		Key: e.Key, Control: e.Control, Metrics: e.Metrics,
		StartedAt: conn.TimeOf(e.StartedAt), StoppedAt: conn.TimeOf(e.StoppedAt),
	}
}
