package activity

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/activity"
)

const stepHelp = `A step is the name of an event, or the path of a page, which may end with * for any rest.
Conditions can follow, each after a semicolon: 'Order Completed;properties.total>20'.`

// queryCommand adds the flags and the RunE that all query commands share. parseArgs, if not nil, fills req from the arguments
// after the project name. table formats the response.
func queryCommand(c *cli.CLI, cmd *cobra.Command, req *pb.ActivityQuestion, parseArgs func(args []string) error, table func(*pb.ActivityAnswer, []string) *cli.Table) *cobra.Command {
	p := addTimeRangeFlags(cmd)
	where := cmd.Flags().StringArray("where", nil, "FIELD=VALUE, or !=, >, < or ^= for a prefix, on a column or properties.NAME; repeatable")
	cmd.Flags().BoolVar(&req.IncludeBots, "include-bots", false, "also count the events of bots")

	cmd.RunE = inProject(c, func(ctx context.Context, api *project, args []string) (err error) {
		if req.Filters, err = protocol.ParseFilters(*where); err == nil && parseArgs != nil {
			err = parseArgs(args)
		}
		if err != nil {
			return cli.UsageErrorf("%w", err)
		}

		req.From, req.To = p.from.in(zoneOf(req)), p.to.in(zoneOf(req))
		req.Project = api.name
		resp, err := api.rpc.Query(ctx, req, conn.MayTake(pb.MaxQueryTime))
		if err != nil {
			return err
		}
		return c.PrintValue(restJSON{resp}, table(resp, args))
	})

	return cmd
}

// bar returns a text bar whose length is proportional to value/largest, with a resolution of one eighth of a character.
func bar(value, largest uint32) string {
	const width = 30
	eighths := int(math.Ceil(8 * width * float64(value) / float64(max(largest, 1))))
	return strings.Repeat("█", eighths/8) + [...]string{"", "▏", "▎", "▍", "▌", "▋", "▊", "▉"}[eighths%8]
}

func percent(part, whole uint32) string {
	return fmt.Sprintf("%.1f %%", 100*float64(part)/float64(max(whole, 1)))
}

// dropColumnUnless removes a column from t unless isNeeded is true.
func dropColumnUnless(t *cli.Table, column int, isNeeded bool) {
	if isNeeded {
		return
	}

	t.Header = append(t.Header[:column], t.Header[column+1:]...)
	for i, row := range t.Rows {
		t.Rows[i] = append(row[:column], row[column+1:]...)
	}
}

func newTrend(c *cli.CLI) *cobra.Command {
	req := &pb.ActivityQuestion{Kind: pb.Trend}
	cmd := &cobra.Command{
		Use: "trend PROJECT", Short: "Count events, people and sessions over time", Args: cobra.ExactArgs(1),
		Example: "  holdfast activity trend shop --event 'Order Completed' --sum total --from 30d\n  holdfast activity trend shop --interval all --group-by country",
	}

	cmd.Flags().StringVar(&req.Event, "event", "", "only events with this name; page for page views")
	cmd.Flags().StringVar(&req.Interval, "interval", "day", "minute, hour, day or all")
	cmd.Flags().StringVar(&req.Zone, "zone", "UTC", "time zone of intervals and dates, such as Europe/Berlin")
	cmd.Flags().StringVar(&req.GroupBy, "group-by", "", "a column, or properties.NAME")
	cmd.Flags().StringVar(&req.Sum, "sum", "", "property to add up")
	return queryCommand(c, cmd, req, nil, func(resp *pb.ActivityAnswer, _ []string) *cli.Table { return trendTable(req, resp.Trend) })
}

// zoneOf returns the query's time zone. It returns UTC for an invalid zone, which the server will reject.
func zoneOf(req *pb.ActivityQuestion) *time.Location {
	if zone, err := time.LoadLocation(req.Zone); err == nil {
		return zone
	}
	return time.UTC
}

func trendTable(req *pb.ActivityQuestion, rows []*pb.ActivityTrendRow) *cli.Table {
	zone := zoneOf(req)
	layout := "2006-01-02 15:04 MST"
	largest := uint32(0)
	if req.Interval == "day" {
		layout = time.DateOnly
	}

	for _, row := range rows {
		largest = max(largest, row.Events)
	}

	t := &cli.Table{Header: []string{"time", "group", "events", "people", "sessions", "sum", ""}}
	for _, row := range rows {
		t.Add(row.Time.AsTime().In(zone).Format(layout), row.Group, fmt.Sprint(row.Events), fmt.Sprint(row.People), fmt.Sprint(row.Sessions),
			strconv.FormatFloat(math.Round(row.Sum*1e6)/1e6, 'f', -1, 64), bar(row.Events, largest))
	}

	dropColumnUnless(t, 5, req.Sum != "")
	dropColumnUnless(t, 1, req.GroupBy != "")
	dropColumnUnless(t, 0, req.Interval != "all" && req.Interval != "")
	return t
}

