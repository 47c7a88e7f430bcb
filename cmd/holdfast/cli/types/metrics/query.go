package metrics

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/guptarohit/asciigraph"
	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/metrics"
)

// timeFlag is a flag for a time: RFC 3339, a date, or a duration before now.
type timeFlag struct{ *time.Time }

// Set implements pflag.Value.
func (m timeFlag) Set(text string) (err error) {
	*m.Time, err = cli.ParseTime(text, true)
	return err
}

func (timeFlag) String() string { return "" }

// Type implements pflag.Value.
func (timeFlag) Type() string { return "time" }

// maxLegendRows limits the number of series listed below a chart.
const maxLegendRows = 100

// queryRange holds the flags of the query command. If start is zero, the query is an instant query at end.
type queryRange struct {
	start, end       time.Time
	step, resolution time.Duration
}

func (c *commands) newQuery() *cobra.Command {
	var timeRange queryRange
	cmd := &cobra.Command{
		Use: "query EXPR", Short: "Evaluate an expression in PromQL; with --start, draw it", Args: cobra.ExactArgs(1),
		Example: "  holdfast metric query 'up == 0'\n  holdfast metric query 'sum(rate(http_requests_total[5m]))' --start 6h",
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
			if timeRange.end.IsZero() && !timeRange.start.IsZero() {
				timeRange.end = time.Now()
			}

			req := &pb.MetricQuery{
				Database: c.database, Query: args[0], Start: conn.Timestamp(timeRange.start), End: conn.Timestamp(timeRange.end),
				StepSeconds: timeRange.step.Seconds(), MaxSourceResolutionSeconds: timeRange.resolution.Seconds(),
			}
			if c.Format == "table" && !timeRange.start.IsZero() {
				req.PageSize = maxLegendRows
			}

			// Use the generated client, because -o json prints its response.
			api := pb.NewMetricsClient(cli.Retrying(cl))
			result, err := api.Query(ctx, req, conn.MayTake(protocol.MaxQueryTime))
			if err != nil {
				return err
			}

			c.printNewNotes(result, make(map[string]bool))
			switch {
			case c.Format != "table":
				return c.Print(result, nil)
			case timeRange.start.IsZero():
				return c.PrintTable(samplesTable(result.Series))
			}

			if result.NextPageToken != "" {
				c.Warnf("only the first %d of %d series are shown: aggregate them, or add matchers", len(result.Series), result.SeriesCount)
			}
			return c.draw(result.Series, timeRange)
		}),
	}

	cmd.Flags().Var(timeFlag{&timeRange.start}, "start", "beginning of a range: a time, a date, or a duration before now, such as 6h")
	cmd.Flags().Var(timeFlag{&timeRange.end}, "end", "end of the range, or the only time (default now)")
	cmd.Flags().Var((*cli.Duration)(&timeRange.step), "step", "distance between the points of a range (default: about 250 points)")
	cmd.Flags().Var((*cli.Duration)(&timeRange.resolution), "resolution", "read the coarsest rollups up to this, such as 1h")
	return cmd
}

// printNewNotes prints the notes of a query result as warnings. printed tracks the notes that were already shown, so that each appears
// only once.
func (c *commands) printNewNotes(result *pb.MetricAnswer, printed map[string]bool) {
	for _, note := range protocol.Notes(result) {
		if !printed[note] {
			printed[note] = true
			c.Warnf("%s", note)
		}
	}
}

// numberText formats a value, rounding away floating-point noise but keeping every digit of an integer.
func numberText(value float64) string {
	if value == math.Trunc(value) && math.Abs(value) < 1e19 {
		return strconv.FormatFloat(value, 'f', 0, 64)
	}
	return strconv.FormatFloat(value, 'g', 15, 64)
}

func samplesTable(series []*pb.MetricSeries) *cli.Table {
	t := &cli.Table{Header: []string{"series", "time", "value"}}
	for _, s := range series {
		for i, value := range s.Values {
			t.Add(protocol.Name(s.Labels), time.UnixMilli(s.Times[i]).UTC().Format(time.RFC3339), numberText(value))
		}
	}
	return t
}

