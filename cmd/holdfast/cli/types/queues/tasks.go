package queues

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func taskCommands() []cli.RPCCommand {
	id := []string{"task_id"}
	lease := []string{"task_id", "lease_token"}
	outcome := []string{"task_id", "state", "run_at"}

	details := []string{
		"task_id", "queue", "type", "state", "priority", "attempt", "max_attempts", "progress", "payload", "attributes", "result", "error",
		"message_id", "group", "unique_key", "fairness_key", "requires", "worker_id", "lease_expires_at",
		"created_at", "run_at", "finished_at", "expires_at",
		"workflow_id", "name", "dependencies", "schedule", "occurrence",
	}

	force := cli.Help{"force": "end the task's lease first, for a worker that is known to be dead; needs the role admin"}
	return []cli.RPCCommand{
		{
			Use: "enqueue QUEUE", Short: "Add a task",
			Example: `  holdfast queue enqueue mail --type welcome --payload '{"to":"ann"}'
  holdfast queue enqueue mail --type reminder --delay 24h --unique-key reminder-ann`,
			Method: "Tasks/Enqueue", Args: []string{"queue"}, Columns: []string{"task_id", "state"},
			Flags: cli.MergeFlags(taskFlags, cli.Help{
				"delay in seconds":         "do not start before this much time has passed",
				"run_at as run-at":         "do not start before this time, such as 2026-01-31T00:00:00Z",
				"expires_at as expires-at": "start no attempt from this time on",
				"depends_on":               "id of a task that must finish first; repeat the flag for more",
				"on_failure":               "if a dependency is not completed: fail (default), skip or continue",
				"on_unknown":               "if a dependency does not exist: fail (default), skip or continue",
				"trace_context":            "passed to the worker, such as traceparent=VALUE; repeat the flag for more",
			}),
		},
		{
			Use: "lease QUEUE...", Short: "Lease ready tasks, as a worker does", Example: "  holdfast queue lease mail reports --max 10 --lease 5m --wait 30s",
			Method: "Tasks/Lease", Args: []string{"queues"}, Wait: time.Minute,
			Columns: []string{"task_id", "lease_token", "queue", "type", "attempt", "payload"},
			Flags: cli.Help{
				"types as type":                     "only tasks of this type; repeat the flag for more",
				"labels as label":                   "label of the worker; repeat the flag for more",
				"worker_id as worker":               "name of the worker, for the timeline",
				"max":                               "number of tasks, at most 1000 (default 1)",
				"lease_seconds in seconds as lease": "length of the lease, 1s to 24h (default 30s)",
				"wait_seconds in seconds as wait":   "how long to wait if no task is ready, at most 1m",
				"strict_order":                      "serve a queue only if those before it have no ready tasks",
			},
		},
		{
			Use: "fail ID TOKEN", Short: "Report that an attempt has failed", Example: "  holdfast queue fail 81234 TOKEN --error timeout --retry-after 10m",
			Method: "Tasks/Fail", Args: lease, Columns: outcome,
			Flags: cli.Help{"error": "what went wrong", "permanent": "do not retry: the task is dead at once", "retry_after in seconds": "replaces the backoff"},
		},
		{
			Use: "extend ID TOKEN", Short: "Renew a lease", Example: "  holdfast queue extend 81234 TOKEN --lease 5m",
			Method: "Tasks/Extend", Args: lease, Columns: []string{"lease_expires_at", "lease_seconds", "cancelled"},
			Flags: cli.Help{"lease_seconds in seconds as lease": "length from now on (default: as when it was granted)"},
		},
		{
			Use: "release ID TOKEN", Short: "Release a leased task without using up an attempt", Example: "  holdfast queue release 81234 TOKEN --delay 1m",
			Method: "Tasks/Release", Args: lease, Columns: outcome, Flags: cli.Help{"delay in seconds": "postpone the task"},
		},
		{
			Use: "task ID", Short: "Show a task", Example: "  holdfast queue task 81234",
			Method: "Tasks/GetTask", Args: id, Vertical: true, Columns: details,
		},
		{
			Use: "wait ID", Short: "Show a task when it is finished; the exit code is 1 unless it is completed", Example: "  holdfast queue wait 81234 --wait 1m",
			Method: "Tasks/AwaitTask", Args: id, Vertical: true, Columns: details, Wait: time.Minute,
			Flags:    cli.Help{"wait_seconds in seconds as wait": "how long to wait, at most 1m (default 20s)"},
			Rejected: func(m proto.Message) bool { return m.(*pb.Task).State != "completed" },
		},
		{
			Use: "update ID", Short: "Change the priority or the time of a task that is not running", Example: "  holdfast queue update 81234 --priority 1 --delay 0",
			Method: "Tasks/UpdateTask", Args: id, Columns: outcome,
			Flags: cli.Help{
				"priority":         "1, the most urgent, to 10",
				"delay in seconds": "do not start before this much time has passed from now",
				"run_at as run-at": "do not start before this time, such as 2026-01-31T00:00:00Z",
			},
		},
		{
			Use: "progress ID TOKEN", Short: "Report the progress of a leased task", Example: "  holdfast queue progress 81234 TOKEN --percent 40 --note 'page 2 of 5'",
			Method: "Tasks/ReportProgress", Args: lease, Columns: outcome[:2], Flags: cli.Help{"percent": "0 to 100", "note": "what the worker is doing"},
		},
		{
			Use: "timeline ID", Short: "Show what happened to a task, when and by whom", Example: "  holdfast queue timeline 81234",
			Method: "Tasks/GetTask", Args: id, Columns: []string{"at", "event", "state", "by", "attempt", "error"},
		},
		{
			Use: "cancel ID", Short: "Cancel an unfinished task", Example: "  holdfast queue cancel 81234",
			Method: "Tasks/Cancel", Args: id, Columns: outcome[:2], Flags: force,
		},
		{
			Use: "retry ID", Short: "Make a task due now; a finished task gets all its attempts again", Example: "  holdfast queue retry 81234",
			Method: "Tasks/Retry", Args: id, Columns: outcome[:2], Flags: force,
		},
		{
			Use: "delete ID", Short: "Delete a task that is not running", Example: "  holdfast queue delete 81234",
			Method: "Tasks/DeleteTask", Args: id, Columns: outcome[:2], Flags: force,
		},
	}
}

