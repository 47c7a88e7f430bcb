package receive

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"maps"
	"math"
	"slices"
	"strconv"

	"github.com/prometheus/common/model"
	"github.com/prometheus/otlptranslator"
	"github.com/prometheus/prometheus/model/histogram"
	common "go.opentelemetry.io/proto/otlp/common/v1"
	otlp "go.opentelemetry.io/proto/otlp/metrics/v1"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// translator converts the metrics of one OTLP resource and adds them to a batch.
type translator struct {
	batch *ingest.Batch
	// identity holds the job and instance labels derived from the resource attributes.
	identity []ingest.Label
	// first and last are the earliest and latest timestamps of the accepted points. last is 0 if none was accepted.
	first, last int64
}

func translate(resource *otlp.ResourceMetrics, b *ingest.Batch) {
	t := &translator{batch: b, first: math.MaxInt64}
	var others []*common.KeyValue
	var service, namespace, instance string
	for _, attribute := range resource.GetResource().GetAttributes() {
		switch attribute.Key {
		case "service.name":
			service = textOf(attribute.Value)
		case "service.namespace":
			namespace = textOf(attribute.Value) + "/"
		case "service.instance.id":
			instance = textOf(attribute.Value)
		default:
			others = append(others, attribute)
		}
	}

	if service != "" {
		t.identity = append(t.identity, label(model.JobLabel, namespace+service))
	}
	if instance != "" {
		t.identity = append(t.identity, label(model.InstanceLabel, instance))
	}

	for _, scope := range resource.ScopeMetrics {
		for _, m := range scope.Metrics {
			t.addMetric(m)
		}
	}

	if len(others) > 0 && len(t.identity) > 0 && t.last != 0 {
		t.addTargetInfo(others)
	}
}

// addTargetInfo writes the resource attributes as a target_info series. Its samples are half a lookback window apart, so that a
// PromQL join finds one for every accepted point.
func (t *translator) addTargetInfo(attributes []*common.KeyValue) {
	t.batch.SetMetadata([]byte(otlptranslator.TargetInfoMetricName), model.MetricTypeGauge, []byte("The attributes of a resource."), nil)
	rejected := t.batch.Rejected
	t.batch.StartSeries(append(t.labelsOf(attributes), label(model.MetricNameLabel, otlptranslator.TargetInfoMetricName)))

	for at := t.first; at < t.last; at += machine.Lookback / 2 {
		t.batch.Add(sample.Sample{T: at, F: 1})
	}

	t.batch.Add(sample.Sample{T: t.last, F: 1})
	t.batch.Rejected = rejected // the client did not send target_info, so do not report it as rejected
}

func label(name, value string) ingest.Label {
	return ingest.Label{Name: []byte(name), Value: []byte(value)}
}

// labelsOf converts attributes to labels. If several attributes map to the same label name, their values are joined with ";".
func (t *translator) labelsOf(attributes []*common.KeyValue) []ingest.Label {
	attributes = attributes[:min(len(attributes), 2*ingest.MaxLabels)] // the batch rejects such a series anyway
	slices.SortStableFunc(attributes, func(a, b *common.KeyValue) int { return cmp.Compare(a.Key, b.Key) })

	namer := otlptranslator.LabelNamer{PreserveMultipleUnderscores: true}
	byName := make(map[string][]byte)
	for _, attribute := range attributes {
		name, _ := namer.Build(attribute.Key) // after an error, the batch rejects the empty name
		if len(byName[name]) > 0 {
			byName[name] = append(byName[name], ';')
		}
		byName[name] = append(byName[name], textOf(attribute.Value)...)
	}

	for _, l := range t.identity {
		byName[string(l.Name)] = l.Value
	}

	var all []ingest.Label
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		all = append(all, ingest.Label{Name: []byte(name), Value: byName[name]})
	}
	return all
}

// textOf converts an attribute value to a label value. Strings are used as is, and other types are encoded as JSON.
func textOf(v *common.AnyValue) string {
	switch plain := plainOf(v).(type) {
	case nil:
		return ""
	case string:
		return plain
	default:
		text, _ := json.Marshal(plain) // cannot fail with these types
		return string(text)
	}
}

