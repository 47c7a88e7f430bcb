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

	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Requests are decoded field by field. With a full unmarshal, two bytes of a body could expand to hundreds in memory.

// The values of the parameter proto in Content-Type.
const version1, version2 = "prometheus.WriteRequest", "io.prometheus.write.v2.Request"

// Write serves WriteRoute.
func (c *Receiver) Write(w http.ResponseWriter, r *http.Request) error {
	var b *ingest.Batch
	decode, err := remoteDecoder(r)
	if err == nil {
		b, err = c.receive(r, "snappy", decode)
	}

	var stored ingest.Counts
	if b != nil {
		stored = b.Stored
	}

	w.Header().Set("X-Prometheus-Remote-Write-Samples-Written", strconv.Itoa(stored.Values))
	w.Header().Set("X-Prometheus-Remote-Write-Histograms-Written", strconv.Itoa(stored.Histograms))
	w.Header().Set("X-Prometheus-Remote-Write-Exemplars-Written", "0")
	return respond(w, b, err)
}

func remoteDecoder(r *http.Request) (decoder, error) {
	if encoding := r.Header.Get("Content-Encoding"); encoding != "" && !strings.EqualFold(encoding, "snappy") {
		return nil, unsupported("Content-Encoding %.64q: use snappy", encoding)
	}

	given := r.Header.Get("Content-Type")
	kind, parameters, _ := mime.ParseMediaType(given) // after an error, no case matches
	switch isProtobuf := given == "" || kind == "application/x-protobuf"; {
	case isProtobuf && (parameters["proto"] == "" || parameters["proto"] == version1):
		return decodeVersion1, nil
	case isProtobuf && parameters["proto"] == version2:
		return func(body []byte, b *ingest.Batch) error { return decodeVersion2(r.Context(), body, b) }, nil
	}
	return nil, unsupported("Content-Type %.100q: use application/x-protobuf, with ;proto=%s for version 2.0", given, version2)
}

// field is a field of a message. bytes is set if it has a length, and value otherwise.
type field struct {
	number protowire.Number
	kind   protowire.Type
	bytes  []byte
	value  uint64
}

// reader reads the messages of one request into a batch.
type reader struct {
	batch     *ingest.Batch
	isDamaged bool
	labels    []ingest.Label
}

func (r *reader) fields(message []byte) iter.Seq[field] {
	return func(yield func(field) bool) {
		for len(message) > 0 && !r.isDamaged && r.batch.Err() == nil {
			f, n := consumeField(message)
			if r.isDamaged = n < 0; r.isDamaged || !yield(f) {
				return
			}
			message = message[n:]
		}
	}
}

// consumeField returns a negative length if the field is damaged.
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
	if r.isDamaged {
		return malformed("the body is not a request of this version of remote write")
	}
	return nil
}

// addLabel keeps one more label than a series may have, so that the batch rejects it.
func (r *reader) addLabel(l ingest.Label) {
	if len(r.labels) <= ingest.MaxLabels {
		r.labels = append(r.labels, l)
	}
}

// addSamples adds a series with r.labels. Both versions have the same samples and histograms, in different fields.
func (r *reader) addSamples(series []byte, histograms protowire.Number) {
	const samples, value, timestamp = 2, 1, 2
	r.batch.Series(r.labels)

	for f := range r.fields(series) {
		switch f.number {
		case samples:
			var s sample.Sample
			for f := range r.fields(f.bytes) {
				switch f.number {
				case value:
					s.F = math.Float64frombits(f.value)
					r.isDamaged = f.kind != protowire.Fixed64Type
				case timestamp:
					s.T = int64(f.value)
					r.isDamaged = f.kind != protowire.VarintType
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

// name returns the name in r.labels.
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

// firstFields returns the fields of a message that have the numbers up to 5, by number.
func (r *reader) firstFields(message []byte) (first [6]field) {
	for f := range r.fields(message) {
		if int(f.number) < len(first) {
			first[f.number] = f
		}
	}
	return first
}

func decodeVersion1(body []byte, b *ingest.Batch) error {
	const timeseries, metadata, ofVersion2 = 1, 3, 5
	r := &reader{batch: b}
	for f := range r.fields(body) {
		switch f.number {
		case timeseries:
			r.addSeries1(f.bytes)
		case metadata:
			const kind, family, help, unit = 1, 2, 4, 5
			m := r.firstFields(f.bytes)
			b.Describe(m[family].bytes, typeOf(m[kind].value), m[help].bytes, m[unit].bytes)
		case ofVersion2: // or all its samples would be ignored
			r.isDamaged = true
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
	const ofVersion1, symbol, timeseries, symbolCost = 1, 4, 5, 24
	r := &reader{batch: b}
	count := 0
	for f := range r.fields(body) {
		if f.number == symbol {
			count++
		}
		r.isDamaged = f.number == ofVersion1 // or all its samples would be ignored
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

	if len(refs) > 0 { // the batch rejects a label without a name
		r.addLabel(ingest.Label{})
	}

	r.batch.Describe(familyOf(r.name(), typeOf(m[kind].value)), typeOf(m[kind].value), symbol(m[help].value), symbol(m[unit].value))
	r.addSamples(series, histograms)
}

// appendRefs appends the numbers of a field, which may be packed. It stops when there are too many for a series.
func (r *reader) appendRefs(refs []uint64, f field) []uint64 {
	const enough = 2 * (ingest.MaxLabels + 1)
	if f.bytes == nil && len(refs) < enough {
		return append(refs, f.value)
	}

	for packed := f.bytes; len(packed) > 0 && len(refs) < enough; {
		ref, n := protowire.ConsumeVarint(packed)
		if r.isDamaged = n < 0; r.isDamaged {
			break
		}
		refs = append(refs, ref)
		packed = packed[n:]
	}
	return refs
}

// familyOf returns the name under which Prometheus shows the metadata of a series.
func familyOf(name []byte, kind model.MetricType) []byte {
	if kind != model.MetricTypeHistogram && kind != model.MetricTypeSummary {
		return name
	}

	for _, ending := range []string{"_bucket", "_sum", "_count"} {
		if family, found := bytes.CutSuffix(name, []byte(ending)); found {
			return family
		}
	}
	return name
}
