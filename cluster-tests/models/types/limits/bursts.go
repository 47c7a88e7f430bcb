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

// Bursts returns an additional load for Type: size concurrent checks at a time, on counters all over the slots. The SDK
// packs them into few frames, which makes them cheap.
func Bursts(size int) models.Type {
	newLoad := func() models.Load { return &burstLoad{size: size} }
	return models.Type{Name: limitsName, Sim: newLoad, Chaos: newLoad}
}

const (
	// single counts by client. paired also counts by address, so a split may separate the counters of one check.
	single, paired = "single", "paired"

	burstClients, burstPairs = 512, 32
)

type burstLoad struct {
	size           int
	singles, pairs []limits.Request
}

// Prepare implements models.Preparer.
func (l *burstLoad) Prepare(ctx context.Context, by *models.Process) error {
	for _, q := range []*pb.CreatePolicyRequest{{Name: single}, {Name: paired}, {Name: "paired-by-address", Resource: paired, Scope: "ip"}} {
		q.Algorithm = "fixed_window"
		q.RateLimit = 10_000_000
		q.TimeWindow = neverEnds
		if _, err := MakePolicy(ctx, by.Client, q); err != nil {
			return err
		}
	}

	for i := range burstClients {
		l.singles = append(l.singles, limits.Request{Client: fmt.Sprint("c", i), Resource: single})
	}

	for i := 0; len(l.pairs) < burstPairs; i++ {
		// The two slots have at least their first one to four bits in common.
		q := limits.Request{Client: fmt.Sprint("c", i), IP: fmt.Sprint("10.2.0.", len(l.pairs)), Resource: paired}
		if (routing.Slot("client:"+q.Client)^routing.Slot("ip:"+q.IP))>>(15-len(l.pairs)%4) == 0 {
			l.pairs = append(l.pairs, q)
		}
	}
	return nil
}

// Callers implements models.Load.
func (l *burstLoad) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.step}}, 3)
}

func (l *burstLoad) step(by *models.Process) error {
	return by.Together(l.size, func(by *models.Process, i int) (err error) {
		requests := l.singles
		if i == 0 {
			requests = l.pairs
		}

		for n := 0; n < 4 && err == nil; n++ { // a new goroutine costs more than a check
			_, err = decide(by, KindCheck, requests[by.Rand.IntN(len(requests))])
		}
		return err
	})
}

// Unclear implements models.Excuser. Bursts have no queries, and the load of Type judges its own.
func (l *burstLoad) Unclear([]history.Op, []*history.Op) int { return 0 }

// Finish implements models.Finisher: each counter has every acknowledged check once.
func (l *burstLoad) Finish(ctx context.Context, by *models.Process) (j models.Judged) {
	want := make(map[[2]string]models.Bounds)
	for _, op := range by.History.Ops() {
		if in, ok := op.Input.(Op); ok {
			key := [2]string{in.Request.Resource, in.Request.Client}
			want[key] = want[key].With(1, op.Outcome)
		}
	}

	deadline := time.Now().Add(reservationsEnd)
	for _, q := range slices.Concat(l.singles, l.pairs) {
		b := want[[2]string{q.Resource, q.Client}]
		for ; ; time.Sleep(time.Second) {
			d, err := by.Client.Limits().Peek(ctx, q)
			if len(d.Limits) > 0 && !slices.ContainsFunc(d.Limits, func(s limits.State) bool { return !b.Allow(uint64(s.Used)) }) {
				break
			}

			if q.Resource == single || time.Now().After(deadline) { // only pairs reserve tokens
				j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "%s of %s: got %+v, %v; want a count of %d to %d", q.Resource, q.Client, d.Limits, err, b.Least, b.Most))
				break
			}
		}
	}

	return j
}
