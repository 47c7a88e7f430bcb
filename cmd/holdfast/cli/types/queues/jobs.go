package queues

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const jobPollInterval = 200 * time.Millisecond

func newJob(c *cli.CLI) *cobra.Command {
	job := []string{"queue", "job_id"}
	cmd := newGroup(c, "job", "Retry, cancel or delete all tasks that match",
		cli.RPCCommand{
			Use: "get QUEUE JOB", Short: "Show the progress of a job", Example: "  holdfast queue job get mail 3",
			Method: "Queues/GetJob", Args: job, Table: cli.TableOf(jobTable),
		},
		cli.RPCCommand{
			Use: "stop QUEUE JOB", Short: "End a job early", Example: "  holdfast queue job stop mail 3",
			Method: "Queues/StopJob", Args: job, Table: cli.TableOf(jobTable),
		},
	)

	var request pb.JobRequest
	var all bool
	start := asJobCommand(c, &request, &cobra.Command{
		Use: "start QUEUE retry|cancel|delete", Short: "Apply an action to all matching tasks that exist now", Args: cobra.ExactArgs(2),
		Example: "  holdfast queue job start mail cancel --type newsletter\n  holdfast queue job start mail delete --all",
		PreRunE: func(_ *cobra.Command, args []string) error {
			filter := proto.CloneOf(&request)
			if filter.Limit, filter.Force = nil, false; !all && proto.Size(filter) == 0 {
				return cli.UsageErrorf("select tasks with a filter such as --state or --type, or use --all")
			}

			request.Action = args[1]
			request.All = all
			return nil
		},
	})

	cli.AddFlags(start, &request, cli.MergeFlags(stateFlag, cli.Help{"force": "end the leases of running tasks first"}))
	start.Flags().BoolVar(&all, "all", false, "allow a job without a filter")
	cmd.AddCommand(start)
	cmd.Example = start.Example + "\n" + cmd.Example
	return cmd
}

func newRedrive(c *cli.CLI) *cobra.Command {
	return asJobCommand(c, &pb.JobRequest{Action: "retry", State: "dead"}, &cobra.Command{
		Use: "redrive QUEUE", Short: "Retry dead letters", Args: cobra.ExactArgs(1),
		Example: "  holdfast queue redrive mail --error-contains timeout --limit 100",
	})
}

func newDiscard(c *cli.CLI) *cobra.Command {
	return asJobCommand(c, &pb.JobRequest{Action: "delete", State: "dead"}, &cobra.Command{
		Use: "discard QUEUE", Short: "Delete dead letters", Args: cobra.ExactArgs(1),
		Example: "  holdfast queue discard mail --created-before 30d",
	})
}

// asJobCommand adds the filter flags and a RunE to cmd. The command starts a bulk job on the queue named by its first argument
// and, unless --no-wait is set, waits for the job to finish.
func asJobCommand(c *cli.CLI, request *pb.JobRequest, cmd *cobra.Command) *cobra.Command {
	cli.AddFlags(cmd, request, cli.MergeFlags(filterFlags, cli.Help{
		"task_ids as task": "only the task with this id; repeat the flag for more",
		"limit":            "change at most this many tasks",
	}))

	noWait := cmd.Flags().Bool("no-wait", false, "return when the job has started")
	cmd.ValidArgsFunction = cobra.NoFileCompletions

	cmd.RunE = c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
		request.Queue = args[0]
		job, err := pb.NewQueuesClient(cl.Conn()).StartJob(ctx, request)
		if err != nil {
			return err
		}
		if !*noWait {
			job, err = waitForJob(cmd.Context(), c, cl, job) // not ctx, whose timeout is meant for a single call
		}
		if job.Refused > 0 {
			c.Warnf("%d matching tasks were left as they are, for example because they are running, not due yet, past their deadline or finished; queue retry or queue cancel of one says why", job.Refused)
		}
		return errors.Join(err, c.Print(job, jobTable(job)))
	})

	return cmd
}

// waitForJob polls a job and shows its progress until it is done. It returns the last known state even on error.
func waitForJob(ctx context.Context, c *cli.CLI, cl *client.Client, job *pb.Job) (*pb.Job, error) {
	bar := c.Progress(job.Action, int64(job.Total))
	defer bar.Done()

	for !job.Done {
		bar.Set(int64(job.Examined), int64(job.Total))
		_ = sleep.For(ctx, jobPollInterval) // if ctx is done, the next call fails
		next, err := cl.Queues().GetJob(ctx, job.Queue, job.JobId)
		if err != nil {
			return job, fmt.Errorf("%w; the job continues, see holdfast queue job get %s %s", err, job.Queue, job.JobId)
		}
		job = next
	}
	return job, nil
}
