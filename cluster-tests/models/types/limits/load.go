package limits

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// endlessWindowSeconds is the length of a fixed window that outlasts every test, in seconds.
const endlessWindowSeconds = 360 * 24 * 3600

// rulesOf returns the limit parameters of each policy, keyed by policy name.
func rulesOf(policies ...*pb.CreatePolicyRequest) map[string]limits.Params {
	all := make(map[string]limits.Params)
	for _, req := range policies {
		a, _ := limits.ParseAlgorithm(req.Algorithm)
		all[req.Name] = limits.Params{Algorithm: a, Rate: req.RateLimit, Window: fsm.Millis(req.TimeWindow * 1000), Burst: req.BurstCapacity}
	}
	return all
}

// decide runs a check, a peek or a check against leased tokens, depending on kind, and records it in the history.
// At least one limit must apply to req.
func decide(proc *models.Process, kind string, req sdklimits.Request) (d sdklimits.Decision, err error) {
	err = proc.Do(Op{Kind: kind, Request: req, Limited: true}, func(ctx context.Context) (any, error) {
		var err error
		switch l := proc.Client.Limits(); kind {
		case KindPeek:
			d, err = l.Peek(ctx, req)
		case KindLease:
			d, err = l.Async(ctx, req)
		default:
			d, err = l.Check(ctx, req)
		}
		return d, err
	})
	return d, err
}

// release frees a concurrency slot and records the call in the history.
func release(proc *models.Process, req sdklimits.Request, token string) error {
	return proc.Do(Op{Kind: KindRelease, Request: req, Limited: true}, func(ctx context.Context) (any, error) {
		return nil, proc.Client.Limits().Release(ctx, req, token)
	})
}
