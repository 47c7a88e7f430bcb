// Package queues checks task queues in two ways. A test compares one queue with a reference model, request by request. In cluster
// tests, a history checker (the judge) compares what producers and workers observed with the documented guarantees and with the
// final contents of the queues. It orders the responses by log position and shard time, but does not replay the logs.
package queues

import (
	"context"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
)

const name = "queues"

// Followed is the key in models.Judged.Looked for the number of tasks.
const Followed = "tasks followed from enqueue to their end"

// Type returns the data type with a light load.
func Type() models.Type { return InBatches(4) }

// InBatches returns the data type with a load that enqueues and leases up to size tasks in one call.
func InBatches(size int) models.Type {
	newLoad := func() models.Load { return &load{batch: size} }
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: newLoad, Chaos: newLoad}
}

// gpu returns the labels that some tasks require.
func gpu() map[string]string { return map[string]string{"gpu": "yes"} }

// suits reports whether a worker accepts the type of a task and has its required labels.
func suits(t *pb.NewTask, worker *pb.LeaseRequest) bool {
	for label, value := range t.Requires {
		if worker.Labels[label] != value {
			return false
		}
	}
	return len(worker.Types) == 0 || slices.Contains(worker.Types, t.Type)
}

// afterFailure returns the state in which a task ends if a dependency is not completed, or "" if the task still runs.
func afterFailure(t *pb.NewTask) string {
	switch t.OnFailure {
	case "continue":
		return ""
	case "skip":
		return "skipped"
	}
	return "failed"
}

// list returns all tasks of a queue, oldest first.
func list(ctx context.Context, c pb.QueuesClient, queue string) (all []*pb.Task, err error) {
	for q := (&pb.ListTasksRequest{Queue: queue, PageSize: 1000}); ; {
		page, err := c.ListTasks(ctx, q)
		if err != nil {
			return nil, err
		}

		all = append(all, page.Tasks...)
		if q.PageToken = page.NextPageToken; q.PageToken == "" {
			return all, nil
		}
	}
}
