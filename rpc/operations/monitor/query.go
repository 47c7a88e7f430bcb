package monitor

import (
	"bytes"
	"cmp"
	"context"
	"encoding/gob"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	"github.com/holdfastdb/holdfast/rpc/operations/monitor/history"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Limits of a request.
const (
	maxQueries    = 16
	maxQueryBytes = 64 << 10
	maxConditions = 200
	maxPoints     = 180
	maxLimit      = 1000
	defaultLimit  = 10
)

// nodeLabel is the label that the coordinating node adds to all series.
const nodeLabel = "node"

// query is the request that is sent to each node. It is gob-encoded, so its field names must not change.
type query struct {
	history.Query
	Where map[string][]string
	// Owner is the label that identifies a series' resource, such as its queue. Its value must match Patterns, the names that the client
	// may read. Owner is empty if the client may see all series.
	Owner    string
	Patterns []string
}

// part is one node's gob-encoded response to a query.
type part struct {
	Lines      []history.Line
	Incomplete bool
}

// QueryMetrics implements the service.
func (s *service) QueryMetrics(ctx context.Context, req *pb.QueryMetricsRequest) (*pb.QueryMetricsResponse, error) {
	if len(req.Queries) > maxQueries || proto.Size(req) > maxQueryBytes {
		return nil, serve.Invalidf("the request is too large: send at most %d queries and %d bytes", maxQueries, maxQueryBytes)
	}

	now := time.Now()
	resp := &pb.QueryMetricsResponse{}
	queries := make([]query, len(req.Queries))
	for i, m := range req.Queries {
		q := &queries[i]
		if err := q.parse(now, m); err != nil {
			return nil, err
		}

		hidden := !q.restrict(s.types, access.From(ctx))
		if hidden {
			q.Metric = ""
		}
		resp.Results = append(resp.Results, &pb.MetricResult{End: float64(now.Add(-q.Age).Unix()), Step: uint32(q.Step.Seconds()), Hidden: hidden})
	}

	request, err := encode(queries)
	if err != nil {
		return nil, err
	}

	lines := make([][]history.Line, len(queries))
	resp.Silent = s.gather(ctx, topicMetrics, request, func(node string, body []byte) error {
		var parts []part
		if err := decode(body, &parts); err != nil {
			return err
		}

		for i, p := range parts[:min(len(parts), len(queries))] {
			if nodes := queries[i].Where[nodeLabel]; nodes != nil && !slices.Contains(nodes, node) {
				continue
			}

			resp.Results[i].Incomplete = resp.Results[i].Incomplete || p.Incomplete
			for _, l := range p.Lines {
				if queries[i].By == nodeLabel {
					l.Name = node
				}
				lines[i] = append(lines[i], l)
			}
		}

		return nil
	})

	for i, result := range resp.Results {
		merged := history.Merge(&queries[i].Query, lines[i])
		if limit := int(cmp.Or(req.Queries[i].Limit, defaultLimit)); len(merged) > limit {
			merged = merged[:limit]
			result.Incomplete = true
		}

		for _, l := range merged {
			result.Series = append(result.Series, &pb.MetricSeries{Name: l.Name, Values: l.Values, Latest: l.Latest})
		}
	}

	return resp, nil
}

func (q *query) parse(now time.Time, m *pb.MetricQuery) error {
	span := cmp.Or(time.Duration(m.GetSeconds())*time.Second, history.ShortSpan)
	switch {
	case m.GetMetric() == "":
		return serve.Invalidf("metric is empty: use a name from /metrics")
	case span > history.LongSpan:
		return serve.Invalidf("seconds is %d: use at most %.0f", m.Seconds, history.LongSpan.Seconds())
	case m.Points > maxPoints:
		return serve.Invalidf("points is %d: use at most %d", m.Points, maxPoints)
	case m.Limit > maxLimit:
		return serve.Invalidf("limit is %d: use at most %d", m.Limit, maxLimit)
	case len(m.Where) > maxConditions:
		return serve.Invalidf("where has %d conditions: use at most %d", len(m.Where), maxConditions)
	case !(m.Quantile >= 0 && m.Quantile <= 1):
		return serve.Invalidf("quantile is %v: use 0 to 1", m.Quantile)
	case m.Quantile > 0 && m.Max:
		return serve.Invalidf("both quantile and max are set: use one of them")
	}

	q.Window = history.NewWindow(now, span, int(cmp.Or(m.Points, maxPoints)))
	q.Metric = m.Metric
	q.By = m.By
	q.Quantile = m.Quantile
	q.Max = m.Max

	q.Where = make(map[string][]string)
	for _, condition := range m.Where {
		label, value, ok := strings.Cut(condition, "=")
		if !ok {
			return serve.Invalidf("invalid condition %.80q: use LABEL=VALUE", condition)
		}
		q.Where[label] = append(q.Where[label], value)
	}
	return nil
}

// restrict limits the query to the series that p may see. It returns false if p may not see any.
func (q *query) restrict(types serve.Types, p *access.Principal) bool {
	family, area := types.MetricFamily(q.Metric)
	names := tenant.Of(p, access.Read, area)
	if names.All() || p.MayAll(access.Read, access.Cluster, "") { // read:cluster shows all series at /metrics anyway
		return true
	}

	q.Owner, q.Patterns = family.Label, names.Patterns()
	return family.Label != "" && p.MaySome(access.Read, area)
}

// matches reports whether a series satisfies the query's conditions and is visible to the client. label returns the series' value
// for a label name.
func (q *query) matches(family serve.MetricFamily, label func(string) string) bool {
	for name, values := range q.Where {
		if name != nodeLabel && !slices.Contains(values, label(name)) {
			return false
		}
	}

	if q.Owner == "" {
		return true
	}

	name := label(q.Owner)
	isShared := name == "" || (family.Shared != nil && family.Shared(name))
	return !isShared && pattern.Allows(q.Patterns, name)
}

func (s *service) handleMetrics(request []byte) ([]byte, error) {
	var queries []query
	if err := decode(request, &queries); err != nil {
		return nil, err
	}

	now := time.Now()
	parts := make([]part, len(queries))
	for i := range queries {
		q := &queries[i]
		family, _ := s.types.MetricFamily(q.Metric)
		matches := func(label func(string) string) bool { return q.matches(family, label) }
		parts[i].Lines, parts[i].Incomplete = s.history.Read(now, &q.Query, matches)
	}
	return encode(parts)
}

func encode(v any) ([]byte, error) {
	var b bytes.Buffer
	err := gob.NewEncoder(&b).Encode(v)
	return b.Bytes(), err
}

func decode(b []byte, v any) error { return gob.NewDecoder(bytes.NewReader(b)).Decode(v) }
