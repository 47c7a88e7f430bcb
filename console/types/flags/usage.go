package flags

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

const usageDays, chartedVariants = 30, 6

type usagePage struct {
	header
	Item         *item
	Usage        *pb.Usage
	Results      *pb.ExperimentResults
	NoExperiment bool
}

func showUsage(r *page.Request, p itemRef) (any, error) {
	d := &usagePage{}
	d.load(r, p, nil)

	p.loadIfFound(r, &d.Item) // the flag may have been deleted while its experiment still exists

	r.Go("the usage", func(ctx context.Context) (err error) {
		d.Usage, err = pb.NewFlagUsageClient(r.Conn).GetUsage(ctx, &pb.UsageRequest{Project: p.Project, Env: p.Env, Key: p.Key, Days: usageDays})
		slices.SortStableFunc(d.Usage.GetVariants(), func(a, b *pb.VariantUsage) int { return cmp.Compare(b.Count, a.Count) })
		return err
	})

	r.Go("the experiment", func(ctx context.Context) (err error) {
		d.Results, err = pb.NewExperimentsClient(r.Conn).GetResults(ctx, &pb.ResultsRequest{Project: p.Project, Env: p.Env, Key: p.Key})
		d.NoExperiment = err != nil && ignoreNotFound(err) == nil
		return ignoreNotFound(err)
	})
	return d, r.Wait()
}

// Chart returns the daily evaluation counts of the most frequently served variants.
func (d *usagePage) Chart(now time.Time) chart.Lines {
	lines := chart.Lines{Title: "Evaluations per day"}
	for _, v := range d.Usage.Variants[:min(len(d.Usage.Variants), chartedVariants)] {
		counts := map[string]float64{}
		for _, day := range v.Days {
			counts[day.Date] = day.Count
		}

		series := chart.Series{Name: cmp.Or(v.Variant, clientDefault)}
		for i := range usageDays {
			day := now.UTC().Truncate(24*time.Hour).AddDate(0, 0, i+1-usageDays)
			series.Points = append(series.Points, chart.Point{At: day, Value: counts[day.Format(time.DateOnly)]})
		}
		lines.Series = append(lines.Series, series)
	}

	return lines
}

// Points formats a difference of rates in percentage points.
func (*usagePage) Points(difference float64) string { return fmt.Sprintf("%+.2f", 100*difference) }

func listExperiments(r *page.Request, p itemRef) (any, error) {
	return loadListing(r, p, func(ctx context.Context) (*pb.ListExperimentsResponse, error) {
		req := &pb.ListExperimentsRequest{Project: p.Project, Env: p.Env, PageSize: pageSize, PageToken: r.Get("cursor")}
		return pb.NewExperimentsClient(r.Conn).ListExperiments(ctx, req)
	})
}

// startExperiment starts or resumes an experiment. It reads the conversion metrics from the comma-separated field "metrics" or,
// when it resumes an experiment, from the repeated field "metric".
func startExperiment(r *page.Request, p itemRef) (page.Done, error) {
	req := &pb.StartExperimentRequest{Project: p.Project, Env: p.Env, Key: p.Key, Control: r.Text("control")}
	req.Metrics = append(commaSeparated(r.Get("metrics")), r.Values["metric"]...)
	options := []string{"control", req.Control}
	for _, metric := range req.Metrics {
		options = append(options, "metric", metric)
	}

	_, err := pb.NewExperimentsClient(r.Conn).StartExperiment(r.Context(), req)
	return page.Done{Message: "The experiment is running.", Command: p.Command("experiment start", options...)}, err
}

func stopExperiment(r *page.Request, p itemRef) (page.Done, error) {
	_, err := pb.NewExperimentsClient(r.Conn).StopExperiment(r.Context(), &pb.ExperimentRequest{Project: p.Project, Env: p.Env, Key: p.Key})
	return page.Done{Message: "Stopped the experiment. Its results are kept.", Command: p.Command("experiment stop")}, err
}
