package limits

import (
	"context"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// Bursts returns a rate limit workload to run in addition to that of Type. Each of its steps runs size concurrent callers on
// counters spread over all routing slots. The checks are cheap, because the SDK batches them into few frames.
func Bursts(size int) models.Type {
	newLoad := func() models.Load { return &burstLoad{size: size} }
	return models.Type{Name: limitsName, Sim: newLoad, Chaos: newLoad}
}

const (
	// resourceSingle has one per-client limit. resourcePaired also has a per-IP limit, so a shard split may separate
	// the two counters of one check.
	resourceSingle, resourcePaired = "single", "paired"

	// The numbers of distinct requests for resourceSingle and resourcePaired.
	burstClients, burstPairs = 512, 32
)

type burstLoad struct {
	size           int
	singles, pairs []limits.Request
}

// Prepare implements models.Preparer.
func (l *burstLoad) Prepare(ctx context.Context, proc *models.Process) error {
	for _, req := range []*pb.CreatePolicyRequest{{Name: resourceSingle}, {Name: resourcePaired}, {Name: "paired-by-address", Resource: resourcePaired, Scope: "ip"}} {
		req.Algorithm = "fixed_window"
		req.RateLimit = 10_000_000
		req.TimeWindow = endlessWindowSeconds
		if _, err := CreateAndAssignPolicy(ctx, proc.Client, req); err != nil {
			return err
		}
	}

	for i := range burstClients {
		l.singles = append(l.singles, limits.Request{Client: fmt.Sprint("c", i), Resource: resourceSingle})
	}

	for i := 0; len(l.pairs) < burstPairs; i++ {
		// Choose routing slots that share at least their first one to four bits, so that it takes several splits to
		// separate some of the pairs.
		req := limits.Request{Client: fmt.Sprint("c", i), IP: fmt.Sprint("10.2.0.", len(l.pairs)), Resource: resourcePaired}
		if (routing.Slot("client:"+req.Client)^routing.Slot("ip:"+req.IP))>>(15-len(l.pairs)%4) == 0 {
			l.pairs = append(l.pairs, req)
		}
	}
	return nil
}

// Callers implements models.Load.
func (l *burstLoad) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.step}}, 3)
}

func (l *burstLoad) step(proc *models.Process) error {
	return proc.Concurrently(l.size, func(proc *models.Process, i int) (err error) {
		requests := l.singles
		if i == 0 {
			requests = l.pairs
		}

		for n := 0; n < 4 && err == nil; n++ { // several checks per goroutine, to amortize the cost of starting it
			_, err = decide(proc, KindCheck, requests[proc.Rand.IntN(len(requests))])
		}
		return err
	})
}

// CountUnexpectedUnverifiable implements models.UnverifiableCounter. It returns 0 because this workload records no
// queries. The main rate limit workload counts the unverifiable queries that it sends.
func (l *burstLoad) CountUnexpectedUnverifiable([]history.Op, []*history.Op) int { return 0 }

// Finish implements models.Finisher: each counter must include every acknowledged check exactly once.
func (l *burstLoad) Finish(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	want := make(map[[2]string]models.Bounds)
	for _, op := range proc.History.Ops() {
		if in, ok := op.Input.(Op); ok {
			key := [2]string{in.Request.Resource, in.Request.Client}
			want[key] = want[key].With(1, op.Outcome)
		}
	}

	deadline := time.Now().Add(reservationExpiryTimeout)
	for _, req := range slices.Concat(l.singles, l.pairs) {
		b := want[[2]string{req.Resource, req.Client}]
		for ; ; time.Sleep(time.Second) {
			d, err := proc.Client.Limits().Peek(ctx, req)
			if len(d.Limits) > 0 && !slices.ContainsFunc(d.Limits, func(s limits.State) bool { return !b.Contains(uint64(s.Used)) }) {
				break
			}

			if req.Resource == resourceSingle || time.Now().After(deadline) { // retry only resourcePaired, whose reservations may not have expired yet
				j.Violations = append(j.Violations, models.Violationf(models.KindSum, "%s of %s: got %+v, %v; want a count of %d to %d", req.Resource, req.Client, d.Limits, err, b.Min, b.Max))
				break
			}
		}
	}

	return j
}
