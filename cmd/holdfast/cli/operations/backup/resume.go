package backup

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// fileStepsQueue is the queue of file processing tasks, such as virus scans. --drop-due-before does not cancel its tasks. They store
// their results in the cluster, so any that the original cluster ran after the backup are lost and must run again.
const fileStepsQueue = "files"

func newStatus(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use:     "status",
		Short:   "Show the state of the cluster's last restore, and the work that is paused until backup resume",
		Example: "  holdfast backup status",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Call(c, cmd, pb.NewRestoreClient, pb.RestoreClient.GetRestore, &pb.GetRestoreRequest{List: true}, statusTable)
		},
	}
}

func statusTable(state *pb.RestoreStatus) *cli.Table {
	t := &cli.Table{}
	switch {
	case state.Unfinished:
		t.Add("The restore of " + state.BackupId + " is unfinished. These types are unavailable: " + strings.Join(state.FencedTypes, ", "))
	case state.BackupId == "":
		t.Add("No backup was restored into this cluster.")
	default:
		t.Add("Restored from " + state.BackupId + ".")
	}

	if len(state.Held) == 0 {
		if state.DeliveriesHeld { // the node is too old to list the work
			t.Add("Deliveries are paused until holdfast backup resume.")
		}
		return t
	}

	t.Add("This work is paused until holdfast backup resume:")
	t.Add("TYPE", "KIND", "NAME", "WAITING", "DUE")
	for _, held := range state.Held {
		addPausedWork(t, held)
	}
	return t
}

// addPausedWork adds a row for each item of a data type's paused work, and a note if the list is incomplete.
func addPausedWork(t *cli.Table, held *pb.HeldType) {
	for _, work := range held.Work {
		waiting := "-"
		due := "-"
		if work.Waiting != nil {
			waiting = fmt.Sprint(*work.Waiting)
		}
		if work.DueAt != nil {
			due = work.DueAt.AsTime().Format(time.RFC3339)
		}
		t.Add(held.Type, work.Kind, work.Name, waiting, due)
	}

	switch omitted := int(held.Total) - len(held.Work); {
	case held.Error != "":
		t.Add("The list of " + held.Type + " is incomplete: " + held.Error)
	case omitted > 0:
		t.Add(fmt.Sprintf("There are %d more of %s, with %d waiting in all.", omitted, held.Type, held.Waiting))
	case held.Total == 0:
		t.Add(held.Type, "-", "-", "0", "-")
	}
}

// resumeFlags holds the flags of holdfast backup resume.
type resumeFlags struct {
	types      []string
	dropBefore string
}

func newResume(c *cli.CLI) *cobra.Command {
	var r resumeFlags
	cmd := &cobra.Command{
		Use:   "resume",
		Short: "Start the queues, schedules, webhooks, back-channel logouts, notifications and alerts of a restored cluster",
		Long: `resume starts what restore has paused; holdfast backup status lists it. Queues and schedules that were already paused in
the backup stay paused. Stop the old cluster first, or both will do the same work.

The old cluster has probably done the work that was due while it still ran. To avoid doing it again, pass the time at which
that cluster stopped to --drop-due-before. Such tasks are cancelled, and such messages and webhook calls are skipped.`,
		Example: "  holdfast backup resume\n  holdfast backup resume --type notifications --drop-due-before 2026-01-31T09:30:00Z",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return r.run(cmd.Context(), c) },
	}

	cmd.Flags().StringSliceVar(&r.types, "type", nil, "resume only these data types, such as queues,notifications (default all)")
	cmd.Flags().StringVar(&r.dropBefore, "drop-due-before", "", "drop paused work that was due before this: now, an age such as 2h, or a time such as 2026-01-31T09:30:00Z")
	return cmd
}

// request validates the flags and builds the request.
func (r *resumeFlags) request() (*pb.ResumeDeliveriesRequest, error) {
	if _, err := all.Types.BackupParts().IDs(r.types); err != nil {
		return nil, cli.UsageErrorf("--type: %v", err)
	}

	req := &pb.ResumeDeliveriesRequest{Types: r.types}
	switch {
	case r.dropBefore == "now":
		req.DropDueBefore = timestamppb.Now()
	case r.dropBefore != "":
		at, err := cli.ParseTime(r.dropBefore, true)
		if err != nil {
			return nil, cli.UsageErrorf("--drop-due-before: %w", err)
		}
		req.DropDueBefore = timestamppb.New(at)
	}
	return req, nil
}

// resumeResult is the result of holdfast backup resume.
type resumeResult struct {
	// Types are the data types whose paused deliveries were resumed.
	Types          []string `json:"types"`
	Queues         int      `json:"queues"`
	Schedules      int      `json:"schedules"`
	CancelledTasks int      `json:"cancelledTasks"`
}

func (r *resumeFlags) run(ctx context.Context, c *cli.CLI) error {
	req, err := r.request()
	if err != nil {
		return err
	}

	return c.Connect(ctx, func(cluster *client.Client) error {
		result, err := resume(ctx, cluster, req)
		if err != nil {
			return err
		}

		deliveries := "-"
		if len(result.Types) > 0 {
			deliveries = strings.Join(result.Types, ",")
		}
		t := &cli.Table{Header: []string{"deliveries", "queues", "schedules", "cancelled tasks"}}
		t.Add(deliveries, fmt.Sprint(result.Queues), fmt.Sprint(result.Schedules), fmt.Sprint(result.CancelledTasks))
		return c.PrintValue(result, t)
	})
}

// resume restarts the paused deliveries of the requested data types. If those include queues, it also cancels the tasks that
// were due before req.DropDueBefore, and resumes the restored queues and schedules.
func resume(ctx context.Context, cluster *client.Client, req *pb.ResumeDeliveriesRequest) (result resumeResult, _ error) {
	isChosen := func(name string) bool { return len(req.Types) == 0 || slices.Contains(req.Types, name) }

	// Check the feature level first: an older node would ignore --type and --drop-due-before, and resume everything.
	before, err := load.Status(ctx, cluster.Conn())
	if err != nil {
		return result, err
	}
	if before.Level < fsm.IsolationLevel && (len(req.Types) > 0 || req.DropDueBefore != nil) {
		return result, status.Error(codes.FailedPrecondition, "--type and --drop-due-before need the new version on all nodes, and a final upgrade")
	}

	if err := load.ResumeDeliveries(ctx, cluster.Conn(), req); err != nil {
		return result, err
	}
	result.Types = slices.DeleteFunc(append([]string{}, before.HeldTypes...), func(name string) bool { return !isChosen(name) })
	if !isChosen(string(access.Queues)) {
		return result, nil
	}

	if req.DropDueBefore != nil {
		if result.CancelledTasks, err = cluster.Queues().CancelRestored(ctx, req.DropDueBefore.AsTime(), fileStepsQueue); err != nil {
			return result, err
		}
	}
	result.Queues, result.Schedules, err = cluster.Queues().ResumeRestored(ctx)
	return result, err
}
