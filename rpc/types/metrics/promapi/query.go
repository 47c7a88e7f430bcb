package promapi

import (
	"bufio"
	"encoding/json"
	"math"
	"strconv"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
)

func (a *API) instantQuery(c *call) (any, error) {
	return a.run(c, query.Request{End: c.time("time", a.Engine.Now())})
}

func (a *API) rangeQuery(c *call) (any, error) {
	req := query.Request{Start: c.time("start", time.Time{}), End: c.time("end", time.Time{}), Step: c.duration("step")}
	if req.Start.IsZero() || req.End.IsZero() {
		c.Failf("start and end are required")
	}
	return a.run(c, req)
}

func (a *API) run(c *call, req query.Request) (any, error) {
	const resolution, intervalsPerStep = "max_source_resolution", 5
	if c.unreadParams.Get(resolution) == "auto" {
		c.unreadParams.Set(resolution, strconv.Itoa(int(req.Step.Seconds()/intervalsPerStep)))
	}

	req.Database, req.Expr = c.database, c.text("query")
	req.Resolution, req.Lookback, req.Timeout = c.duration(resolution), c.duration("lookback_delta"), c.duration("timeout")
	limit := c.limit("limit")
	if c.Err != nil {
		return nil, c.Err
	}

	result, err := a.Engine.Run(c.Context(), req)
	c.warnings = result.Warnings
	c.infos = result.Infos

	switch v := result.Value.(type) {
	case promql.Matrix:
		result.Value = truncate(c, v, limit)
	case promql.Vector:
		result.Value = truncate(c, v, limit)
	}
	return result, err
}

// The functions below ignore write errors, because such an error only means that the client has disconnected.

func writeJSON(out *bufio.Writer, v any) {
	text, _ := json.Marshal(v) // cannot fail with the types of this package
	_, _ = out.Write(text)
}

// writeResult streams a result one series at a time, so that the JSON of a large result is never buffered in full.
func writeResult(out *bufio.Writer, v parser.Value) {
	_, _ = out.WriteString(`{"resultType":"` + string(v.Type()) + `","result":`)
	switch v := v.(type) {
	case promql.Vector:
		writeList(out, v, func(s promql.Sample) { writeSample(out, s) })
	case promql.Matrix:
		writeList(out, v, func(s promql.Series) { writeSeries(out, s) })
	default:
		writeJSON(out, v)
	}

	_ = out.WriteByte('}')
}

func writeList[E any](out *bufio.Writer, list []E, write func(E)) {
	_ = out.WriteByte('[')
	for i, one := range list {
		if i > 0 {
			_ = out.WriteByte(',')
		}
		write(one)
	}

	_ = out.WriteByte(']')
}

func writeMetric(out *bufio.Writer, all labels.Labels) {
	_, _ = out.WriteString(`{"metric":`)
	writeJSON(out, all)
}

func writeSample(out *bufio.Writer, s promql.Sample) {
	writeMetric(out, s.Metric)
	if s.H == nil {
		_, _ = out.WriteString(`,"value":`)
		writePoint(out, promql.FPoint{T: s.T, F: s.F})
	} else {
		_, _ = out.WriteString(`,"histogram":`)
		writeJSON(out, promql.HPoint{T: s.T, H: s.H})
	}

	_ = out.WriteByte('}')
}

func writeSeries(out *bufio.Writer, s promql.Series) {
	writeMetric(out, s.Metric)
	if len(s.Floats) > 0 {
		_, _ = out.WriteString(`,"values":`)
		writeList(out, s.Floats, func(p promql.FPoint) { writePoint(out, p) })
	}

	if len(s.Histograms) > 0 {
		_, _ = out.WriteString(`,"histograms":`)
		writeList(out, s.Histograms, func(p promql.HPoint) { writeJSON(out, p) })
	}

	_ = out.WriteByte('}')
}

// writePoint writes a [time, "value"] pair. It switches to exponent notation at the same thresholds as Prometheus.
func writePoint(out *bufio.Writer, p promql.FPoint) {
	format := byte('f')
	if size := math.Abs(p.F); size != 0 && (size < 1e-6 || size >= 1e21) {
		format = 'e'
	}

	b := strconv.AppendFloat(append(out.AvailableBuffer(), '['), float64(p.T)/1000, 'f', -1, 64)
	b = strconv.AppendFloat(append(b, `,"`...), p.F, format, -1, 64)
	_, _ = out.Write(append(b, `"]`...))
}
