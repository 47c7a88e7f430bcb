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

// loaned is a lease of tokens, which its holder spends without asking the shard. Its times are on the clock of the
// history, because holders use that clock. A holder has the tokens at the earliest when the entry is committed. It counts
// the lease from its request, which was earlier.
type loaned struct {
	holder   [16]byte
	from, to time.Duration
	left     map[limits.Key]int64 // tokens that were not returned
}

func newLoaned(m *models.Moment, ttl fsm.Time) *loaned {
	return &loaned{m.Client, m.Told, m.Told + time.Duration(ttl)*time.Millisecond, make(map[limits.Key]int64)}
}

func (l *loaned) back(key limits.Key, unused int64) {
	if l != nil {
		l.left[key] -= unused
	}
}

// JudgeLocal implements models.LocalJudge: clients only spend tokens that were lent to them, only before the lease
// ends, and they do not return tokens that they have spent.
func (l *model) JudgeLocal(_ uint32, ops []*history.Op, holder func(op *history.Op) (client [16]byte, ok bool)) (judged int, broken []models.Violation) {
	type account struct {
		key    limits.Key
		holder [16]byte
	}

	spent := make(map[account][]step)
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

		asked := l.learned[subject(in.Request)]
		if len(asked) > 0 {
			judged++
		}

		for _, limit := range asked {
			if n := int64(max(in.Request.Weight, 1)); d.Allowed && !limit.Shadow {
				a := account{limit.Key, client}
				spent[a] = append(spent[a], step{op.Return, op.Call, n})
			}
		}
	}

	for a, steps := range spent {
		for _, loan := range l.loans {
			if n := loan.left[a.key]; n > 0 && loan.holder == a.holder {
				steps = append(steps, step{loan.from, loan.to, -n})
			}
		}

		if err := covered(steps); err != nil {
			broken = append(broken, models.Violationf(models.BrokenLease, "counter %x, holder %x: %v", a.key, a.holder, err))
		}
	}

	slices.SortFunc(broken, func(a, b models.Violation) int { return cmp.Compare(a.Detail, b.Detail) })
	return judged, broken
}

// step is tokens that were spent, or lent if n is negative. They count in an interval that begins at or before first
// and ends at or after last. So spent tokens count if the interval contains the whole call, and lent ones if it
// contains any part of the lease.
type step struct {
	last, first time.Duration
	n           int64
}

// covered returns an error if there is an interval in which more was spent than lent. That is where F(y) - G(x), x ≤ y,
// is largest: F(y) sums up the steps with last ≤ y, and G(x) those with first < x.
func covered(steps []step) error {
	byLast := slices.SortedFunc(slices.Values(steps), func(a, b step) int { return cmp.Compare(a.last, b.last) })
	byFirst := slices.SortedFunc(slices.Values(steps), func(a, b step) int { return cmp.Compare(a.first, b.first) })

	var times []time.Duration
	for _, s := range steps {
		times = append(times, s.first, s.last)
	}

	slices.Sort(times)
	var here, gone, least int64
	var begin time.Duration

	i := 0
	j := 0
	for _, t := range slices.Compact(times) {
		for ; j < len(byFirst) && byFirst[j].first < t; j++ {
			gone += byFirst[j].n
		}

		if gone < least || t == times[0] {
			least = gone
			begin = t
		}

		for ; i < len(byLast) && byLast[i].last <= t; i++ {
			here += byLast[i].n
		}

		if over := here - least; over > 0 {
			return fmt.Errorf("between %s and %s holders spent %d more tokens than they had been lent", begin, t, over)
		}
	}

	return nil
}
