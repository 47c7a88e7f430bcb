package files

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newRerun(c *cli.CLI) *cobra.Command {
	var opts files.RerunStepOptions
	cmd := &cobra.Command{
		Use: "rerun SPACE STEP", Short: "Run a step again for the files of a space", Args: cobra.ExactArgs(2),
		Long: `rerun schedules a step for the existing files of a space, and exits without waiting for the results. Each file keeps its
previous verdict until then. "holdfast queue get files" shows the remaining tasks.`,
		Example: "  holdfast file space rerun photos scan --only-incomplete",
		RunE: func(cmd *cobra.Command, args []string) error {
			return c.Connect(cmd.Context(), func(cl *client.Client) error {
				return rerun(cmd.Context(), c, cl.Files().Space(args[0]), args[1], opts)
			})
		},
	}

	cmd.Flags().BoolVar(&opts.OnlyIncomplete, "only-incomplete", false, "only files that lack the step, or for which it is failed, skipped or unscanned")
	return cmd
}

func rerun(ctx context.Context, c *cli.CLI, space *files.Space, step string, opts files.RerunStepOptions) error {
	usage, err := space.GetUsage(ctx)
	if err != nil {
		return err
	}

	// Report each tenth of the space, so that the output stays short in a log.
	total := max(usage.Files+usage.Uploading, 1)
	var reportedTenths int64
	opts.Progress = func(done files.RerunResult) {
		if tenths := 10 * done.Examined / total; tenths > reportedTenths && done.Examined < total {
			reportedTenths = tenths
			_, _ = fmt.Fprintf(c.Stderr, "examined %d of %d files\n", done.Examined, total)
		}
	}

	result, err := space.RerunStep(ctx, step, &opts)
	if err != nil {
		return err
	}

	table := &cli.Table{}
	table.AddField("examined", fmt.Sprint(result.Examined))
	table.AddField("started", fmt.Sprint(result.Started))
	return c.PrintValue(map[string]int64{"examined": result.Examined, "started": result.Started}, table)
}
