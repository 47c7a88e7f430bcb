package limits

import (
	"context"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// All reservations of checks over several shards have expired after reservationsEnd. Until then, the counters are read
// again every pollEvery.
const (
	reservationsEnd = 2 * time.Minute
	pollEvery       = 50 * time.Millisecond
)

// Finish implements models.Finisher: it reads every counter that was used, and compares the counters by address with
// the history.
func (l *chaosLoad) Finish(ctx context.Context, by *models.Process) (j models.Judged) {
	used := make(map[string]bool)
	for _, op := range by.History.Ops() {
		if in, ok := op.Input.(Op); ok && in.Request.Resource == counted {
			used[in.Request.Client] = true
		}
	}

	for key := range used {
		if _, err := decide(by, KindPeek, limits.Request{Client: key, Resource: counted}); err != nil {
			j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "the last read of %s: %v", key, err))
		}
	}

	j.Add(l.countCrossed(ctx, by))
	return j
}

// countCrossed compares the counters by address with the responses to clients. Tokens that a dead node had only reserved
// come back when the reservation expires.
func (l *chaosLoad) countCrossed(ctx context.Context, by *models.Process) (j models.Judged) {
	want := crossedChecks(by.History.Ops())
	ctx, cancel := context.WithTimeout(ctx, reservationsEnd)
	defer cancel()

	for {
		err := l.compareCrossed(ctx, by.Client, want)
		if err == nil {
			break
		}

		select {
		case <-time.After(pollEvery):
			continue
		case <-ctx.Done():
		}

		j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "counters of two shards still disagree after %v: %v", reservationsEnd, err))
		break
	}

	checks := 0
	for _, b := range want {
		checks += int(b.Least)
	}

	j.Looked = map[string]int{"checks that took tokens in two shards": checks}
	return j
}

func (l *chaosLoad) compareCrossed(ctx context.Context, cl *client.Client, want map[string]models.Bounds) error {
	for _, address := range l.addresses {
		d, err := cl.Limits().Peek(ctx, limits.Request{IP: address, Resource: crossed})
		if err != nil || len(d.Limits) != 1 {
			return fmt.Errorf("count of %s: %d limits, %w", address, len(d.Limits), err)
		}
		if b, n := want[address], uint64(d.Limits[0].Used); !b.Allow(n) {
			return fmt.Errorf("%s has count %d, but between %d and %d checks were allowed", address, n, b.Least, b.Most)
		}
	}
	return nil
}

// crossedChecks counts the allowed checks over two shards, by address. If one shard denies a check, it must not take
// tokens in the other.
func crossedChecks(ops []history.Op) map[string]models.Bounds {
	all := make(map[string]models.Bounds)
	for _, op := range ops {
		in, ok := op.Input.(Op)
		if !ok || in.Kind != KindCheck || in.Request.Resource != crossed {
			continue
		}
		if d, _ := op.Output.(limits.Decision); op.Outcome == history.Unknown || d.Allowed {
			all[in.Request.IP] = all[in.Request.IP].With(1, op.Outcome)
		}
	}
	return all
}
