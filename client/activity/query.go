package activity

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// QueryKind selects the analysis that a [Query] runs.
type QueryKind string

// The kinds of query.
const (
	Trend      QueryKind = activitypb.Trend      // counts events, people and sessions over time
	Funnel     QueryKind = activitypb.Funnel     // counts the people who take steps in order
	Paths      QueryKind = activitypb.Paths      // finds what people do next in a session
	Experiment QueryKind = activitypb.Experiment // compares the conversion rates of variants
	Schema     QueryKind = activitypb.Schema     // lists the properties of events
)

// Interval is the time span of one row of a trend.
type Interval string

// The intervals of a trend.
const (
	Minute  Interval = "minute"
	Hour    Interval = "hour"
	Day     Interval = "day"
	AllTime Interval = "all" // the whole time range of the query
)

// Op is the comparison of a [Filter].
type Op string

// The comparisons of a filter. GreaterThan and LessThan compare numerically if the value is a number.
const (
	Equal       Op = "eq"
	NotEqual    Op = "ne"
	HasPrefix   Op = "prefix"
	GreaterThan Op = "gt"
	LessThan    Op = "lt"
)

// Filter is a condition on an event.
type Filter struct {
	// Field is a column such as "country", or a property such as "properties.total". Further dots select from nested objects.
	Field string
	// Op is Equal by default.
	Op Op
	// Value is a string, or a number or a boolean in its string form. The empty string matches a missing value.
	Value string
}

// Step selects the events that have a name and match all filters.
type Step struct {
	// Event is the name. By default, any event matches.
	Event   string
	Filters []Filter
}

// Query describes an analysis of a project's events. A query that sets a field of another kind fails with client.ErrInvalid.
type Query struct {
	// Kind is required.
	Kind QueryKind
	// From is inclusive and To is exclusive. A zero time leaves that side unbounded.
	From, To time.Time
	// Filters limit the query to the events that match all of them.
	Filters []Filter
	// IncludeBots also counts the events of bots.
	IncludeBots bool

	// Event limits a Trend or a Schema to the events with this name.
	Event string
	// Interval is the time span of each row of a Trend. The default is AllTime.
	Interval Interval
	// Zone is the IANA time zone of the intervals of a Trend. The default is UTC.
	Zone string
	// Sum is the property that a Trend adds up, such as "total".
	Sum string
	// GroupBy splits a Trend or a Funnel by a field, in the syntax of [Filter.Field]. A funnel uses the value from its first step.
	GroupBy string

	// Steps are the 1 to 16 steps of a Funnel, in order.
	Steps []Step
	// Window is the conversion window of a Funnel, measured from the first step. The default is a day.
	Window time.Duration

	// Start is the event at which Paths begin. By default, each path begins with its session.
	Start *Step
	// Depth is the number of steps of Paths after the start, up to 10. The default is 3.
	Depth uint32

	// ExperimentID selects the "Experiment Viewed" events of an Experiment by their experiment_id.
	ExperimentID string
	// Control is the variant of an Experiment with which the others are compared.
	Control string
	// Goal is the event that an Experiment counts as a conversion.
	Goal *Step
	// Confidence is the confidence level of an Experiment, from 0.5 to 0.9999. The default is 0.95.
	Confidence float64
	// Weights are the intended traffic shares of the variants of an Experiment. Without them, an uneven split only causes a warning.
	Weights map[string]float64
}

func (q Query) request(project string) *activitypb.ActivityQuestion {
	req := &activitypb.ActivityQuestion{
		Project:       project,
		Kind:          string(q.Kind),
		From:          conn.Timestamp(q.From),
		To:            conn.Timestamp(q.To),
		Filters:       filterMessages(q.Filters),
		IncludeBots:   q.IncludeBots,
		Event:         q.Event,
		Interval:      string(q.Interval),
		Zone:          q.Zone,
		Sum:           q.Sum,
		GroupBy:       q.GroupBy,
		WindowSeconds: conn.FloatSeconds(q.Window),
		Start:         q.Start.message(),
		Depth:         q.Depth,
		ExperimentId:  q.ExperimentID,
		Control:       q.Control,
		Goal:          q.Goal.message(),
		Confidence:    q.Confidence,
		Weights:       q.Weights,
	}
	for _, step := range q.Steps {
		req.Steps = append(req.Steps, step.message())
	}
	return req
}

func (s *Step) message() *activitypb.ActivityStep {
	if s == nil {
		return nil
	}
	return &activitypb.ActivityStep{Event: s.Event, Filters: filterMessages(s.Filters)}
}

