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

// The reservations of multi-shard checks expire within reservationExpiryTimeout. Until then, the test rereads counters
// that disagree with the history every pollInterval.
const (
	reservationExpiryTimeout = 2 * time.Minute
	pollInterval             = 50 * time.Millisecond
)

// Finish implements models.Finisher: it reads every counter that was used, and compares the per-address counters with
// the history.
func (l *chaosLoad) Finish(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	used := make(map[string]bool)
	for _, op := range proc.History.Ops() {
		if in, ok := op.Input.(Op); ok && in.Request.Resource == resourceCounted {
			used[in.Request.Client] = true
		}
	}

	for key := range used {
		if _, err := decide(proc, KindPeek, limits.Request{Client: key, Resource: resourceCounted}); err != nil {
			j.Violations = append(j.Violations, models.Violationf(models.KindSum, "the last read of %s: %v", key, err))
		}
	}

	j.Add(l.verifyCrossShardCounts(ctx, proc))
	return j
}

// verifyCrossShardCounts compares the per-address counters with the responses to clients. It polls, because tokens that a
// crashed node reserved but never confirmed are refunded only when the reservation expires.
func (l *chaosLoad) verifyCrossShardCounts(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	want := crossShardBounds(proc.History.Ops())
	ctx, cancel := context.WithTimeout(ctx, reservationExpiryTimeout)
	defer cancel()

	for {
		err := l.compareCrossShardCounts(ctx, proc.Client, want)
		if err == nil {
			break
		}

		select {
		case <-time.After(pollInterval):
			continue
		case <-ctx.Done():
		}

		j.Violations = append(j.Violations, models.Violationf(models.KindSum, "counters of two shards still disagree after %v: %v", reservationExpiryTimeout, err))
		break
	}

	checks := 0
	for _, b := range want {
		checks += int(b.Min)
	}

	j.Examined = map[string]int{"checks that took tokens in two shards": checks}
	return j
}

func (l *chaosLoad) compareCrossShardCounts(ctx context.Context, cl *client.Client, want map[string]models.Bounds) error {
	for _, address := range l.addresses {
		d, err := cl.Limits().Peek(ctx, limits.Request{IP: address, Resource: resourceCrossShard})
		if err != nil || len(d.Limits) != 1 {
			return fmt.Errorf("count of %s: %d limits, %w", address, len(d.Limits), err)
		}
		if b, n := want[address], uint64(d.Limits[0].Used); !b.Contains(n) {
			return fmt.Errorf("%s has count %d, but between %d and %d checks were allowed", address, n, b.Min, b.Max)
		}
	}
	return nil
}

// crossShardBounds returns the allowed range of each IP address's counter. A check that one shard denies must not take tokens
// in the other shard.
func crossShardBounds(ops []history.Op) map[string]models.Bounds {
	all := make(map[string]models.Bounds)
	for _, op := range ops {
		in, ok := op.Input.(Op)
		if !ok || in.Kind != KindCheck || in.Request.Resource != resourceCrossShard {
			continue
		}
		if d, _ := op.Output.(limits.Decision); op.Outcome == history.Unknown || d.Allowed {
			all[in.Request.IP] = all[in.Request.IP].With(1, op.Outcome)
		}
	}
	return all
}
