package ingest

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

const (
	// MaxLabels limits the labels of one series, and maxLabelBytes the total size of their names and values.
	MaxLabels, maxLabelBytes = 128, 16 << 10
	// MaxBuckets limits the buckets of one native histogram, which ensures that any sample fits into a stored page.
	MaxBuckets = 2048
	// MaxSamples limits both the samples and the series in one batch.
	MaxSamples = 500_000
	// MaxHelp and MaxUnit limit the help text and the unit in a metric's metadata, in bytes.
	MaxHelp, MaxUnit = 1024, 64
)

// ErrTooLarge means that a request must be split.
var ErrTooLarge = errors.New("the request has more than 500,000 samples, or too many bytes: send smaller ones")

// Label is a label of a series. A Batch copies the bytes, so the caller may reuse them.
type Label struct{ Name, Value []byte }

// Counts holds the number of float samples (Values) and of native histogram samples.
type Counts struct{ Values, Histograms int }

func (c *Counts) add(s sample.Sample) {
	if s.H == nil {
		c.Values++
	} else {
		c.Histograms++
	}
}

// Sum returns the total number of samples.
func (c Counts) Sum() int { return c.Values + c.Histograms }

// Batch collects and checks the samples of one request. It is not safe for concurrent use.
type Batch struct {
	// Now is the arrival time of the request, in Unix milliseconds.
	Now int64
	// DefaultTime is the timestamp for samples that have none, in Unix milliseconds.
	DefaultTime int64
	// Stored counts the samples that were stored. Writer.Write sets it.
	Stored Counts
	// Rejected is the number of permanently rejected samples.
	Rejected int

	reasons []string
	metrics map[string]*metric
	// count and seriesCount are the samples and series seen so far, including rejected ones.
	count, seriesCount int
	// accepted is the number of samples that passed validation and were added to Batch.metrics.
	accepted int
	labels   []byte // the encoded labels of all series

	meter     store.Meter
	unmetered int // bytes not yet charged to meter
	err       error

	// State of the series being added: its metric, the reason for rejecting it (if any), and its metric name.
	current *metric
	problem string
	name    []byte
}

// metric holds the part of a batch for one metric.
type metric struct {
	name     string
	metadata *state.Metadata
	series   []series
	samples  []sample.Sample
}

// series is a run of samples of one series. The same series can appear in a batch more than once.
type series struct {
	labels []byte
	// from and to are indexes in metric.samples.
	from, to int
}

// NewBatch returns an empty batch.
func NewBatch(now time.Time, meter store.Meter) *Batch {
	return &Batch{Now: now.UnixMilli(), metrics: make(map[string]*metric), meter: meter}
}

// Err returns why the whole batch is rejected. Decoders should stop once it is not nil.
func (b *Batch) Err() error { return b.err }

// grow charges size bytes to the memory meter.
func (b *Batch) grow(size int) {
	const step, copies = 32 << 10, 3 // copies allows for slice doubling and for the copy in the command
	if b.unmetered += size; b.unmetered >= step && b.err == nil {
		b.err = b.meter(copies * b.unmetered)
		b.unmetered = 0
	}
}

// Reject counts permanently rejected samples and records the first few reasons.
func (b *Batch) Reject(samples int, metric, reason string) {
	const maxReasons = 5
	if b.Rejected += samples; b.Rejected > MaxSamples {
		b.err = ErrTooLarge
	}
	if len(b.reasons) == maxReasons {
		return
	}
	if line := fmt.Sprintf("%.100q: %s", metric, reason); !slices.Contains(b.reasons, line) {
		b.reasons = append(b.reasons, line)
	}
}

// RejectionError returns an error that says why samples were rejected, or nil.
func (b *Batch) RejectionError() error {
	if len(b.reasons) == 0 {
		return nil
	}
	return serve.Invalidf("%d samples were rejected, and %d stored: %s", b.Rejected, b.Stored.Sum(), strings.Join(b.reasons, "; "))
}

// CheckName returns the reason why a metric name is invalid, or "".
func CheckName(name []byte) string {
	switch {
	case len(name) == 0:
		return "the name of the metric is missing"
	case len(name) > database.MaxMetricName:
		return "the name of the metric has more than 256 bytes"
	case !utf8.Valid(name) || bytes.IndexByte(name, 0) >= 0:
		return "the name of the metric is not UTF-8, or contains NUL"
	}
	return ""
}

func (b *Batch) metric(name []byte) *metric {
	m := b.metrics[string(name)]
	if m == nil {
		const metricCost = 300
		m = &metric{name: string(name)}
		b.metrics[m.name] = m
		b.grow(metricCost + len(name))
	}
	return m
}

