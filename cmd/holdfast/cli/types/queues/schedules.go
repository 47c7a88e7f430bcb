package queues

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/serve/cron"
)

// maxPreviewRuns is the largest value of --next.
const maxPreviewRuns = 1000

func newSchedule(c *cli.CLI) *cobra.Command {
	name := []string{"name"}
	scheduleTable := cli.TableOf(func(s *pb.Schedule) *cli.Table {
		return schedulesTable(&pb.ListSchedulesResponse{Schedules: []*pb.Schedule{s}})
	})

	return newGroup(c, "schedule", "Inspect and control the recurring tasks that cron has created",
		cli.RPCCommand{
			Use: "list", Short: "List schedules", Example: "  holdfast queue schedule list",
			Method: "Schedules/ListSchedules", Flags: cli.MergeFlags(prefixFlag, pageFlags), Table: cli.TableOf(schedulesTable),
		},
		cli.RPCCommand{
			Use: "get NAME", Short: "Show a schedule", Example: "  holdfast queue schedule get report -o yaml",
			Method: "Schedules/GetSchedule", Args: name, Table: scheduleTable,
		},
		cli.RPCCommand{
			Use: "pause NAME", Short: "Stop a schedule", Example: "  holdfast queue schedule pause report",
			Method: "Schedules/PauseSchedule", Args: name, Table: scheduleTable,
		},
		cli.RPCCommand{
			Use: "resume NAME", Short: "Resume a paused schedule", Example: "  holdfast queue schedule resume report",
			Method: "Schedules/ResumeSchedule", Args: name, Table: scheduleTable,
		},
		cli.RPCCommand{
			Use: "run NAME", Short: "Enqueue the task of a schedule now, without changing the schedule", Example: "  holdfast queue schedule run report",
			Method: "Schedules/RunSchedule", Args: name, Columns: []string{"task_id", "state"},
		},
		cli.RPCCommand{
			Use: "delete NAME", Short: "Delete a schedule; its tasks stay", Example: "  holdfast queue schedule delete report",
			Method: "Schedules/DeleteSchedule", Args: name,
		},
	)
}

// cronCommand holds the flags of "queue cron".
type cronCommand struct {
	request pb.PutScheduleRequest
	next    int
	after   string
	dryRun  bool
}

func newCron(c *cli.CLI) *cobra.Command {
	r := &cronCommand{request: pb.PutScheduleRequest{Task: &pb.NewTask{}}}
	cmd := &cobra.Command{
		Use: "cron NAME", Short: "Create or change a recurring task, and show its next times",
		Long: `cron creates a recurring task or changes the given settings of one, and prints its next times.
The type of the task defaults to NAME.

A run in the hour that a clock change skips comes right after that hour. A run in the repeated hour comes once.
Hourly tasks run in every real hour. To list, pause or delete recurring tasks, see holdfast queue schedule.`,
		Example: `  holdfast queue cron report --schedule "30 2 * * *" --zone Europe/Berlin --queue reports
  holdfast queue cron report --schedule "0 9 * * mon-fri" --next 10 --dry-run
  holdfast queue cron ping --schedule "@every 90s" --unique-key ping`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			r.request.Name = args[0]
			return r.run(cmd, c)
		},
	}

	cli.AddFlags(cmd, r.request.Task, cli.MergeFlags(taskFlags, cli.Help{"queue": `queue of the tasks (default "default")`}))
	cli.AddFlags(cmd, &r.request, cli.Help{
		"cron as schedule": `five fields as in crontab, a name such as @daily, or an interval such as "@every 90s"`,
		"zone":             "IANA time zone (default UTC)",
		"catch_up":         "how many of the runs that the cluster missed while it was down still get a task (default 1)",
	})

	cmd.Flags().IntVar(&r.next, "next", 5, "number of times to print")
	cmd.Flags().BoolVar(&r.dryRun, "dry-run", false, "only print the times; needs no cluster")
	cmd.Flags().StringVar(&r.after, "after", "", "with --dry-run: start after this `time`, such as 2026-01-31T00:00:00Z (default now)")
	return cmd
}

func (r *cronCommand) run(cmd *cobra.Command, c *cli.CLI) (err error) {
	if r.next < 1 || r.next > maxPreviewRuns {
		return cli.UsageErrorf("--next must be from 1 to %d", maxPreviewRuns)
	}

	after := time.Now()
	if r.after != "" {
		if after, err = time.Parse(time.RFC3339, r.after); err != nil || !r.dryRun {
			return cli.UsageErrorf("--after needs --dry-run, and a time such as 2026-01-31T00:00:00Z")
		}
	}

	if r.dryRun && r.request.Cron == "" {
		return cli.UsageErrorf("--dry-run needs --schedule")
	}

	if r.dryRun || cmd.Flags().Changed("schedule") {
		schedule, err := cron.Parse(r.request.Cron, r.request.Zone)
		if err != nil {
			return cli.UsageErrorf("%w", err)
		}
		if r.dryRun {
			return r.printTimes(c, schedule, schedule.Next(after))
		}
	}

	return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error { return r.put(ctx, c, cl, cmd.Flags()) })
}

// put creates the schedule or updates the settings whose flags were set, then prints the next run times.
func (r *cronCommand) put(ctx context.Context, c *cli.CLI, cl *client.Client, flagSet *pflag.FlagSet) error {
	request := &r.request
	retrying := pb.NewSchedulesClient(cli.Retrying(cl))
	switch old, err := retrying.GetSchedule(ctx, &pb.ScheduleRequest{Name: request.Name}); {
	case err == nil:
		request = mergeChangedFlags(old, request, flagSet)
	case !errors.Is(err, client.ErrNotFound):
		return err
	case request.Cron == "":
		return cli.UsageErrorf("a new recurring task needs --schedule")
	}

	stored, err := pb.NewSchedulesClient(cl.Conn()).PutSchedule(ctx, request)
	if err != nil {
		return err
	}

	schedule, err := cron.Parse(stored.Cron, stored.Zone)
	if err != nil {
		return err
	}

	first := schedule.Next(time.Now())
	if stored.Paused {
		c.Warnf("the schedule is still paused; continue it with holdfast queue schedule resume %s", stored.Name)
	} else {
		first = stored.NextRunAt.AsTime().In(first.Location())
	}
	return r.printTimes(c, schedule, first)
}

// mergeChangedFlags returns a request with the settings of old, overridden by the flags set on the command line.
func mergeChangedFlags(old *pb.Schedule, changes *pb.PutScheduleRequest, flagSet *pflag.FlagSet) *pb.PutScheduleRequest {
	request := &pb.PutScheduleRequest{Cron: old.Cron, Zone: old.Zone, Task: old.Task, CatchUp: &old.CatchUp}
	task := request.Task.ProtoReflect()
	flagSet.Visit(func(f *pflag.Flag) { // clear each changed field first, because proto.Merge ignores zero values
		if field := task.Descriptor().Fields().ByTextName(strings.ReplaceAll(f.Name, "-", "_")); field != nil {
			task.Clear(field)
		}
	})

	proto.Merge(request, changes)
	return request
}

func (r *cronCommand) printTimes(c *cli.CLI, schedule *cron.Schedule, at time.Time) error {
	times := make([]string, r.next)
	t := &cli.Table{Header: []string{"next run", "day"}}
	for i := range times {
		times[i] = at.Format(time.RFC3339)
		t.Add(times[i], at.Weekday().String())
		at = schedule.Next(at)
	}
	return c.PrintValue(times, t)
}
