package notifications

import (
	"context"
	"encoding/hex"
	"maps"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const jobKind = "notification job"

// effects implements serve.Service.Effects.
func (s *service) effects(ctx context.Context, by func(principal string) bool) ([]serve.Effect, error) {
	effects := s.providers.Effects(by)

	jobs, err := s.unfinishedJobs(ctx, func(j *state.Job) bool { return by(j.Author) })
	for _, waiting := range jobs {
		j := waiting.Job
		effects = append(effects, serve.Effect{
			Area: Area, Scope: j.Plan.Template, Kind: jobKind, Name: hex.EncodeToString(j.Id), CreatedBy: j.Author, Irreversible: true,
			Pause: func(ctx context.Context) error { return s.cancelJob(ctx, j) },
		})
	}
	return effects, err
}

// ratePolicyUsers implements serve.Service.RatePolicyUsers.
func (s *service) ratePolicyUsers(context.Context) (users []serve.RatePolicyUser, _ error) {
	for _, p := range s.providers.All() {
		if policy := p.Config.RatePolicy; policy != "" {
			users = append(users, serve.RatePolicyUser{Area: Area, Kind: "provider", Name: p.Config.Name, Policy: policy})
		}
	}
	return users, nil
}

// pausedWork implements serve.Service.PausedWork.
func (s *service) pausedWork(ctx context.Context) (held []serve.PausedWork, _ error) {
	jobs, err := s.unfinishedJobs(ctx, func(*state.Job) bool { return true })
	for _, waiting := range jobs {
		count := waiting.Deliveries
		if j := waiting.Job; j.Due != 0 {
			count = max(count, j.EstimatedUsers) // the job has not created all its deliveries yet
		}
		held = append(held, serve.PausedWork{Kind: jobKind, Name: hex.EncodeToString(waiting.Id), Waiting: &count, Due: fsm.Time(waiting.Due)})
	}
	return held, err
}

// unfinishedJobs returns the jobs that pass filter and may still send something, ordered by id. These are open jobs, which have yet to
// create notifications, and jobs with waiting deliveries. On error, it also returns the jobs found so far.
func (s *service) unfinishedJobs(ctx context.Context, filter func(*state.Job) bool) ([]*state.WaitingJob, error) {
	if !s.tickets.HasKey() { // there is no signing key, so notifications were never used
		return nil, nil
	}

	// Scan the open jobs first. A job that stops being open between the two scans has created its deliveries by then, so the second scan
	// finds it.
	found := jobSet{filter: filter, byID: make(map[string]*state.WaitingJob)}
	err := s.findOpenJobs(ctx, found)
	if err == nil {
		err = s.findWaitingJobs(ctx, found)
	}

	var list []*state.WaitingJob
	for _, id := range slices.Sorted(maps.Keys(found.byID)) {
		if waiting := found.byID[id]; found.wants(waiting.Job) {
			list = append(list, waiting)
		}
	}
	return list, err
}

// jobSet collects unfinished jobs by id. For each job, it sums the waiting deliveries that the shards report and keeps the earliest due
// time.
type jobSet struct {
	filter func(*state.Job) bool
	byID   map[string]*state.WaitingJob
}

func (set jobSet) wants(j *state.Job) bool { return j != nil && !j.Cancelled && set.filter(j) }

func (set jobSet) add(part *state.WaitingJob) {
	if part.Job != nil && !set.wants(part.Job) {
		return
	}

	sum := set.byID[string(part.Id)]
	if sum == nil {
		set.byID[string(part.Id)] = part
		return
	}
	sum.Deliveries += part.Deliveries
	sum.Due = min(sum.Due, part.Due)
}

func (s *service) findOpenJobs(ctx context.Context, found jobSet) error {
	for req := (&state.ListJobs{Limit: 1000}); ; {
		jobs, last, err := s.openJobs(ctx, req)
		if err != nil {
			return err
		}

		for _, j := range jobs {
			found.add(&state.WaitingJob{Id: j.Id, Due: j.Due, Job: j})
		}

		if last == nil {
			return nil
		}
		req.After = last
	}
}

func (s *service) findWaitingJobs(ctx context.Context, found jobSet) error {
	query := func(from []byte) fsm.Call { return shards.Call(machine.OpWaiting, &state.FindWaiting{From: from}) }
	err := serve.EachPage(ctx, s.node, nil, query, func(_ uint32, body []byte) (next []byte, more bool, _ error) {
		var page state.Waiting
		if err := page.UnmarshalVT(body); err != nil {
			return nil, false, err
		}

		for _, part := range page.Jobs {
			found.add(part)
		}
		return page.Next, len(page.Next) > 0, nil
	})
	if err != nil {
		return err
	}

	// The row of a multi-user job can be in a different shard from its deliveries.
	for _, waiting := range found.byID {
		if waiting.Job != nil {
			continue
		}

		row, err := shards.Do[state.JobState](ctx, s.node, machine.OpJob, &state.JobRef{Job: waiting.Id})
		if err != nil {
			return err
		}
		waiting.Job = row.Job
	}
	return nil
}