// The size of a chart, in characters. Together with its axis labels, a chart fits into 80 columns.
const chartWidth, chartHeight = 64, 12

// seriesSymbols holds one plot character per series. Further series are listed in the legend but not drawn.
var seriesSymbols = []string{"─", "*", "o", "+", "x", "#"}

// draw prints an ASCII chart of the series, followed by a legend with each one's minimum, maximum and last value.
func (c *commands) draw(series []*pb.MetricSeries, timeRange queryRange) error {
	t := &cli.Table{Header: []string{"", "series", "min", "max", "last"}}
	var drawn [][]float64
	for _, s := range series {
		finite := slices.DeleteFunc(slices.Clone(s.Values), func(v float64) bool { return math.IsNaN(v) || math.IsInf(v, 0) })
		row := []string{"", protocol.Name(s.Labels), "", "", ""}
		if len(s.Values) > 0 {
			row[4] = numberText(s.Values[len(s.Values)-1])
		}
		if len(finite) > 0 {
			row[2], row[3] = numberText(slices.Min(finite)), numberText(slices.Max(finite))
		}
		if len(finite) > 0 && len(drawn) < len(seriesSymbols) {
			row[0], drawn = seriesSymbols[len(drawn)], append(drawn, resampleToColumns(s, timeRange))
		}
		t.Add(row...)
	}

	if len(drawn) > 0 {
		fmt.Fprintf(c.Stdout, "%s\n\n", chart(drawn, timeRange))
	}
	return c.PrintTable(t)
}

// resampleToColumns returns one value per chart column: the maximum in that column, so that spikes stay visible, or NaN if it has
// no sample.
func resampleToColumns(s *pb.MetricSeries, timeRange queryRange) []float64 {
	all := slices.Repeat([]float64{math.NaN()}, chartWidth)
	start := timeRange.start.UnixMilli()
	span := max(timeRange.end.Sub(timeRange.start).Milliseconds(), 1)

	columnOf := func(t int64) int64 { return min(max(t-start, 0)*chartWidth/span, chartWidth-1) }
	step := protocol.Step(timeRange.start, timeRange.end, timeRange.step).Milliseconds()
	for i, value := range s.Values {
		for column := columnOf(s.Times[i]); column <= columnOf(s.Times[i]+step-1) && !math.IsInf(value, 0); column++ {
			if math.IsNaN(all[column]) || value > all[column] {
				all[column] = value
			}
		}
	}
	return all
}

// chart renders resampled series as an ASCII chart. It overwrites their values.
func chart(series [][]float64, timeRange queryRange) string {
	finite := slices.DeleteFunc(slices.Concat(series...), math.IsNaN)

	// asciigraph converts values to integer rows, so normalize them to [0, 1]. Halving first keeps max-min from overflowing.
	low := slices.Min(finite) / 2
	span := slices.Max(finite)/2 - low
	var sets []asciigraph.CharSet
	for i, values := range series {
		for j := range values {
			if values[j] = values[j]/2 - low; span > 0 {
				values[j] /= span
			}
		}
		sets = append(sets, asciigraph.CreateCharSet(seriesSymbols[i]))
	}

	sets[0] = asciigraph.DefaultCharSet
	layout := "15:04"
	if timeRange.end.Sub(timeRange.start) > 24*time.Hour {
		layout = "Jan 2 15:04"
	}

	return asciigraph.PlotMany(series,
		asciigraph.Height(chartHeight), asciigraph.SeriesChars(sets...),
		asciigraph.YAxisValueFormatter(func(part float64) string { return strconv.FormatFloat(2*(low+part*span), 'g', 5, 64) }),
		asciigraph.XAxisRange(float64(timeRange.start.Unix()), float64(timeRange.end.Unix())),
		asciigraph.XAxisValueFormatter(func(seconds float64) string { return time.Unix(int64(seconds), 0).UTC().Format(layout) }),
	)
}