func newFunnel(c *cli.CLI) *cobra.Command {
	req := &pb.ActivityQuestion{Kind: pb.Funnel}
	window := cli.Duration(24 * time.Hour)

	cmd := &cobra.Command{
		Use: "funnel PROJECT STEP...", Short: "Count the people who take steps in order", Long: stepHelp, Args: cobra.MinimumNArgs(2),
		Example: "  holdfast activity funnel shop '/blog/*' 'Signed Up' 'Order Completed' --window 7d",
	}

	cmd.Flags().Var(&window, "window", "conversion window, measured from the first step")
	cmd.Flags().StringVar(&req.GroupBy, "group-by", "", "a column or properties.NAME of the first step")

	parseArgs := func(args []string) error {
		if req.WindowSeconds = time.Duration(window).Seconds(); window <= 0 {
			return errors.New("--window must be longer than 0")
		}

		for _, text := range args {
			step, err := protocol.ParseStep(text)
			if err != nil {
				return err
			}
			req.Steps = append(req.Steps, step)
		}
		return nil
	}

	return queryCommand(c, cmd, req, parseArgs, func(resp *pb.ActivityAnswer, steps []string) *cli.Table {
		t := &cli.Table{Header: []string{"group", "step", "people", "of first", "of previous", ""}}
		for _, row := range resp.Funnel {
			for i, people := range row.People {
				t.Add(row.Group, steps[i], fmt.Sprint(people), percent(people, row.People[0]), percent(people, row.People[max(i-1, 0)]), bar(people, row.People[0]))
			}
		}

		dropColumnUnless(t, 0, req.GroupBy != "")
		return t
	})
}

func newPaths(c *cli.CLI) *cobra.Command {
	req := &pb.ActivityQuestion{Kind: pb.Paths}
	cmd := &cobra.Command{
		Use: "paths PROJECT [STEP]", Short: "Show what people do next in a session", Long: stepHelp, Args: cobra.RangeArgs(1, 2),
		Example: "  holdfast activity paths shop /pricing --depth 2",
	}

	cmd.Flags().Uint32Var(&req.Depth, "depth", 3, "number of steps after the start")
	parseArgs := func(args []string) (err error) {
		req.Start, err = protocol.ParseStep(strings.Join(args, ""))
		return err
	}

	return queryCommand(c, cmd, req, parseArgs, func(resp *pb.ActivityAnswer, _ []string) *cli.Table {
		t := &cli.Table{Header: []string{"people", "path"}}
		for _, row := range resp.Paths {
			t.Add(fmt.Sprint(row.People), strings.Join(row.Path, " → "))
		}
		return t
	})
}

func newExperiment(c *cli.CLI) *cobra.Command {
	req := &pb.ActivityQuestion{Kind: pb.Experiment}
	cmd := &cobra.Command{
		Use: "experiment PROJECT ID GOAL", Short: "Compare how often the variants of an experiment reach a step", Long: stepHelp, Args: cobra.ExactArgs(3),
		Example: "  holdfast activity experiment shop new-checkout 'Order Completed' --control old",
	}

	cmd.Flags().StringVar(&req.Control, "control", "control", "variant with which the others are compared")
	cmd.Flags().Float64Var(&req.Confidence, "confidence", 0.95, "0.5 to 0.9999")

	weights := cmd.Flags().StringToString("weight", nil, "VARIANT=NUMBER, the intended share of a variant; repeatable")
	parseArgs := func(args []string) (err error) {
		req.ExperimentId = args[0]
		req.Weights = make(map[string]float64)
		for name, weight := range *weights {
			if req.Weights[name], err = strconv.ParseFloat(weight, 64); err != nil {
				return fmt.Errorf("--weight %s=%s: use a number", name, weight)
			}
		}

		req.Goal, err = protocol.ParseStep(args[1])
		return err
	}

	return queryCommand(c, cmd, req, parseArgs, func(resp *pb.ActivityAnswer, _ []string) *cli.Table {
		t := &cli.Table{Header: []string{"variant", "people", "converted", "rate", "p-value", "verdict"}}
		for _, v := range resp.Variants {
			p := ""
			if v.PValue != nil {
				p = fmt.Sprintf("%.3g", *v.PValue)
			}
			t.Add(v.Name, fmt.Sprint(v.People), fmt.Sprint(v.Converted), percent(v.Converted, v.People), p, v.Verdict)
		}
		return t
	})
}

func newSchema(c *cli.CLI) *cobra.Command {
	req := &pb.ActivityQuestion{Kind: pb.Schema}
	cmd := &cobra.Command{
		Use: "schema PROJECT", Short: "Show the properties of events, with their types and when they were seen", Args: cobra.ExactArgs(1),
		Example: "  holdfast activity schema shop --from 30d",
	}

	cmd.Flags().StringVar(&req.Event, "event", "", "only events with this name")
	return queryCommand(c, cmd, req, nil, func(resp *pb.ActivityAnswer, _ []string) *cli.Table {
		t := &cli.Table{Header: []string{"event", "property", "types", "events", "first seen", "last seen"}}
		for _, row := range resp.Schema {
			t.Add(row.Event, row.Property, strings.Join(row.Types, ", "), fmt.Sprint(row.Events), cli.FormatTime(row.FirstSeen), cli.FormatTime(row.LastSeen))
		}
		return t
	})
}