func newComplete(c *cli.CLI) *cobra.Command {
	var request pb.CompleteRequest
	var followUps string
	cmd := &cobra.Command{
		Use: "complete ID TOKEN", Short: "Finish a leased task", Example: `  holdfast queue complete 81234 TOKEN --result '{"sent":true}'`,
		Args: cobra.ExactArgs(2), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			var file pb.EnqueueBatchRequest
			if followUps != "" {
				if err := readTasks(followUps, &file); err != nil {
					return err
				}
			}

			request.TaskId = args[0]
			request.LeaseToken = args[1]
			request.FollowUps = file.Tasks

			return cli.Call(c, cmd, pb.NewTasksClient, pb.TasksClient.Complete, &request, func(resp *pb.Outcome) *cli.Table {
				t := &cli.Table{Header: []string{"task id", "state", "repeated"}}
				t.Add(resp.TaskId, resp.State, strconv.FormatBool(resp.Repeated))
				return t
			})
		},
	}

	cli.AddFlags(cmd, &request, cli.Help{"result": "result to store, usually JSON; @FILE reads a file and @- standard input"})
	cmd.Flags().StringVar(&followUps, "follow-ups", "", "`file` with tasks to enqueue in the same step, as for batch")
	return cmd
}

func newBatch(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "batch QUEUE FILE", Short: "Add up to 10,000 tasks from a file",
		Long: `batch adds up to 10,000 tasks, in order. Each succeeds or fails independently; if one fails, the exit code is 1.
` + fileHelp + `

  - {type: welcome, payload: {to: ann}}
  - {type: reminder, payload: {to: ann}, delay: 3600}`,
		Example: "  holdfast queue batch mail tasks.yaml", Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			var request pb.EnqueueBatchRequest
			if err := readTasks(args[1], &request); err != nil {
				return err
			}

			request.Queue = args[0]
			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				resp, err := pb.NewTasksClient(cl.Conn()).EnqueueBatch(ctx, &request)
				if err != nil {
					return err
				}

				t := &cli.Table{Header: []string{"number", "task id", "error"}}
				for i, result := range resp.Results {
					t.Add(strconv.Itoa(i+1), result.TaskId, result.Error)
				}

				if err := c.Print(resp, t); err != nil || resp.Failed == 0 {
					return err
				}
				return fmt.Errorf("%d of %d tasks were rejected", resp.Failed, len(resp.Results))
			})
		},
	}
}
