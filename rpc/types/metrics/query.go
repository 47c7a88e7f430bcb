package metrics

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/metrics"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
)

// maxResponseBytes stays below the default message size limit of gRPC clients.
const maxResponseBytes = 3 << 20

// maxTokenBytes limits the size of a page token. A token contains the quoted labels of one series, and the limit is large enough for
// any stored series.
const maxTokenBytes = 128 << 10

func parseQuery(req *pb.MetricQuery, now time.Time) (query.Request, error) {
	const maxSeconds = 100 * 365 * 24 * 3600 // seconds
	var c check.Fields
	r := query.Request{Expr: req.Query, End: now, RawOnly: req.OnlyRaw}
	r.Step = time.Duration(c.Millis("step_seconds", req.StepSeconds, 0, maxSeconds)) * time.Millisecond
	r.Resolution = time.Duration(c.Millis("max_source_resolution_seconds", req.MaxSourceResolutionSeconds, 0, maxSeconds)) * time.Millisecond

	if req.End != nil {
		r.End = time.UnixMilli(c.Time("end", req.End))
	}

	switch {
	case req.Start != nil:
		r.Start = time.UnixMilli(c.Time("start", req.Start))
		r.Step = protocol.Step(r.Start, r.End, r.Step)
	case r.Step != 0:
		c.Failf("step_seconds needs start")
	}

	if req.OnlyRaw && r.Resolution != 0 {
		c.Failf("only_raw and max_source_resolution_seconds exclude each other")
	}
	if req.PageSize == 0 && req.PageToken != "" {
		c.Failf("page_token needs page_size")
	}

	c.AtMost("page_token", len(req.PageToken), maxTokenBytes, "bytes")
	return r, c.Err
}

func (s *service) query(ctx context.Context, req *pb.MetricQuery) (*pb.MetricAnswer, error) {
	request, err := parseQuery(req, serve.Now(s.node))
	if err != nil {
		return nil, err
	}

	if request.Database, err = s.Databases.Find(ctx, req.Database); err != nil {
		return nil, err
	}

	result, err := s.engine.Run(ctx, request)
	if err != nil {
		return nil, err
	}

	var matrix promql.Matrix
	switch v := result.Value.(type) {
	case promql.Matrix:
		matrix = v
	case promql.Vector:
		for _, one := range v {
			matrix = append(matrix, seriesOf(one))
		}
	case promql.Scalar:
		matrix = append(matrix, seriesOf(promql.Sample{T: v.T, F: v.V}))
	default:
		return nil, serve.Invalidf("the result is a text, not a number")
	}

	return buildResponse(req, matrix, slices.Concat(result.Warnings, result.Infos))
}

func seriesOf(s promql.Sample) promql.Series {
	if s.H != nil {
		return promql.Series{Metric: s.Metric, Histograms: []promql.HPoint{{T: s.T, H: s.H}}}
	}
	return promql.Series{Metric: s.Metric, Floats: []promql.FPoint{{T: s.T, F: s.F}}}
}

// seriesAfter returns the series whose label string sorts after the page token, sorted by that string.
func seriesAfter(matrix promql.Matrix, token string) (rest promql.Matrix) {
	byText := make(map[string]promql.Series)
	for _, s := range matrix {
		if text := s.Metric.String(); text > token {
			byText[text] = s
		}
	}

	for _, text := range slices.Sorted(maps.Keys(byText)) {
		rest = append(rest, byText[text])
	}
	return rest
}

// validText replaces invalid UTF-8, which a PromQL expression can put into a label but protobuf strings cannot carry.
func validText(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }

func buildResponse(req *pb.MetricQuery, matrix promql.Matrix, notes []string) (*pb.MetricAnswer, error) {
	const pointSize, labelCost = 15, 3 // encoded bytes per point, and protobuf overhead per label name or value
	resp := &pb.MetricAnswer{SeriesCount: uint32(len(matrix))}
	size := 0

	for _, note := range notes {
		resp.Notes = append(resp.Notes, validText(note))
	}

	if req.PageSize > 0 {
		matrix = seriesAfter(matrix, req.PageToken)
	}

	for i, from := range matrix {
		size += 16 + int(from.Metric.ByteSize()) + labelCost*2*from.Metric.Len() + pointSize*len(from.Floats)
		if isFull := size > maxResponseBytes || i == int(req.PageSize); isFull && i > 0 && req.PageSize > 0 {
			resp.NextPageToken = validText(matrix[i-1].Metric.String())
			break
		}

		if size > maxResponseBytes {
			return nil, serve.Invalidf("the result has more than 3 MiB: ask for fewer series or steps, or use the HTTP API")
		}

		one := &pb.MetricSeries{Labels: make(map[string]string), Histograms: uint32(len(from.Histograms))}
		from.Metric.Range(func(l labels.Label) { one.Labels[validText(l.Name)] = validText(l.Value) })

		for _, p := range from.Floats {
			one.Times, one.Values = append(one.Times, p.T), append(one.Values, p.F)
		}
		resp.Series = append(resp.Series, one)
	}

	return resp, nil
}

func (s *service) listAlerts(ctx context.Context, req *pb.MetricDatabaseRequest) (*pb.MetricRuleStates, error) {
	const maxShown = 100
	d, err := s.Databases.Find(ctx, req.Database)
	if err != nil {
		return nil, err
	}

	groups, states, err := s.runner.States(ctx, d, s.engine.Source(ctx, d).Meter)
	if err != nil {
		return nil, err
	}

	resp := &pb.MetricRuleStates{}
	size := 0
	for i, g := range groups {
		for _, rule := range g.Rules {
			active := states[i].Active(rule)
			one := &pb.MetricRuleState{
				File: g.File, Group: g.Name, Name: rule.Name(), Query: rule.Expr, State: states[i].Of(rule), AlertCount: uint32(len(active)),
				Error: states[i].Outcomes[rule.Key].Error, EvaluatedAt: serve.Timestamp(fsm.Time(states[i].Tick)),
			}

			size += proto.Size(one)
			for _, a := range active[:min(len(active), maxShown)] {
				shown := &pb.MetricAlert{Labels: a.Labels.Map(), Annotations: a.Annotations, State: a.State(), ActiveAt: serve.Timestamp(fsm.Time(a.ActiveAt)), Value: a.Value}
				if size < maxResponseBytes/2 { // reserve the other half of the response for the rules themselves
					one.Alerts, size = append(one.Alerts, shown), size+proto.Size(shown)
				}
			}
			resp.Rules = append(resp.Rules, one)
		}
	}

	if size > maxResponseBytes {
		return nil, serve.Invalidf("the result has more than 3 MiB: use GET /api/v1/rules")
	}
	return resp, nil
}