// StartSeries starts a new series for subsequent calls to Add. It sorts the given labels in place and drops labels with an empty value.
func (b *Batch) StartSeries(all []Label) {
	if b.seriesCount++; b.seriesCount > MaxSamples {
		b.err = ErrTooLarge
	}

	begin := len(b.labels)
	b.current = nil
	b.name = b.name[:0]
	if b.problem = b.encode(all); b.problem != "" || b.err != nil {
		b.labels = b.labels[:begin]
		return
	}

	const seriesCost = 100
	m := b.metric(b.name)
	m.series = append(m.series, series{b.labels[begin:len(b.labels):len(b.labels)], len(m.samples), len(m.samples)})
	b.current = m
	b.grow(seriesCost + len(b.labels) - begin)
}

// StartSeriesFromLabels starts a new series like StartSeries, but takes Prometheus labels.
func (b *Batch) StartSeriesFromLabels(all labels.Labels) {
	list := make([]Label, 0, all.Len())
	all.Range(func(l labels.Label) { list = append(list, Label{[]byte(l.Name), []byte(l.Value)}) })
	b.StartSeries(list)
}

// encode appends the encoded labels to b.labels and sets b.name. It returns the reason why they are invalid, or "".
func (b *Batch) encode(all []Label) (problem string) {
	size := 0
	for _, l := range all {
		if size += len(l.Name) + len(l.Value); string(l.Name) == model.MetricNameLabel {
			b.name = append(b.name[:0], l.Value[:min(len(l.Value), database.MaxMetricName+1)]...)
		}
	}

	if len(all) > MaxLabels || size > maxLabelBytes {
		return "a series has more than 128 labels, or more than 16 KiB of them"
	}

	slices.SortFunc(all, func(a, b Label) int { return bytes.Compare(a.Name, b.Name) })
	for i, l := range all {
		switch {
		case len(l.Name) == 0 || !utf8.Valid(l.Name) || !utf8.Valid(l.Value):
			return "a label has no name, or is not UTF-8"
		case i > 0 && bytes.Equal(all[i-1].Name, l.Name):
			return fmt.Sprintf("a series has the label %.64q twice", l.Name)
		case len(l.Value) > 0 && string(l.Name) != model.MetricNameLabel:
			b.labels = sample.AppendLabel(b.labels, l.Name, l.Value)
		}
	}

	return CheckName(b.name)
}

// Add adds a sample to the current series, or rejects it. It may change the histogram.
func (b *Batch) Add(s sample.Sample) {
	if b.count++; b.count > MaxSamples {
		b.err = ErrTooLarge
	}

	problem := b.problem
	if s.H != nil && value.IsStaleNaN(s.H.Sum) {
		s = sample.StaleMarker(s.T)
	}

	switch {
	case b.err != nil:
		return
	case problem != "":
	case s.T < b.Now-machine.MaxSampleAge:
		problem = "a sample is more than 24 hours old; times are milliseconds since 1970"
	case s.T > b.Now+machine.MaxFutureSkew:
		problem = "a sample is more than 10 minutes ahead: compare the clocks"
	case s.H != nil:
		problem = normalize(s)
	}

	if problem != "" {
		b.Reject(1, string(b.name), problem)
		return
	}

	m := b.current
	m.samples = append(m.samples, s)
	m.series[len(m.series)-1].to++
	b.accepted++
	b.grow(s.Size())
}

// normalize validates a histogram sample and compacts it in place. It returns the reason why the histogram is invalid, or "".
func normalize(s sample.Sample) (problem string) {
	h := s.H
	if len(h.PositiveBuckets)+len(h.NegativeBuckets) > MaxBuckets || max(len(h.CustomValues), len(h.PositiveSpans)+len(h.NegativeSpans)) > MaxBuckets {
		return "a histogram has more than 2,048 buckets"
	}

	if err := h.Validate(); err != nil {
		return fmt.Sprintf("a histogram is not valid: %.200v", err)
	}
	if !sample.IsValidZeroThreshold(h.ZeroThreshold) {
		return "a histogram is not valid: its zero threshold must be a finite number that is not negative"
	}

	h.Compact(0)
	sample.ClearResetHint(h)
	return ""
}

// SetMetadata sets the metadata of a metric family. It truncates help and unit to their limits, and ignores invalid family names.
func (b *Batch) SetMetadata(family []byte, kind model.MetricType, help, unit []byte) {
	isEmpty := (kind == "" || kind == model.MetricTypeUnknown) && len(help)+len(unit) == 0
	if isEmpty || CheckName(family) != "" || b.err != nil {
		return
	}

	m := b.metric(family)
	if m.metadata == nil {
		m.metadata = &state.Metadata{}
		b.grow(MaxHelp)
	}

	if kind != "" && kind != model.MetricTypeUnknown {
		m.metadata.Type = string(kind)
	}

	setText(&m.metadata.Help, help, MaxHelp)
	setText(&m.metadata.Unit, unit, MaxUnit)
}

func setText(field *string, text []byte, maxLen int) {
	if text = text[:min(len(text), maxLen)]; len(text) > 0 && *field != string(text) {
		*field = strings.ToValidUTF8(string(text), "")
	}
}
