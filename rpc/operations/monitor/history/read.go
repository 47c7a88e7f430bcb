package history

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"
)

// Window is the time range of a query, divided into Points steps of equal length.
type Window struct {
	// Age is how long ago the last step ended. It is a duration rather than a timestamp, because the clocks of nodes may differ.
	Age, Step time.Duration
	Points    int
}

// NewWindow returns the newest complete window of about the given span, with at most the given number of points.
func NewWindow(now time.Time, span time.Duration, points int) Window {
	unit := ringFor(span).step
	slots := max(int(span/unit), 1)
	slotsPerPoint := (slots + points - 1) / points
	end := now.Add(-time.Second).Truncate(unit) // nodes need a moment to take a sample
	return Window{Age: now.Sub(end), Step: time.Duration(slotsPerPoint) * unit, Points: slots / slotsPerPoint}
}

func ringFor(span time.Duration) ring {
	if span <= ShortSpan {
		return rings()[0]
	}
	return rings()[1]
}

// Query selects the series of a metric and groups them.
type Query struct {
	Window
	Metric string
	// By is the label to group by. Each of its values becomes one Line.
	By string
	// Quantile is the quantile to compute from a histogram. If it is 0, the buckets are summed instead.
	Quantile float64
	// Max combines series by their maximum instead of their sum.
	Max bool
}

// Line is one series of a query result, with a value for each step of the window. NaN means that there was no sample.
type Line struct {
	Name   string
	Bucket Bucket
	Values []float64
	Latest float64
}

// maxLines is the maximum number of lines that one node returns for a query.
const maxLines = 500

// Read runs q on this node's history. The caller combines the lines of all nodes with Merge. match selects series by their labels.
func (h *History) Read(now time.Time, q *Query, match func(label func(name string) string) bool) (lines []Line, incomplete bool) {
	h.mu.RLock()
	defer h.mu.RUnlock()

	span := q.Step * time.Duration(q.Points)
	r := ringFor(span)
	slotsPerPoint := int64(q.Step / r.step)
	last := r.tick(now.Add(-q.Age).Round(r.step))
	newest := r.tick(h.last.Round(Interval))

	sampling := now.Sub(h.last) <= maxSampleGap && h.slots[r.slot(newest)].tick == newest
	values := make([]float64, q.Points)
	fill := func(x *series) {
		for p := range values {
			var sum, samples float64
			end := last - int64(q.Points-1-p)*slotsPerPoint
			for tick := end - slotsPerPoint + 1; tick <= end; tick++ {
				if i := r.slot(tick); h.slots[i].tick == tick {
					sum += float64(x.sums[i])
					samples += float64(h.slots[i].samples)
				} else if sampling && tick > newest { // the sample is late; repeat the last value, or the sum over all nodes would dip
					sum += x.latest
					samples++
				}
			}
			values[p] = sum / samples // NaN without samples
		}
	}

	m := h.metrics[q.Metric]
	if m == nil {
		return nil, false
	}

	groups := make(groups)
	for _, x := range m.series {
		if (now.Sub(x.updatedAt) <= span+q.Age || (sampling && x.updatedAt.Equal(h.last))) && match(func(name string) string { return valueOf(x.labels, name) }) {
			fill(x)
			groups.add(q, Line{valueOf(x.labels, q.By), x.bucket, values, x.latest})
		}
	}

	for _, name := range largestFirst(groups) {
		if len(lines)+len(groups[name]) > maxLines {
			return lines, true
		}
		lines = append(lines, groups[name]...)
	}
	return lines, now.Sub(m.droppedAt) < span
}

// Merge combines the lines of several nodes into one line per name, sorted by descending magnitude.
func Merge(q *Query, lines []Line) (merged []Line) {
	groups := make(groups)
	for _, l := range lines {
		if len(l.Values) == q.Points {
			groups.add(q, l)
		}
	}

	if q.Quantile > 0 {
		for name, buckets := range groups {
			slices.SortFunc(buckets, func(a, b Line) int { return cmp.Compare(a.Bucket.From, b.Bucket.From) })
			l := Line{Name: name, Values: make([]float64, q.Points)}
			for p := range l.Values {
				l.Values[p] = quantile(q.Quantile, buckets, p)
			}
			groups[name] = []Line{l}
		}
	}

	for _, name := range largestFirst(groups) {
		merged = append(merged, groups[name]...)
	}
	return merged
}

// groups maps a line name to its lines, one per histogram bucket.
type groups map[string][]Line

func (g groups) add(q *Query, l Line) {
	if q.Quantile == 0 {
		l.Bucket = Bucket{}
	}

	i := slices.IndexFunc(g[l.Name], func(other Line) bool { return other.Bucket == l.Bucket })
	if i < 0 {
		l.Values = slices.Clone(l.Values)
		g[l.Name] = append(g[l.Name], l)
		return
	}

	into := &g[l.Name][i]
	into.Latest = q.combine(into.Latest, l.Latest)

	for p, v := range l.Values {
		into.Values[p] = q.combine(into.Values[p], v)
	}
}

func (q *Query) combine(a, b float64) float64 {
	switch {
	case math.IsNaN(a):
		return b
	case math.IsNaN(b):
		return a
	case q.Max:
		return max(a, b)
	}
	return a + b
}

// largestFirst returns the line names, sorted by the sum of their absolute values in descending order.
func largestFirst(g groups) []string {
	sums := make(map[string]float64, len(g))
	for name, lines := range g {
		sum := 0.0
		for _, l := range lines {
			for _, v := range l.Values {
				if !math.IsNaN(v) {
					sum += math.Abs(v)
				}
			}
		}
		sums[name] = sum
	}
	return slices.SortedFunc(maps.Keys(g), func(a, b string) int { return cmp.Or(cmp.Compare(sums[b], sums[a]), cmp.Compare(a, b)) })
}

// quantile interpolates within a bucket, as Prometheus does. It returns NaN if point p has no observations.
func quantile(q float64, buckets []Line, p int) float64 {
	var total, below float64
	for _, b := range buckets {
		if b.Values[p] > 0 {
			total += b.Values[p]
		}
	}

	for _, b := range buckets {
		if n := b.Values[p]; n > 0 {
			if below+n >= q*total {
				return b.Bucket.From + (b.Bucket.To-b.Bucket.From)*(q*total-below)/n
			}
			below += n
		}
	}
	return math.NaN()
}
