package sender

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"sync"
	"time"

	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/cron"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

// UsersPerPage returns how many users one FanOut command covers. Each user's notification stores a copy of the variables, so large
// variables reduce the number.
func UsersPerPage(plan *state.Plan) int {
	const limit, bytesPerCommand = 50, 512 << 10
	return min(limit, bytesPerCommand/(len(plan.Variables)+1))
}

// advanceJob creates the notifications for a job's next page of users, and records the progress. It is idempotent.
func (t *term) advanceJob(ctx context.Context, w *state.Work) error {
	j := w.Job
	var schedule *cron.Schedule
	if j.Cron != "" {
		var err error
		if schedule, err = cron.Parse(j.Cron, j.Plan.Zone); err != nil {
			return fmt.Errorf("read the schedule of a job: %w", err)
		}
		if j.Cursor == nil {
			j.Plan.Start = latestRun(schedule, j.Plan, t.now())
		}
	}

	next, err := t.fanOut(ctx, w)
	if err != nil {
		return err
	}

	progress := &state.Advance{Job: j.Id, Steps: j.Steps, Cursor: next}
	if schedule != nil {
		if progress.Start = j.Plan.Start; next == nil {
			progress.Start = schedule.Next(time.UnixMilli(j.Plan.Start)).UnixMilli()
		}
	}
	_, err = shards.Do[state.Empty](ctx, t.Node, machine.OpAdvance, progress)
	return err
}

// fanOut creates the notifications for the page of users at a job's cursor. It returns the next cursor, or nil after the last page of the
// job's current run.
func (t *term) fanOut(ctx context.Context, w *state.Work) (next *state.Cursor, _ error) {
	j := w.Job
	users, next, err := t.nextUsers(ctx, w)
	if err != nil {
		return nil, err
	}

	var mu sync.Mutex
	var erasures []uint64
	err = serve.BySlot(ctx, t.Node, users, routing.Slot, func(ctx context.Context, shard uint32, part []string) error {
		req := &state.FanOut{Job: j.Id, Run: j.Run, Plan: j.Plan, Users: part, Erasures: j.Cursor.GetErasures()}
		result, err := shards.DoInShard[state.FannedOut](ctx, t.Node, shard, machine.OpFanOut, req)

		mu.Lock()
		defer mu.Unlock()
		erasures = append(erasures, result.GetErasures()...)
		return err
	})
	if err != nil {
		return nil, err
	}

	// Erased users were skipped, so repeat this page. It is then read after their erasures, and has them only if they were added since.
	if len(erasures) > 0 {
		next = cmp.Or(j.Cursor, &state.Cursor{})
		next.Erasures = append(next.Erasures, erasures...)
	}
	return next, nil
}

// latestRun returns the schedule's most recent run time up to now. Runs missed during an outage are coalesced into one.
func latestRun(schedule *cron.Schedule, plan *state.Plan, now int64) int64 {
	latest := plan.Start

	// Runs older than the TTL have expired anyway, so the search skips them.
	for after := max(latest, now-plan.Lifetime); ; after = latest {
		next := schedule.Next(time.UnixMilli(after)).UnixMilli()
		if next > now {
			return latest
		}
		latest = next
	}
}

// nextUsers returns the page of users at a job's cursor, and the next cursor, which is nil after the last page.
func (t *term) nextUsers(ctx context.Context, w *state.Work) (users []string, next *state.Cursor, _ error) {
	j := w.Job
	if pages := j.Audience.GetPages(); pages > 0 {
		if number := j.Cursor.GetPage() + 1; number < pages {
			next = &state.Cursor{Page: number}
		}
		return w.Page.GetUsers(), next, nil
	}

	req := &state.FindUsers{Audience: j.Audience, Cursor: j.Cursor, Limit: uint32(UsersPerPage(j.Plan))}
	body, covered, err := serve.QueryShardAt(ctx, t.Node, uint16(j.Cursor.GetSlot()), shards.Call(machine.OpFindUsers, req))
	found, err := calls.Decode[state.FoundUsers](body, err)
	if err != nil {
		return nil, nil, err
	}

	if found.Next == nil && covered.Last < math.MaxUint16 {
		return found.Users, &state.Cursor{Slot: uint32(covered.Last) + 1}, nil
	}
	return found.Users, found.Next, nil
}