func filterMessages(filters []Filter) (messages []*activitypb.ActivityFilter) {
	for _, f := range filters {
		messages = append(messages, &activitypb.ActivityFilter{Field: f.Field, Op: string(f.Op), Value: structpb.NewStringValue(f.Value)})
	}
	return messages
}

// Result holds the rows that a query has returned. Only the fields for the query's kind are set.
type Result struct {
	// Trend is ordered by time and group. Intervals without events are omitted.
	Trend []TrendRow
	// Funnel is ordered by group.
	Funnel []FunnelRow
	// Paths has the 100 most common paths.
	Paths []PathRow
	// Schema is ordered by event and property.
	Schema []SchemaRow
	// Variants is the result of an Experiment, ordered by name.
	Variants []Variant
	// Crossovers is the number of people who saw several variants of an Experiment. Each is counted under the first that they saw.
	Crossovers int
}

// TrendRow counts the events of one interval and group.
type TrendRow struct {
	// Time is the start of the interval. For AllTime, it is the start of the query's time range.
	Time                     time.Time
	Group                    string
	Events, People, Sessions int
	// Sum is the total of the property [Query.Sum].
	Sum float64
}

// FunnelRow is the funnel of one group.
type FunnelRow struct {
	Group string
	// People has, for each step, the number of people who reached it.
	People []int
}

// PathRow counts the people who took one path.
type PathRow struct {
	// Path has the start event and the steps after it. A page view appears as its URL path, and any other event as its name.
	Path   []string
	People int
}

// SchemaRow describes one property of the events with one name.
type SchemaRow struct {
	Event    string
	Property string
	// Types are the JSON types that the property has had: array, boolean, null, number, object or string.
	Types               []string
	Events              int
	FirstSeen, LastSeen time.Time
}

// Variant is the result of one variant of an experiment.
type Variant struct {
	Name              string
	People, Converted int
	// Rate is the conversion rate, from 0 to 1. RateLow and RateHigh bound its confidence interval.
	Rate, RateLow, RateHigh float64
	// PValue is nil for the control.
	PValue *float64
	// Verdict is empty for the control.
	Verdict Verdict
}

// Verdict says how a variant's conversion rate compares with that of the control.
type Verdict string

// The verdicts of an experiment.
const (
	Higher              Verdict = "higher"
	Lower               Verdict = "lower"
	Inconclusive        Verdict = "inconclusive"
	TooFewUnits         Verdict = "too_few_units"
	SampleRatioMismatch Verdict = "sample_ratio_mismatch" // the traffic is not split as [Query.Weights] intends
)

func resultOf(resp *activitypb.ActivityAnswer) *Result {
	result := &Result{Crossovers: int(resp.Crossovers)}
	for _, row := range resp.Trend {
		result.Trend = append(result.Trend, TrendRow{
			Time:     conn.TimeOf(row.Time),
			Group:    row.Group,
			Events:   int(row.Events),
			People:   int(row.People),
			Sessions: int(row.Sessions),
			Sum:      row.Sum,
		})
	}

	for _, row := range resp.Funnel {
		people := make([]int, len(row.People))
		for i, n := range row.People {
			people[i] = int(n)
		}
		result.Funnel = append(result.Funnel, FunnelRow{Group: row.Group, People: people})
	}

	for _, row := range resp.Paths {
		result.Paths = append(result.Paths, PathRow{Path: row.Path, People: int(row.People)})
	}

	for _, row := range resp.Schema {
		result.Schema = append(result.Schema, SchemaRow{
			Event:     row.Event,
			Property:  row.Property,
			Types:     row.Types,
			Events:    int(row.Events),
			FirstSeen: conn.TimeOf(row.FirstSeen),
			LastSeen:  conn.TimeOf(row.LastSeen),
		})
	}

	for _, v := range resp.Variants {
		result.Variants = append(result.Variants, Variant{
			Name:      v.Name,
			People:    int(v.People),
			Converted: int(v.Converted),
			Rate:      v.Rate,
			RateLow:   v.RateLow,
			RateHigh:  v.RateHigh,
			PValue:    v.PValue,
			Verdict:   Verdict(v.Verdict),
		})
	}
	return result
}

// Query runs a query. It may take up to 90 seconds longer than client.Config.Timeout.
func (p *Project) Query(ctx context.Context, query Query) (*Result, error) {
	resp, err := p.api.Query(ctx, query.request(p.name), conn.MayTake(activitypb.MaxQueryTime))
	if err != nil {
		return nil, err
	}
	return resultOf(resp), nil
}
