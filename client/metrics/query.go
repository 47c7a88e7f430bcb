package metrics

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	metricspb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/conn"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/metrics"
)

// Result is the result of a query.
type Result struct {
	// Series has the time series. A scalar is one series without labels.
	Series []Series
	// TotalSeries is the number of series that the expression returned. It exceeds len(Series) if the result was truncated.
	TotalSeries int
	// Notes has the warnings and info annotations of PromQL.
	Notes []string
}

// Series is a time series.
type Series struct {
	// Labels includes the metric's name as "__name__", unless the expression drops it.
	Labels map[string]string
	// Samples are sorted by time.
	Samples []Sample
	// OmittedHistograms is the number of native histograms that Samples leaves out. Functions such as histogram_quantile turn them
	// into values.
	OmittedHistograms int
}

// Sample is the value of a series at a time. Times have millisecond precision.
type Sample struct {
	Time  time.Time
	Value float64
}

func resultFromProto(m *metricspb.MetricAnswer) *Result {
	result := &Result{Series: make([]Series, len(m.Series)), TotalSeries: int(m.SeriesCount), Notes: m.Notes}
	for i, s := range m.Series {
		samples := make([]Sample, len(s.Values))
		for j, value := range s.Values {
			samples[j] = Sample{Time: time.UnixMilli(s.Times[j]).UTC(), Value: value}
		}
		result.Series[i] = Series{Labels: s.Labels, Samples: samples, OmittedHistograms: int(s.Histograms)}
	}
	return result
}

// checkNotNegative rejects a negative duration.
func checkNotNegative(name string, d time.Duration) error {
	if d < 0 {
		return fmt.Errorf("%w: %s is %v, but must not be negative", conn.ErrInvalid, name, d)
	}
	return nil
}

// QueryOptions are the options of [Database.Query].
type QueryOptions struct {
	// Time is when the expression is evaluated. The default is now.
	Time time.Time
	// Resolution is the coarsest resolution of downsampled data that the query may read. By default, it reads the finest resolution
	// that is retained.
	Resolution time.Duration
	// MaxSeries truncates the result to this many series, sorted by labels. By default, a result of more than 3 MiB is a
	// client.ErrInvalid.
	MaxSeries uint32
}

// Query evaluates a PromQL expression at one time. It may take 90 seconds longer than client.Config.Timeout.
func (d *Database) Query(ctx context.Context, expr string, opts *QueryOptions) (*Result, error) {
	o := orZero(opts)
	if err := checkNotNegative("Resolution", o.Resolution); err != nil {
		return nil, err
	}

	resp, err := d.query(ctx, &metricspb.MetricQuery{
		Database: d.name, Query: expr, End: conn.Timestamp(o.Time),
		MaxSourceResolutionSeconds: conn.FloatSeconds(o.Resolution), PageSize: o.MaxSeries,
	})
	if err != nil {
		return nil, err
	}
	return resultFromProto(resp), nil
}

// QueryRangeOptions are the options of [Database.QueryRange].
type QueryRangeOptions struct {
	// Step is the time between evaluations. The default gives about 250 steps.
	Step time.Duration
	// Resolution and MaxSeries are as in [QueryOptions].
	Resolution time.Duration
	MaxSeries  uint32
}

// QueryRange evaluates a PromQL expression at each step from start to end. A zero end means now. It may take 90 seconds longer than
// client.Config.Timeout.
func (d *Database) QueryRange(ctx context.Context, expr string, start, end time.Time, opts *QueryRangeOptions) (*Result, error) {
	if start.IsZero() { // the cluster would run an instant query
		return nil, fmt.Errorf("%w: a range query needs a start", conn.ErrInvalid)
	}

	o := orZero(opts)
	if err := cmp.Or(checkNotNegative("Step", o.Step), checkNotNegative("Resolution", o.Resolution)); err != nil {
		return nil, err
	}

	resp, err := d.query(ctx, &metricspb.MetricQuery{
		Database: d.name, Query: expr, Start: conn.Timestamp(start), End: conn.Timestamp(end),
		StepSeconds: conn.FloatSeconds(o.Step), MaxSourceResolutionSeconds: conn.FloatSeconds(o.Resolution), PageSize: o.MaxSeries,
	})
	if err != nil {
		return nil, err
	}
	return resultFromProto(resp), nil
}

func (d *Database) query(ctx context.Context, req *metricspb.MetricQuery) (*metricspb.MetricAnswer, error) {
	return d.api.Query(ctx, req, conn.MayTake(protocol.MaxQueryTime))
}

// ExportOptions are the options of [Database.Export].
type ExportOptions struct {
	// Resolution exports the coarsest rollups up to this resolution. By default, Export yields raw samples, with a note if some have
	// expired.
	Resolution time.Duration
}

// Export yields the samples that match a selector, such as `up{job="api"}`, in (start, end]. It yields them in parts, oldest first, so
// a series can appear in several results. It stops after an error.
func (d *Database) Export(ctx context.Context, selector string, start, end time.Time, opts *ExportOptions) iter.Seq2[*Result, error] {
	const minWindowMs, minPagedWindowMs, maxWindowMs, smallResponseBytes = 1000, 60 * 1000, 24 * 3600 * 1000, 1 << 20
	resolution := orZero(opts).Resolution

	// The time window adapts to the data: it is halved if a response is too large or needs paging, and doubled after a small
	// response.
	return func(yield func(*Result, error) bool) {
		if err := checkNotNegative("Resolution", resolution); err != nil {
			yield(nil, err)
			return
		}

		windowMs := int64(maxWindowMs / 32)
		token := ""
		for fromMs, endMs := start.UnixMilli(), end.UnixMilli(); fromMs < endMs; {
			windowMs = min(windowMs, endMs-fromMs)
			part, err := d.query(ctx, &metricspb.MetricQuery{
				Database: d.name, Query: fmt.Sprintf("%s\n[%dms]", selector, windowMs), End: conn.Timestamp(time.UnixMilli(fromMs + windowMs)),
				OnlyRaw: resolution == 0, MaxSourceResolutionSeconds: conn.FloatSeconds(resolution), PageSize: math.MaxUint32, PageToken: token,
			})

			mayBeTooLarge := errors.Is(err, conn.ErrInvalid) && windowMs > minWindowMs
			hasExpensivePages := part.GetNextPageToken() != "" && windowMs > minPagedWindowMs

			isTooLong := mayBeTooLarge || hasExpensivePages
			if isTooLong && token == "" {
				windowMs /= 2
				continue
			}

			if err != nil {
				yield(nil, err)
				return
			}
			if !yield(resultFromProto(part), nil) {
				return
			}

			isSmall := token == "" && proto.Size(part) < smallResponseBytes
			if token = part.NextPageToken; token != "" {
				continue
			}

			if fromMs += windowMs; isSmall {
				windowMs = min(2*windowMs, maxWindowMs)
			}
		}
	}
}
