// Package chart draws the charts of the console. Shapes are SVG and labels are HTML, so that text keeps its size at any
// width. Each chart also has its values as text.
package chart

import (
	_ "embed"
	"fmt"
	"html/template"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/console/ui/page"
)

//go:embed chart.html
var source string

var templates = template.Must(template.New("").Parse(source))

const (
	width, height = 600, 200 // of the view box in chart.html
	styles        = 6        // the number of line styles: the classes s0 to s5 of the stylesheet
	tableRows     = 12
)

// Lines is a chart of values over time. Its y-axis always includes 0.
type Lines struct {
	Title string
	// Format defaults to page.Short.
	Format func(float64) string
	Series []Series
}

// Series is a line. Its points are ordered by time.
type Series struct {
	Name   string
	Points []Point
}

// Point is a value at a time. NaN leaves a gap.
type Point struct {
	At    time.Time
	Value float64
}

func finite(v float64) bool { return !math.IsNaN(v) && !math.IsInf(v, 0) }

func label(format func(float64) string, v float64) string {
	if format == nil || !finite(v) {
		return page.Short(v)
	}
	return format(v)
}

// plot holds the extent of a line chart's axes.
type plot struct {
	times     []time.Time // ordered
	low, high float64
}

// plot returns the extent of the chart's axes, or false if the chart has no finite values.
func (c Lines) plot() (p plot, ok bool) {
	for _, s := range c.Series {
		for _, point := range s.Points {
			if p.times = append(p.times, point.At); finite(point.Value) {
				p.low = min(p.low, point.Value)
				p.high = max(p.high, point.Value)
				ok = true
			}
		}
	}

	slices.SortFunc(p.times, time.Time.Compare)
	p.times = slices.CompactFunc(p.times, time.Time.Equal)
	if p.high = roundUp(max(p.high, -p.low)); p.low < 0 {
		p.low = -p.high
	}
	return p, ok
}

// roundUp returns a round upper bound for an axis, chosen so that the axis midpoint is also a round number.
func roundUp(v float64) float64 {
	if v == 0 {
		return 1
	}
	step := 2 * math.Pow(10, math.Ceil(math.Log10(v))-1)
	return math.Ceil(v/step) * step
}

func (p plot) span() time.Duration { return p.times[len(p.times)-1].Sub(p.times[0]) }

// formatTime formats t with a precision that suits the chart's time span.
func (p plot) formatTime(t time.Time) string {
	switch {
	case p.span() > 14*24*time.Hour:
		return t.UTC().Format("Jan 2")
	case p.span() > 12*time.Hour:
		return t.UTC().Format("Jan 2 15:04")
	}
	return t.UTC().Format(time.TimeOnly)
}

// path returns the SVG path data for a series.
func (p plot) path(points []Point) string {
	var d strings.Builder
	gap := true
	for _, point := range points {
		if !finite(point.Value) {
			gap = true
			continue
		}

		x := int(math.Round(width * float64(point.At.Sub(p.times[0])) / float64(max(p.span(), 1))))
		y := int(math.Round(height * (p.high - point.Value) / (p.high - p.low)))
		if gap { // start a subpath; its zero-length first segment makes an isolated point visible
			fmt.Fprintf(&d, "M%d %d", x, y)
		}

		fmt.Fprintf(&d, " %d %d", x, y)
		gap = false
	}

	return d.String()
}

// at returns the value at exactly t, or NaN.
func (s Series) at(t time.Time) float64 {
	if i, ok := slices.BinarySearchFunc(s.Points, t, func(p Point, t time.Time) int { return p.At.Compare(t) }); ok {
		return s.Points[i].Value
	}
	return math.NaN()
}

// newest returns the latest finite value among the last three points, or NaN. It looks back because the last sample may not have
// arrived yet.
func (s Series) newest() float64 {
	for _, p := range slices.Backward(s.Points[max(0, len(s.Points)-3):]) {
		if finite(p.Value) {
			return p.Value
		}
	}
	return math.NaN()
}

// table returns the chart's text alternative: up to tableRows evenly spaced rows, newest first.
func (c Lines) table(p plot) (rows [][]string) {
	for i := len(p.times) - 1; i >= 0; i -= (len(p.times) + tableRows - 1) / tableRows {
		row := []string{p.formatTime(p.times[i])}
		for _, s := range c.Series {
			row = append(row, label(c.Format, s.at(p.times[i])))
		}
		rows = append(rows, row)
	}
	return rows
}

// HTML draws the chart.
func (c Lines) HTML() template.HTML {
	p, ok := c.plot()
	if !ok {
		return render("empty", c)
	}

	type line struct {
		Name, Newest, Path string
		Style              int
	}

	var lines []line
	for i, s := range c.Series {
		lines = append(lines, line{s.Name, label(c.Format, s.newest()), p.path(s.Points), i % styles})
	}

	first := p.times[0]
	return render("lines", map[string]any{
		"Title": c.Title, "Lines": lines, "Rows": c.table(p),
		"Y": []string{label(c.Format, p.high), label(c.Format, (p.high+p.low)/2), label(c.Format, p.low)},
		"X": []string{p.formatTime(first), p.formatTime(first.Add(p.span() / 2)), p.formatTime(first.Add(p.span())) + " UTC"},
	})
}

// Bars is a horizontal bar chart of non-negative values.
type Bars struct {
	Title string
	// Format defaults to page.Short.
	Format func(float64) string
	Bars   []Bar
}

// Bar is one row of a bar chart. If URL is set, the label links to it.
type Bar struct {
	Label, URL string
	Value      float64
}

// HTML draws the chart.
func (c Bars) HTML() template.HTML {
	if len(c.Bars) == 0 {
		return render("empty", c)
	}

	type row struct {
		Bar
		Text    string
		Percent float64
	}

	var largest float64
	for _, b := range c.Bars {
		if finite(b.Value) {
			largest = max(largest, b.Value)
		}
	}

	rows := make([]row, len(c.Bars))
	for i, b := range c.Bars {
		if rows[i] = (row{Bar: b, Text: label(c.Format, b.Value)}); finite(b.Value) && b.Value > 0 {
			rows[i].Percent = math.Ceil(100 * b.Value / largest)
		}
	}
	return render("bars", map[string]any{"Title": c.Title, "Rows": rows})
}

func render(name string, data any) template.HTML {
	var b strings.Builder
	if err := templates.ExecuteTemplate(&b, name, data); err != nil {
		panic(err) // impossible: the templates call no functions
	}
	return template.HTML(b.String()) // the output of html/template
}
