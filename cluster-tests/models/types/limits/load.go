package limits

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// neverEnds is the length of a fixed window that outlasts every test, in seconds.
const neverEnds = 360 * 24 * 3600

// rulesOf returns the rules of policies, by name.
func rulesOf(policies ...*pb.CreatePolicyRequest) map[string]limits.Params {
	all := make(map[string]limits.Params)
	for _, q := range policies {
		a, _ := limits.ParseAlgorithm(q.Algorithm)
		all[q.Name] = limits.Params{Algorithm: a, Rate: q.RateLimit, Window: fsm.Millis(q.TimeWindow * 1000), Burst: q.BurstCapacity}
	}
	return all
}

// decide asks for a decision to which a limit applies.
func decide(by *models.Process, kind string, q sdklimits.Request) (d sdklimits.Decision, err error) {
	err = by.Do(Op{Kind: kind, Request: q, Limited: true}, func(ctx context.Context) (any, error) {
		var err error
		switch l := by.Client.Limits(); kind {
		case KindPeek:
			d, err = l.Peek(ctx, q)
		case KindLease:
			d, err = l.Async(ctx, q)
		default:
			d, err = l.Check(ctx, q)
		}
		return d, err
	})
	return d, err
}

// release frees a slot.
func release(by *models.Process, q sdklimits.Request, token string) error {
	return by.Do(Op{Kind: KindRelease, Request: q, Limited: true}, func(ctx context.Context) (any, error) {
		return nil, by.Client.Limits().Release(ctx, q, token)
	})
}
