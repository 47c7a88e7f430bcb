package queues

import (
	"cmp"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newWorkflow(c *cli.CLI) *cobra.Command {
	id := []string{"workflow_id"}
	cmd := newGroup(c, "workflow", "Sets of tasks that depend on each other",
		cli.RPCCommand{
			Use: "list", Short: "List workflows, until a week after their end", Example: "  holdfast queue workflow list --state failed",
			Method: "Workflows/ListWorkflows", Columns: []string{"workflow_id", "state", "completed", "tasks", "created_at"},
			Flags: cli.MergeFlags(prefixFlag, pageFlags, cli.Help{"state": "only workflows that are running, completed, failed or cancelled"}),
		},
		cli.RPCCommand{
			Use: "get ID", Short: "Show a workflow and the states of its tasks", Example: "  holdfast queue workflow get order-17",
			Method: "Workflows/GetWorkflow", Args: id, Table: cli.TableOf(workflowTable),
		},
		cli.RPCCommand{
			Use: "cancel ID", Short: "Cancel the unfinished tasks of a workflow", Example: "  holdfast queue workflow cancel order-17",
			Method: "Workflows/CancelWorkflow", Args: id, Table: cli.TableOf(workflowTable),
		},
		cli.RPCCommand{
			Use: "dependency TASK DEPENDENCY", Short: "Show one dependency of a task, with its result", Example: "  holdfast queue workflow dependency 146770 81234",
			Method: "Workflows/GetDependency", Args: []string{"task_id", "dependency_id"},
			Columns: []string{"task_id", "name", "state", "result", "error"}, Vertical: true,
		},
	)

	submit := newSubmit(c)
	cmd.AddCommand(submit)
	cmd.Example = submit.Example + "\n" + cmd.Example
	return cmd
}

func newSubmit(c *cli.CLI) *cobra.Command {
	var id string
	cmd := &cobra.Command{
		Use: "submit FILE", Short: "Enqueue a workflow from a file",
		Long: `submit enqueues all tasks of a workflow, or none. Submitting the same workflow again has no effect.
` + fileHelp + `

  workflow_id: order-17
  tasks:
    - {name: charge, queue: payments, type: charge, payload: {order: 17}}
    - {name: receipt, queue: mail, type: receipt, depends_on: [charge]}`,
		Example: "  holdfast queue workflow submit order.yaml --id order-17", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var request pb.SubmitRequest
			if err := readTasks(args[0], &request); err != nil {
				return err
			}

			request.WorkflowId = cmp.Or(id, request.WorkflowId)
			return cli.Call(c, cmd, pb.NewWorkflowsClient, pb.WorkflowsClient.Submit, &request, workflowTable)
		},
	}

	cmd.Flags().StringVar(&id, "id", "", "id of the workflow (default: workflow_id in the file)")
	return cmd
}
