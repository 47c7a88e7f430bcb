// Package queues contains the commands for task queues.
package queues

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/types/queues/restjson"
)

// Groups of flags that several commands share.
var (
	retryFlags = cli.Help{
		"max_attempts":               "failures and expired leases after which a task is dead (default 25, or as configured)",
		"timeout in seconds":         "maximum duration of one attempt, 1s to 24h",
		"backoff.initial in seconds": "delay after the first failure",
		"backoff.multiplier":         "factor by which the delay grows with each failure",
		"backoff.max in seconds":     "longest delay after a failure",
		"backoff.jitter":             "largest fraction added at random to the delay, 0 to 1",
	}
	taskFlags = cli.MergeFlags(retryFlags, cli.Help{
		"type":                     "type of the task, which selects the worker's handler",
		"payload":                  "input of the task, usually JSON; @FILE reads a file and @- standard input",
		"priority":                 "1, the most urgent, to 10 (default 5)",
		"group":                    "tasks with the same group run one at a time, in order",
		"unique_key":               "reject other tasks with this key while this one is unfinished",
		"unique_window in seconds": "keep the key after completion, until this long after the enqueue",
		"replace":                  "take the place of a waiting task with the same unique key; with a delay, this debounces it",
		"fairness_key":             "leases rotate round-robin among these keys, such as customers",
		"requires":                 "label that the worker must have; repeat the flag for more",
		"expires_in in seconds":    "start no attempt later than this after the enqueue, or after the time of a recurring task",
	})
	filterFlags = cli.Help{
		"type":           "only tasks of this type",
		"group":          "only tasks of this group",
		"fairness_key":   "only tasks with this fairness key",
		"error_contains": "only tasks with this text in their last error",
		"created_after":  "only newer tasks: an age such as 24h or 7d, a date in UTC, or a time such as 2026-01-31T00:00:00Z",
		"created_before": "only older tasks: an age, a date or a time",
	}
	stateFlag = cli.Help{"state": "only tasks that are waiting, scheduled, ready, running, retrying, completed, dead, cancelled, expired, failed or skipped"}
	listFlags = cli.Help{
		"newest_first": "begin with the newest task", "omit_payload": "leave out payloads and results",
		"message_id": "only the tasks of the SQS message with this id",
	}
	prefixFlag = cli.Help{"prefix": "only names that begin with this text"}
	pageFlags  = cli.Help{"page_size": "rows to show", "page_token": "continue an earlier list"}
)

// newGroup returns a command group whose subcommands call the queue services. Their output renders payloads as the REST API does.
func newGroup(c *cli.CLI, use, short string, commands ...cli.RPCCommand) *cobra.Command {
	for i := range commands {
		commands[i].Method = "holdfast.queues.v1." + commands[i].Method
		commands[i].Rewrite = restjson.Codec{}.Rewrite
	}
	return c.CommandGroup(use, short, commands...)
}

// New returns the command "queue".
func New(c *cli.CLI) *cobra.Command {
	cmd := newGroup(c, "queue", "Task queues, dead letters, workflows and recurring tasks", append(taskCommands(), queueCommands()...)...)
	cmd.AddCommand(newBatch(c), newComplete(c), newRedrive(c), newDiscard(c), newJob(c), newWorkflow(c), newCron(c), newSchedule(c))

	cmd.Example = `  holdfast queue enqueue mail --type welcome --payload '{"to":"ann"}'
  holdfast queue lease mail
  holdfast queue complete ID TOKEN
  holdfast queue get mail`
	return cmd
}

func queueCommands() []cli.RPCCommand {
	queue, details := []string{"queue"}, cli.TableOf(queueTable)
	oneType := cli.Help{"type": "only this type of tasks"}
	return []cli.RPCCommand{
		{
			Use: "list", Short: "List queues", Example: "  holdfast queue list --prefix shop/",
			Method: "Queues/ListQueues", Flags: cli.MergeFlags(prefixFlag, pageFlags), Table: cli.TableOf(queuesTable),
		},
		{
			Use: "get QUEUE", Short: "Show the statistics and settings of a queue", Example: "  holdfast queue get mail",
			Method: "Queues/GetQueue", Args: queue, Table: details,
		},
		{
			Use: "configure QUEUE", Short: "Change the limits of a queue, and its defaults for new tasks",
			Example: "  holdfast queue configure mail --max-running 20 --max-attempts 5 --retention 7d",
			Method:  "Queues/Configure", Args: queue, Table: details,
			Flags: cli.MergeFlags(retryFlags, cli.Help{
				"max_running":               "maximum running tasks across all workers; 0 for none",
				"max_running_by_type":       "maximum running tasks of one type, such as welcome=5; repeat the flag for more",
				"max_running_per_key":       "maximum running tasks per fairness key; 0 for none",
				"max_tasks":                 "quota of unfinished tasks; 0 for none",
				"max_bytes":                 "quota of bytes in all stored tasks; 0 for none",
				"default_quota":             "return to the quota that holdfast queue set-default-quota has set",
				"rate_policy":               "rate-limit policy from which each leased task takes a token; empty for none",
				"retention in seconds":      "how long to keep finished tasks, except dead and failed ones",
				"dead_retention in seconds": "how long to keep dead and failed tasks; 0 keeps them until they are deleted",
			}),
		},
		{
			Use: "default-quota", Short: "Show the default quota, for queues without their own", Example: "  holdfast queue default-quota",
			Method: "Queues/GetDefaultQuota", Columns: []string{"max_tasks", "max_bytes"},
		},
		{
			Use: "set-default-quota", Short: "Change the default quota, for queues without their own",
			Example: "  holdfast queue set-default-quota --max-tasks 1000000 --max-bytes 1000000000", Method: "Queues/SetDefaultQuota",
			Columns: []string{"max_tasks", "max_bytes"},
			Flags:   cli.Help{"max_tasks": "unfinished tasks in each queue; 0 for no limit", "max_bytes": "bytes in all stored tasks of each queue; 0 for no limit"},
		},
		{
			Use: "pause QUEUE", Short: "Stop leases from a queue", Example: "  holdfast queue pause mail --type newsletter",
			Method: "Queues/Pause", Args: queue, Flags: oneType, Table: details,
		},
		{
			Use: "resume QUEUE", Short: "End a pause", Example: "  holdfast queue resume mail --type newsletter",
			Method: "Queues/Resume", Args: queue, Flags: oneType, Table: details,
		},
		{
			Use: "remove QUEUE", Short: "Delete the settings and statistics of a queue without tasks", Example: "  holdfast queue remove mail",
			Method: "Queues/DeleteQueue", Args: queue, Flags: cli.Help{"force": "delete all its tasks first, including running ones"},
		},
		{
			Use: "tasks QUEUE", Short: "List tasks, oldest first", Example: "  holdfast queue tasks mail --state retrying --created-after 1h",
			Method: "Queues/ListTasks", Args: queue, Flags: cli.MergeFlags(stateFlag, filterFlags, listFlags, pageFlags),
			Columns: []string{"task_id", "type", "state", "priority", "attempt", "created_at", "error"},
		},
		{
			Use: "dead QUEUE", Short: "List dead letters", Example: "  holdfast queue dead mail --error-contains timeout",
			Method: "Queues/ListDead", Args: queue, Flags: cli.MergeFlags(filterFlags, listFlags, pageFlags),
			Columns: []string{"task_id", "type", "attempt", "finished_at", "error"},
		},
	}
}
