// Package history keeps the recent values of a node's metrics in a bounded amount of memory.
//
// Each series has two ring buffers: one with a slot per sample, and one downsampled to a slot per minute. Gauges are stored as
// values, and counters and histogram buckets as per-second rates. Series that differ only in the shard label are summed.
package history

import (
	"math"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"
)

// Samples are kept for ShortSpan, and the mean of each minute for LongSpan.
const (
	Interval  = 5 * time.Second
	ShortSpan = 15 * time.Minute
	LongSpan  = 24 * time.Hour
)

// maxSampleGap is the longest interval that one sample may cover. A busy node samples late and skips some samples.
const maxSampleGap = 30 * time.Second

// The lengths of the ring buffers. Each has spare slots, because a query's window ends before the slot that is being filled, and so
// starts slightly more than a full span ago.
const (
	shortSlots = int64(ShortSpan/Interval) + 4
	longSlots  = int64(LongSpan/time.Minute) + 4
)

// Cardinality limits. Each histogram bucket counts as one series. Every metric may have reservedSeries series even after maxSeries is
// reached, so that user-chosen label values cannot displace the node's own metrics.
const (
	maxSeries       = 4096
	maxMetricSeries = 1024
	reservedSeries  = 64
)

// ring describes a ring buffer that occupies the indexes [first, first+slots) of each series' array. Time is divided into ticks of
// length step: tick n ends n steps after the Unix epoch.
type ring struct {
	step         time.Duration
	first, slots int64
}

func rings() [2]ring { return [2]ring{{Interval, 0, shortSlots}, {time.Minute, shortSlots, longSlots}} }

func (r ring) tick(at time.Time) int64 { return (at.UnixNano() + int64(r.step) - 1) / int64(r.step) }
func (r ring) slot(tick int64) int64   { return r.first + (tick%r.slots+r.slots)%r.slots }

// History is the history of one node. The zero value is ready to use.
type History struct {
	mu      sync.RWMutex
	metrics map[string]*metric
	size    int                // number of series
	totals  map[string]float64 // counter values at the previous sample
	last    time.Time          // time of the previous sample
	slots   [shortSlots + longSlots]struct{ tick, samples int64 }
}

type metric struct {
	series    map[string]*series
	droppedAt time.Time // when a value was last dropped because of a limit
}

type series struct {
	labels    []*dto.LabelPair
	bucket    Bucket
	latest    float64
	updatedAt time.Time                       // when the series last received a value
	sums      [shortSlots + longSlots]float32 // sum of the samples in each slot; History.slots has their count
}

// Bucket is the range of a histogram's bucket. For the +Inf bucket, From and To both equal the largest finite bound. Bucket is zero for
// counters and gauges.
type Bucket struct{ From, To float64 }

// isRecorded reports whether a metric is recorded in the history. Raft log indexes are excluded because their sum over shards is
// meaningless.
func isRecorded(name string) bool {
	switch name {
	case "process_cpu_seconds_total", "process_resident_memory_bytes", "go_goroutines":
		return true
	}
	return strings.HasPrefix(name, "holdfast_") && !strings.HasSuffix(name, "_index") && name != "holdfast_shard_term"
}

// Add records a sample. The first sample only sets the baseline for rates.
func (h *History) Add(at time.Time, families []*dto.MetricFamily) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.metrics == nil {
		h.metrics = make(map[string]*metric)
	}

	s := sample{History: h, at: at, previous: h.totals}
	if h.totals != nil {
		s.seconds = at.Sub(h.last).Seconds()
	}

	// A late sample also fills the intervals that were skipped, unless the gap is too long.
	first := h.last.Round(Interval).Add(Interval)
	last := at.Round(Interval)
	if at.Sub(h.last) > maxSampleGap || first.After(last) {
		first = last
	}

	h.totals = make(map[string]float64, len(h.totals))
	h.last = at

	// Evict series that have been idle for LongSpan, or for ShortSpan if their metric has just hit a cardinality limit.
	for _, m := range h.metrics {
		for key, x := range m.series {
			x.latest = 0
			idle := at.Sub(x.updatedAt)
			if idle > LongSpan || (idle > ShortSpan && at.Sub(m.droppedAt) < time.Minute) {
				delete(m.series, key)
				h.size--
			}
		}
	}

	for _, f := range families {
		if isRecorded(f.GetName()) {
			for _, m := range f.Metric {
				s.add(f.GetName(), m)
			}
		}
	}

	for t := first; s.seconds > 0 && !t.After(last); t = t.Add(Interval) {
		for _, r := range rings() {
			h.store(r, r.tick(t))
		}
	}
}

