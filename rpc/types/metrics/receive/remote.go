package receive

import (
	"bytes"
	"context"
	"iter"
	"math"
	"mime"
	"net/http"
	"strconv"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/prompb"
	"google.golang.org/protobuf/encoding/protowire"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Requests are decoded field by field. With a full unmarshal, two bytes of a body could expand to hundreds of bytes in memory.

// Values of the "proto" parameter in Content-Type, which select the remote write version.
const version1, version2 = "prometheus.WriteRequest", "io.prometheus.write.v2.Request"

// Write serves WriteRoute.
func (c *Receiver) Write(w http.ResponseWriter, r *http.Request) error {
	var result *pb.MetricWriteResult
	decode, err := remoteDecoder(r)
	if err == nil {
		result, err = c.receive(r, "snappy", decode)
	}

	w.Header().Set("X-Prometheus-Remote-Write-Samples-Written", strconv.FormatInt(result.GetValues(), 10))
	w.Header().Set("X-Prometheus-Remote-Write-Histograms-Written", strconv.FormatInt(result.GetHistograms(), 10))
	w.Header().Set("X-Prometheus-Remote-Write-Exemplars-Written", "0")
	return respond(w, result, err)
}

func remoteDecoder(r *http.Request) (decoder, error) {
	if encoding := r.Header.Get("Content-Encoding"); encoding != "" && !strings.EqualFold(encoding, "snappy") {
		return nil, unsupported("Content-Encoding %.64q: use snappy", encoding)
	}

	given := r.Header.Get("Content-Type")
	kind, parameters, _ := mime.ParseMediaType(given) // an invalid Content-Type is rejected below
	switch isProtobuf := given == "" || kind == "application/x-protobuf"; {
	case isProtobuf && (parameters["proto"] == "" || parameters["proto"] == version1):
		return decodeVersion1, nil
	case isProtobuf && parameters["proto"] == version2:
		return func(body []byte, b *ingest.Batch) error { return decodeVersion2(r.Context(), body, b) }, nil
	}
	return nil, unsupported("Content-Type %.100q: use application/x-protobuf, with ;proto=%s for version 2.0", given, version2)
}

// field is a decoded protobuf field. bytes is set for a length-delimited field, and value for a varint or fixed64.
type field struct {
	number protowire.Number
	kind   protowire.Type
	bytes  []byte
	value  uint64
}

// reader decodes one remote write request into a batch.
type reader struct {
	batch       *ingest.Batch
	isMalformed bool
	labels      []ingest.Label
}

// fields iterates over the fields of an encoded message. It stops once the request is found malformed or the batch has failed.
func (r *reader) fields(message []byte) iter.Seq[field] {
	return func(yield func(field) bool) {
		for len(message) > 0 && !r.isMalformed && r.batch.Err() == nil {
			f, n := consumeField(message)
			if r.isMalformed = n < 0; r.isMalformed || !yield(f) {
				return
			}
			message = message[n:]
		}
	}
}

// consumeField decodes the first field of b and returns its encoded length, which is negative if the field is malformed.
func consumeField(b []byte) (f field, length int) {
	number, kind, tag := protowire.ConsumeTag(b)
	if tag < 0 {
		return f, tag
	}

	switch f.number, f.kind, b = number, kind, b[tag:]; kind {
	case protowire.BytesType:
		f.bytes, length = protowire.ConsumeBytes(b)
	case protowire.VarintType:
		f.value, length = protowire.ConsumeVarint(b)
	case protowire.Fixed64Type:
		f.value, length = protowire.ConsumeFixed64(b)
	default:
		length = protowire.ConsumeFieldValue(number, kind, b)
	}

	if length < 0 {
		return f, length
	}
	return f, tag + length
}

func (r *reader) err() error {
	if r.isMalformed {
		return malformed("the body is not a request of this version of remote write")
	}
	return nil
}

// addLabel appends a label to the current series. It keeps at most one label beyond the limit, which is enough for the batch to
// reject the series.
func (r *reader) addLabel(l ingest.Label) {
	if len(r.labels) <= ingest.MaxLabels {
		r.labels = append(r.labels, l)
	}
}

// addSamples starts a series with r.labels and adds its samples. Both protocol versions encode samples and histograms alike, but use
// different field numbers for histograms.
func (r *reader) addSamples(series []byte, histograms protowire.Number) {
	const samples, value, timestamp = 2, 1, 2
	r.batch.StartSeries(r.labels)

	for f := range r.fields(series) {
		switch f.number {
		case samples:
			var s sample.Sample
			for f := range r.fields(f.bytes) {
				switch f.number {
				case value:
					s.F = math.Float64frombits(f.value)
					r.isMalformed = f.kind != protowire.Fixed64Type
				case timestamp:
					s.T = int64(f.value)
					r.isMalformed = f.kind != protowire.VarintType
				}
			}
			r.batch.Add(s)
		case histograms:
			r.addHistogram(f.bytes)
		}
	}
}

func (r *reader) addHistogram(message []byte) {
	const maxBytes = 32 * ingest.MaxBuckets
	var h prompb.Histogram
	if len(message) > maxBytes || h.Unmarshal(message) != nil {
		r.batch.Reject(1, string(r.name()), "a histogram is damaged, or has more than 2,048 buckets")
		return
	}

	r.batch.Add(sample.Sample{T: h.Timestamp, H: h.ToFloatHistogram()})
}

// name returns the value of the __name__ label in r.labels, or nil.
func (r *reader) name() []byte {
	for _, l := range r.labels {
		if string(l.Name) == model.MetricNameLabel {
			return l.Value
		}
	}
	return nil
}

// typeOf converts a metric type number, which is the same in both protocol versions.
func typeOf(number uint64) model.MetricType {
	types := [...]model.MetricType{
		model.MetricTypeUnknown, model.MetricTypeCounter, model.MetricTypeGauge, model.MetricTypeHistogram,
		model.MetricTypeGaugeHistogram, model.MetricTypeSummary, model.MetricTypeInfo, model.MetricTypeStateset,
	}
	if number >= uint64(len(types)) {
		number = 0
	}
	return types[number]
}

// firstFields returns the fields of a message with numbers up to 5, indexed by field number.
func (r *reader) firstFields(message []byte) (first [6]field) {
	for f := range r.fields(message) {
		if int(f.number) < len(first) {
			first[f.number] = f
		}
	}
	return first
}

func decodeVersion1(body []byte, b *ingest.Batch) error {
	const timeseries, metadata, v2Timeseries = 1, 3, 5
	r := &reader{batch: b}
	for f := range r.fields(body) {
		switch f.number {
		case timeseries:
			r.addSeries1(f.bytes)
		case metadata:
			const kind, family, help, unit = 1, 2, 4, 5
			m := r.firstFields(f.bytes)
			b.SetMetadata(m[family].bytes, typeOf(m[kind].value), m[help].bytes, m[unit].bytes)
		case v2Timeseries: // reject a 2.0 body rather than silently ignore its samples
			r.isMalformed = true
		}
	}

	return r.err()
}

func (r *reader) addSeries1(series []byte) {
	const labels, histograms, name, value = 1, 4, 1, 2
	r.labels = r.labels[:0]
	for f := range r.fields(series) {
		if f.number != labels {
			continue
		}

		var l ingest.Label
		for f := range r.fields(f.bytes) {
			switch f.number {
			case name:
				l.Name = f.bytes
			case value:
				l.Value = f.bytes
			}
		}
		r.addLabel(l)
	}

	r.addSamples(series, histograms)
}

func decodeVersion2(ctx context.Context, body []byte, b *ingest.Batch) error {
	const v1Timeseries, symbol, timeseries, symbolCost = 1, 4, 5, 24
	r := &reader{batch: b}
	count := 0
	for f := range r.fields(body) {
		if f.number == symbol {
			count++
		}
		r.isMalformed = f.number == v1Timeseries // reject a 1.0 body rather than silently ignore its samples
	}

	if err := reserve(ctx, symbolCost*count); err != nil {
		return err
	}

	symbols := make([][]byte, 0, count)
	for f := range r.fields(body) {
		if f.number == symbol {
			symbols = append(symbols, f.bytes)
		}
	}

	for f := range r.fields(body) {
		if f.number == timeseries {
			r.addSeries2(f.bytes, symbols)
		}
	}
	return r.err()
}

func (r *reader) addSeries2(series []byte, symbols [][]byte) {
	const labelRefs, histograms, metadata, kind, help, unit = 1, 3, 5, 1, 3, 4
	symbol := func(ref uint64) []byte {
		if ref >= uint64(len(symbols)) {
			return nil
		}
		return symbols[ref]
	}

	refs := make([]uint64, 0, 32)
	var m [6]field
	for f := range r.fields(series) {
		switch f.number {
		case labelRefs:
			refs = r.appendRefs(refs, f)
		case metadata:
			m = r.firstFields(f.bytes)
		}
	}

	r.labels = r.labels[:0]
	for ; len(refs) >= 2 && max(refs[0], refs[1]) < uint64(len(symbols)); refs = refs[2:] {
		r.addLabel(ingest.Label{Name: symbols[refs[0]], Value: symbols[refs[1]]})
	}

	if len(refs) > 0 { // invalid refs: add an unnamed label so that the batch rejects the series
		r.addLabel(ingest.Label{})
	}

	r.batch.SetMetadata(familyOf(r.name(), typeOf(m[kind].value)), typeOf(m[kind].value), symbol(m[help].value), symbol(m[unit].value))
	r.addSamples(series, histograms)
}

// appendRefs appends the symbol references in a repeated field, which may be packed. It stops once they exceed the label limit.
func (r *reader) appendRefs(refs []uint64, f field) []uint64 {
	const maxRefs = 2 * (ingest.MaxLabels + 1)
	if f.bytes == nil && len(refs) < maxRefs {
		return append(refs, f.value)
	}

	for packed := f.bytes; len(packed) > 0 && len(refs) < maxRefs; {
		ref, n := protowire.ConsumeVarint(packed)
		if r.isMalformed = n < 0; r.isMalformed {
			break
		}
		refs = append(refs, ref)
		packed = packed[n:]
	}
	return refs
}

// familyOf returns the metric family of a series name. For histograms and summaries, it strips the _bucket, _sum or _count suffix.
func familyOf(name []byte, kind model.MetricType) []byte {
	if kind != model.MetricTypeHistogram && kind != model.MetricTypeSummary {
		return name
	}

	for _, suffix := range []string{"_bucket", "_sum", "_count"} {
		if family, found := bytes.CutSuffix(name, []byte(suffix)); found {
			return family
		}
	}
	return name
}