// plainOf converts an attribute value to a Go value that encoding/json can marshal.
func plainOf(v *common.AnyValue) any {
	switch v := v.GetValue().(type) {
	case *common.AnyValue_StringValue:
		return v.StringValue
	case *common.AnyValue_BoolValue:
		return v.BoolValue
	case *common.AnyValue_IntValue:
		return v.IntValue
	case *common.AnyValue_DoubleValue:
		if math.IsNaN(v.DoubleValue) || math.IsInf(v.DoubleValue, 0) {
			return numberText(v.DoubleValue)
		}
		return v.DoubleValue
	case *common.AnyValue_BytesValue:
		return base64.StdEncoding.EncodeToString(v.BytesValue)
	case *common.AnyValue_ArrayValue:
		list := []any{}
		for _, item := range v.ArrayValue.GetValues() {
			list = append(list, plainOf(item))
		}
		return list
	case *common.AnyValue_KvlistValue:
		object := make(map[string]any)
		for _, member := range v.KvlistValue.GetValues() {
			object[member.Key] = plainOf(member.Value)
		}
		return object
	}

	return nil
}

func numberText(f float64) string { return strconv.FormatFloat(f, 'f', -1, 64) }

// family is an OTLP metric with its translated Prometheus name.
type family struct {
	*translator
	name string
	// problem is the reason for rejecting all of the metric's points, or "".
	problem string
}

const cumulative = otlp.AggregationTemporality_AGGREGATION_TEMPORALITY_CUMULATIVE

// familyOf translates the name of an OTLP metric, validates the metric, and records its metadata in the batch.
func (t *translator) familyOf(m *otlp.Metric, kind otlptranslator.MetricType, promType model.MetricType, temporality otlp.AggregationTemporality) family {
	namer := otlptranslator.NewMetricNamer("", otlptranslator.UnderscoreEscapingWithSuffixes)
	name, err := namer.Build(otlptranslator.Metric{Name: m.Name, Unit: m.Unit, Type: kind})
	switch {
	case err != nil:
		return family{t, m.Name, "the name of the metric is missing, or has only punctuation"}
	case temporality != cumulative:
		return family{t, m.Name, "deltas are not stored: let the exporter send cumulative values"}
	}

	t.batch.SetMetadata([]byte(name), promType, []byte(m.Description), []byte(new(otlptranslator.UnitNamer).Build(m.Unit)))
	return family{t, name, ingest.CheckName([]byte(name))}
}

func (t *translator) addMetric(m *otlp.Metric) {
	switch data := m.Data.(type) {
	case *otlp.Metric_Gauge:
		addPoints(t.familyOf(m, otlptranslator.MetricTypeGauge, model.MetricTypeGauge, cumulative), data.Gauge.GetDataPoints(), addNumber)
	case *otlp.Metric_Sum:
		kind := otlptranslator.MetricType(otlptranslator.MetricTypeNonMonotonicCounter)
		promType := model.MetricTypeGauge
		if data.Sum.GetIsMonotonic() {
			kind = otlptranslator.MetricTypeMonotonicCounter
			promType = model.MetricTypeCounter
		}
		addPoints(t.familyOf(m, kind, promType, data.Sum.GetAggregationTemporality()), data.Sum.GetDataPoints(), addNumber)
	case *otlp.Metric_Histogram:
		f := t.familyOf(m, otlptranslator.MetricTypeHistogram, model.MetricTypeHistogram, data.Histogram.GetAggregationTemporality())
		addPoints(f, data.Histogram.GetDataPoints(), addBuckets)
	case *otlp.Metric_ExponentialHistogram:
		f := t.familyOf(m, otlptranslator.MetricTypeExponentialHistogram, model.MetricTypeHistogram, data.ExponentialHistogram.GetAggregationTemporality())
		addPoints(f, data.ExponentialHistogram.GetDataPoints(), addExponential)
	case *otlp.Metric_Summary:
		addPoints(t.familyOf(m, otlptranslator.MetricTypeSummary, model.MetricTypeSummary, cumulative), data.Summary.GetDataPoints(), addSummary)
	}
}

// dataPoint is the interface common to all OTLP data point types.
type dataPoint interface {
	GetAttributes() []*common.KeyValue
	GetTimeUnixNano() uint64
	GetFlags() uint32
}

// point holds the labels and timestamp shared by all samples of one data point.
type point struct {
	family
	labels  []ingest.Label
	time    int64
	isStale bool
}

// addPoints calls add for each OTLP data point. add returns the reason for rejecting the point, or "" if it was accepted.
func addPoints[P dataPoint](f family, points []P, add func(*point, P) string) {
	for _, p := range points {
		if f.batch.Err() != nil {
			return
		}

		problem, rejected, at := f.problem, f.batch.Rejected, int64(p.GetTimeUnixNano()/1e6)
		if problem == "" {
			isStale := p.GetFlags()&uint32(otlp.DataPointFlags_DATA_POINT_FLAGS_NO_RECORDED_VALUE_MASK) != 0
			problem = add(&point{f, f.labelsOf(p.GetAttributes()), at, isStale}, p)
		}

		if problem != "" {
			f.batch.Reject(1, f.name, problem)
		}

		if f.batch.Rejected == rejected {
			f.first = min(f.first, at)
			f.last = max(f.last, at)
		}
		f.batch.Rejected = min(f.batch.Rejected, rejected+1) // OTLP counts points, not samples
	}
}

