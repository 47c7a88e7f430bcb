package flags

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// experiment returns the command "flag experiment".
func (s *scope) experiment() *cobra.Command {
	const service, example = "holdfast.flags.v1.Experiments/", "  holdfast flag experiment "
	columns := []string{"key", "control", "metrics", "started_at", "stopped_at"}
	flagSetFields := map[string]*string{"project": &s.project, "env": &s.env}
	cmd := s.CommandGroup("experiment", "Compare the conversion rates of a flag's variants",
		cli.RPCCommand{
			Use: "start KEY", Short: "Start an experiment, or resume a stopped one", Example: example + "start new-checkout --control off --metric paid",
			Method: service + "StartExperiment", Inherited: flagSetFields, Args: []string{"key"}, Columns: columns,
			Flags: cli.Help{"control": "the variant to compare with", "metrics as metric": "name of a goal, repeatable", "restart": "discard all exposures and conversions"},
		},
		cli.RPCCommand{
			Use: "stop KEY", Short: "Stop counting and keep the results", Example: example + "stop new-checkout",
			Method: service + "StopExperiment", Inherited: flagSetFields, Args: []string{"key"}, Columns: columns,
		},
		cli.RPCCommand{
			Use: "delete KEY", Short: "Delete an experiment with its results", Example: example + "delete new-checkout",
			Method: service + "DeleteExperiment", Inherited: flagSetFields, Args: []string{"key"},
		},
		cli.RPCCommand{
			Use: "list", Short: "List the experiments", Example: example + "list",
			Method: service + "ListExperiments", Inherited: flagSetFields, Flags: pageHelp, Columns: columns,
		},
		cli.RPCCommand{
			Use: "expose KEY UNIT VARIANT", Short: "Record that a unit saw a variant", Example: example + "expose new-checkout ann on",
			Method: service + "Expose", Inherited: flagSetFields, Args: []string{"key", "unit", "variant"}, Columns: []string{"counted"},
		},
		cli.RPCCommand{
			Use: "convert KEY UNIT METRIC", Short: "Record that a unit reached a goal", Example: example + "convert new-checkout ann paid",
			Method: service + "Convert", Inherited: flagSetFields, Args: []string{"key", "unit", "metric"}, Columns: []string{"counted"},
		},
	)

	req := &pb.ResultsRequest{}
	results := s.command("results KEY", "Compare each variant with the control", example+"results new-checkout --confidence 0.99", func(ctx context.Context, c invocation) error {
		req.Key = c.args[0]
		resp, err := pb.NewExperimentsClient(c.retrying).GetResults(ctx, scoped(s, req))
		if err != nil {
			return err
		}
		return s.Print(resp, resultsTable(resp))
	})

	results.Flags().Float64Var(&req.Confidence, "confidence", 0.95, "confidence level of intervals and verdicts")
	cmd.AddCommand(results)
	return cmd
}

// resultsTable formats the results with one row per metric and variant, followed by any data quality warnings.
func resultsTable(resp *pb.ExperimentResults) *cli.Table {
	percent := func(format string, e *pb.Estimate) string {
		return fmt.Sprintf(format, 100*e.Value, 100*e.Low, 100*e.High)
	}

	t := &cli.Table{Header: []string{"metric", "variant", "exposures", "conversions", "rate", "difference", "p", "verdict"}}
	for _, v := range resp.Results {
		var difference, p, verdict string
		if c := v.Comparison; c != nil {
			difference, p, verdict = percent("%+.2f points (%+.2f to %+.2f)", c.Difference), fmt.Sprintf("%.2g", c.PValue), c.Verdict
		} else if v.Variant == resp.Experiment.Control {
			verdict = "control"
		}
		t.Add(v.Metric, v.Variant, fmt.Sprint(v.Exposures), fmt.Sprint(v.Conversions), percent("%.2f%% (%.2f to %.2f)", v.Rate), difference, p, verdict)
	}

	if resp.Crossovers > 0 {
		t.Add(fmt.Sprintf("crossovers: %d", resp.Crossovers))
	}
	if resp.SampleRatioMismatch {
		t.Add(fmt.Sprintf("the exposures do not fit the flag's weights (p = %.2g): find the cause, then use start --restart", resp.GetSampleRatioPValue()))
	}
	return t
}