// store adds the latest value of every series to the slot for tick in ring r.
func (h *History) store(r ring, tick int64) {
	i := r.slot(tick)
	stale := h.slots[i].tick != tick
	if stale {
		h.slots[i].tick = tick
		h.slots[i].samples = 0
	}

	h.slots[i].samples++
	for _, m := range h.metrics {
		for _, x := range m.series {
			if stale {
				x.sums[i] = 0
			}
			x.sums[i] += float32(x.latest)
		}
	}
}

// sample is the state of one call of Add.
type sample struct {
	*History
	at       time.Time
	seconds  float64 // since the previous sample
	previous map[string]float64
}

func (s *sample) add(name string, m *dto.Metric) {
	switch {
	case m.Gauge != nil:
		if v := m.Gauge.GetValue(); v != 0 || len(m.Label) == 0 {
			s.put(name, m.Label, Bucket{}, v)
		}
	case m.Counter != nil:
		s.count(name, m.Label, Bucket{}, m.Counter.GetValue())
	case m.Histogram != nil:
		from := 0.0
		below := uint64(0)
		for _, b := range m.Histogram.Bucket {
			if !math.IsInf(b.GetUpperBound(), 1) {
				s.count(name, m.Label, Bucket{from, b.GetUpperBound()}, float64(b.GetCumulativeCount()-below))
				from, below = b.GetUpperBound(), b.GetCumulativeCount()
			}
		}
		s.count(name, m.Label, Bucket{from, from}, float64(m.Histogram.GetSampleCount()-below))
	}
}

// count records the rate of a counter.
func (s *sample) count(name string, labels []*dto.LabelPair, b Bucket, total float64) {
	// Shard and queue counters are persistent, so they appear with their full value when a node becomes the leader. Their first
	// value is only a baseline, not an increase.
	persistent := valueOf(labels, "shard") != "" || valueOf(labels, "queue") != ""
	if total == 0 && !persistent {
		return
	}

	key := name + keyOf(labels, b)
	s.totals[key] = total
	if before, known := s.previous[key]; s.seconds > 0 && total > before && (known || !persistent) {
		s.put(name, labels, b, (total-before)/s.seconds)
	}
}

// put adds value to a series, and creates the series if the cardinality limits allow it.
func (s *sample) put(name string, labels []*dto.LabelPair, b Bucket, value float64) {
	m := s.metrics[name]
	if m == nil {
		m = &metric{series: make(map[string]*series)}
		s.metrics[name] = m
	}

	labels = slices.DeleteFunc(slices.Clone(labels), func(l *dto.LabelPair) bool { return l.GetName() == "shard" })
	key := keyOf(labels, b)
	if n := len(m.series); m.series[key] == nil && (n >= maxMetricSeries || (n >= reservedSeries && s.size >= maxSeries)) {
		if m.droppedAt = s.at; name != "holdfast_queue_tasks" {
			return
		}

		// The set of largest queues changes constantly, so their names use up the series limit. Add the value to the queue "other", so
		// that the sum over all queues is still correct.
		labels = []*dto.LabelPair{{Name: new("queue"), Value: new("other")}, {Name: new("state"), Value: new(valueOf(labels, "state"))}}
		key = keyOf(labels, b)
	}

	x := m.series[key]
	if x == nil {
		x = &series{labels: labels, bucket: b}
		m.series[key] = x
		s.size++
	}

	x.latest += value
	x.updatedAt = s.at
}

func keyOf(labels []*dto.LabelPair, b Bucket) string {
	const separator = 0xff // never occurs in valid UTF-8
	key := make([]byte, 0, 128)
	for _, l := range labels {
		key = append(append(key, separator), l.GetValue()...)
	}
	return string(strconv.AppendUint(append(key, separator), math.Float64bits(b.From), 32))
}

func valueOf(labels []*dto.LabelPair, name string) string {
	for _, l := range labels {
		if l.GetName() == name {
			return l.GetValue()
		}
	}
	return ""
}