// add adds a sample to the series with the given name suffix and extra labels.
func (p *point) add(suffix string, s sample.Sample, extra ...ingest.Label) {
	if p.batch.Err() != nil {
		return
	}
	if s.T = p.time; p.isStale {
		s = sample.StaleMarker(p.time)
	}

	p.batch.StartSeries(slices.Concat(p.labels, extra, []ingest.Label{label(model.MetricNameLabel, p.name+suffix)}))
	p.batch.Add(s)
}

func (p *point) hasLabel(name string) bool {
	return slices.ContainsFunc(p.labels, func(l ingest.Label) bool { return string(l.Name) == name })
}

func addNumber(p *point, from *otlp.NumberDataPoint) (problem string) {
	if from.Value == nil && !p.isStale {
		return "a point has no value"
	}

	value := from.GetAsDouble()
	if _, isInteger := from.Value.(*otlp.NumberDataPoint_AsInt); isInteger {
		value = float64(from.GetAsInt())
	}

	p.add("", sample.Sample{F: value})
	return ""
}

func addSummary(p *point, from *otlp.SummaryDataPoint) (problem string) {
	if p.hasLabel(model.QuantileLabel) {
		return "a summary cannot have the attribute quantile"
	}

	p.add("_sum", sample.Sample{F: from.Sum})
	p.add("_count", sample.Sample{F: float64(from.Count)})

	for _, quantile := range from.QuantileValues {
		p.add("", sample.Sample{F: quantile.Value}, label(model.QuantileLabel, numberText(quantile.Quantile)))
	}
	return ""
}

func addBuckets(p *point, from *otlp.HistogramDataPoint) (problem string) {
	if p.hasLabel(model.BucketLabel) {
		return "a histogram cannot have the attribute le"
	}

	hasBuckets := len(from.BucketCounts)+len(from.ExplicitBounds) > 0
	if hasBuckets && len(from.BucketCounts) != len(from.ExplicitBounds)+1 {
		return "a histogram does not have one more bucket than bounds"
	}
	if from.Sum != nil {
		p.add("_sum", sample.Sample{F: *from.Sum})
	}

	p.add("_count", sample.Sample{F: float64(from.Count)})
	cumulativeCount := 0.0
	for i, bound := range from.ExplicitBounds {
		cumulativeCount += float64(from.BucketCounts[i])
		p.add("_bucket", sample.Sample{F: cumulativeCount}, label(model.BucketLabel, numberText(bound)))
	}

	p.add("_bucket", sample.Sample{F: float64(from.Count)}, label(model.BucketLabel, "+Inf"))
	return ""
}

func addExponential(p *point, from *otlp.ExponentialHistogramDataPoint) (problem string) {
	if from.Scale < histogram.ExponentialSchemaMin {
		return "the scale of an exponential histogram is below -4"
	}

	h := &histogram.FloatHistogram{
		Schema: min(from.Scale, histogram.ExponentialSchemaMax), Count: float64(from.Count), Sum: from.GetSum(),
		ZeroThreshold: from.ZeroThreshold, ZeroCount: float64(from.ZeroCount),
	}

	h.PositiveSpans, h.PositiveBuckets = nativeBuckets(from.Positive, from.Scale-h.Schema)
	h.NegativeSpans, h.NegativeBuckets = nativeBuckets(from.Negative, from.Scale-h.Schema)
	p.add("", sample.Sample{H: h})
	return ""
}

// nativeBuckets converts OTLP exponential buckets to native histogram buckets, reducing their scale by scaleDown. OTLP indexes a
// bucket by its lower bound and Prometheus by its upper bound, so indexes shift by one.
func nativeBuckets(from *otlp.ExponentialHistogramDataPoint_Buckets, scaleDown int32) (_ []histogram.Span, counts []float64) {
	if len(from.GetBucketCounts()) == 0 {
		return nil, nil
	}

	first := int64(from.Offset) >> scaleDown
	for i, count := range from.BucketCounts {
		if (int64(from.Offset)+int64(i))>>scaleDown-first == int64(len(counts)) {
			counts = append(counts, 0)
		}
		counts[len(counts)-1] += float64(count)
	}
	return []histogram.Span{{Offset: int32(first + 1), Length: uint32(len(counts))}}, counts
}
