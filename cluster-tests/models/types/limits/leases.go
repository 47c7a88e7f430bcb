package limits

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// grantedLease is a lease of tokens, which its holder spends without contacting the shard. [from, to] contains the period in
// which the holder may spend them, on the history's clock, which holders also use. The holder cannot have the tokens before the
// log entry commits at from. Its lease expires no later than to, because it counts the TTL from when it sent the request.
type grantedLease struct {
	holder   [16]byte
	from, to time.Duration
	left     map[limits.Key]int64 // tokens that were not returned
}

func newGrantedLease(m *models.ExecContext, ttl fsm.Time) *grantedLease {
	return &grantedLease{m.Client, m.CommittedBy, m.CommittedBy + time.Duration(ttl)*time.Millisecond, make(map[limits.Key]int64)}
}

func (l *grantedLease) returnUnused(key limits.Key, unused int64) {
	if l != nil {
		l.left[key] -= unused
	}
}

// JudgeLocal implements models.LocalJudge: clients only spend tokens that were leased to them, only before the lease
// ends, and they do not return tokens that they have spent.
func (l *model) JudgeLocal(_ uint32, ops []*history.Op, holder func(op *history.Op) (client [16]byte, ok bool)) (checked int, violations []models.Violation) {
	type account struct {
		key    limits.Key
		holder [16]byte
	}

	spent := make(map[account][]tokenDelta)
	for _, op := range ops {
		in := op.Input.(Op)
		d, decided := op.Output.(sdklimits.Decision)
		if in.Kind != KindLease || op.Outcome != history.Definite || !decided || d.Fallback {
			continue
		}

		client, known := holder(op)
		if !known {
			continue
		}

		requested := l.limitsByRequest[requestKey(in.Request)]
		if len(requested) > 0 {
			checked++
		}

		for _, limit := range requested {
			if n := int64(max(in.Request.Weight, 1)); d.Allowed && !limit.Shadow {
				a := account{limit.Key, client}
				spent[a] = append(spent[a], tokenDelta{op.Return, op.Call, n})
			}
		}
	}

	for a, deltas := range spent {
		for _, lease := range l.leases {
			if n := lease.left[a.key]; n > 0 && lease.holder == a.holder {
				deltas = append(deltas, tokenDelta{lease.from, lease.to, -n})
			}
		}

		if err := checkSpendingCovered(deltas); err != nil {
			violations = append(violations, models.Violationf(models.KindLease, "counter %x, holder %x: %v", a.key, a.holder, err))
		}
	}

	slices.SortFunc(violations, func(a, b models.Violation) int { return cmp.Compare(a.Detail, b.Detail) })
	return checked, violations
}

// tokenDelta is n spent tokens, or leased tokens if n is negative. It is included in an interval [x, y] if x ≤ first and
// y ≥ last. For spent tokens, first and last are the call's start and end, so the interval must contain the whole call. For
// leased tokens, first is the lease's end and last its start, so the interval need only overlap the lease.
type tokenDelta struct {
	last, first time.Duration
	n           int64
}

// checkSpendingCovered returns an error if more tokens were spent than leased in some interval [x, y]. It maximizes F(y) -
// G(x) for x ≤ y, where F(y) sums the deltas with last ≤ y, and G(x) those with first < x.
func checkSpendingCovered(deltas []tokenDelta) error {
	byLast := slices.SortedFunc(slices.Values(deltas), func(a, b tokenDelta) int { return cmp.Compare(a.last, b.last) })
	byFirst := slices.SortedFunc(slices.Values(deltas), func(a, b tokenDelta) int { return cmp.Compare(a.first, b.first) })

	var times []time.Duration
	for _, s := range deltas {
		times = append(times, s.first, s.last)
	}

	slices.Sort(times)
	var sumF, sumG, minG int64
	var begin time.Duration

	i := 0
	j := 0
	for _, t := range slices.Compact(times) {
		for ; j < len(byFirst) && byFirst[j].first < t; j++ {
			sumG += byFirst[j].n
		}

		if sumG < minG || t == times[0] {
			minG = sumG
			begin = t
		}

		for ; i < len(byLast) && byLast[i].last <= t; i++ {
			sumF += byLast[i].n
		}

		if over := sumF - minG; over > 0 {
			return fmt.Errorf("between %s and %s holders spent %d more tokens than they had been lent", begin, t, over)
		}
	}

	return nil
}
