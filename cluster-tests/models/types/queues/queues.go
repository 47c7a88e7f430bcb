// Package queues checks task queues in two ways. TestQueueMatchesModel compares one queue with a reference model, request by
// request. In cluster tests, a history checker (judge) compares what producers and workers observed with the documented
// guarantees and with the final contents of the queues. It orders the responses by log position and shard time, but does not
// replay the logs.
package queues

import (
	"context"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
)

const typeName = "queues"

// ExaminedTasks is the key in models.CheckResult.Examined for the number of tasks.
const ExaminedTasks = "tasks followed from enqueue to their end"

// Type returns the data type with a light workload.
func Type() models.Type { return InBatches(4) }

// InBatches returns the data type with a workload that enqueues and leases up to size tasks in one call.
func InBatches(size int) models.Type {
	newLoad := func() models.Load { return &load{maxBatch: size} }
	return models.Type{Name: typeName, ID: pb.TypeID, Machine: machine.Type, Sim: newLoad, Chaos: newLoad}
}

// gpuLabels returns the labels that some tasks require.
func gpuLabels() map[string]string { return map[string]string{"gpu": "yes"} }

// matchesWorker reports whether a worker accepts the type of a task and has its required labels.
func matchesWorker(t *pb.NewTask, worker *pb.LeaseRequest) bool {
	for label, value := range t.Requires {
		if worker.Labels[label] != value {
			return false
		}
	}
	return len(worker.Types) == 0 || slices.Contains(worker.Types, t.Type)
}

// stateAfterFailedDependency returns the state in which a task ends if one of its dependencies ends without completing,
// or "" if the task still runs.
func stateAfterFailedDependency(t *pb.NewTask) string {
	switch t.OnFailure {
	case "continue":
		return ""
	case "skip":
		return "skipped"
	}
	return "failed"
}

// listTasks returns all tasks of a queue, oldest first.
func listTasks(ctx context.Context, c pb.QueuesClient, queue string) (all []*pb.Task, err error) {
	for req := (&pb.ListTasksRequest{Queue: queue, PageSize: 1000}); ; {
		page, err := c.ListTasks(ctx, req)
		if err != nil {
			return nil, err
		}

		all = append(all, page.Tasks...)
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			return all, nil
		}
	}
}
