package queues

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// pausedWork implements serve.Service.PausedWork. It lists the queues and schedules that a restore has paused.
func (e *Engine) pausedWork(ctx context.Context) ([]serve.PausedWork, error) {
	held, err := e.restoredQueues(ctx)
	if err != nil {
		return held, err
	}

	schedules, err := e.restoredSchedules(ctx)
	return append(held, schedules...), err
}

func (e *Engine) restoredQueues(ctx context.Context) (held []serve.PausedWork, _ error) {
	for req := new(pb.ListQueuesRequest); ; {
		page, err := e.listQueues(ctx, req)
		if err != nil {
			return held, err
		}

		for _, queue := range page.Queues {
			if !queue.Restored {
				continue
			}
			depth := queue.Depth
			unfinished := depth.GetWaiting() + depth.GetScheduled() + depth.GetReady() + depth.GetRunning() + depth.GetRetrying()
			held = append(held, serve.PausedWork{Kind: "queue", Name: queue.Queue, Waiting: &unfinished})
		}

		if page.NextPageToken == "" {
			return held, nil
		}
		req.PageToken = page.NextPageToken
	}
}

func (e *Engine) restoredSchedules(ctx context.Context) (held []serve.PausedWork, _ error) {
	for req := new(pb.ListSchedulesRequest); ; {
		page, err := e.listSchedules(ctx, req)
		if err != nil {
			return held, err
		}

		for _, schedule := range page.Schedules {
			if schedule.Restored {
				held = append(held, serve.PausedWork{Kind: "schedule", Name: schedule.Name})
			}
		}

		if page.NextPageToken == "" {
			return held, nil
		}
		req.PageToken = page.NextPageToken
	}
}
