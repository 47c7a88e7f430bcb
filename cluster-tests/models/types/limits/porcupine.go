package limits

import (
	"fmt"
	"reflect"
	"time"

	"github.com/anishathalye/porcupine"

	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// Sequence models one counter under one limit that does not change. It is for checks that use only what clients saw:
// inputs are *history.Op, and those of unknown outcome may take effect at any time.
//
// Decisions depend on time, which is part of the responses. If the outcome of an operation is unknown, so is its time.
// Therefore counters with such operations can only be checked if their window outlasts the test; see CanJudge.
func Sequence(rules limits.Params) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return sequence{m: &meter{}} },
		Step: func(state, input, _ any) (bool, any) {
			return state.(sequence).step(rules, input.(*history.Op))
		},
		Equal: func(a, b any) bool { return reflect.DeepEqual(a, b) },
		Hash: func(state any) uint64 {
			s := state.(sequence)
			return uint64(s.now)*31 + uint64(s.m.level)*17 + uint64(s.m.used) + uint64(s.early)*13
		},
		DescribeOperation: func(input, _ any) string {
			op := input.(*history.Op)
			in, _ := op.Input.(Op)
			answer := op.Outcome.String()
			if rows := rowsOf(op.Output); op.Outcome == history.Definite && len(rows) == 1 {
				answer = fmt.Sprintf("denied %v, %d left at %s", rows[0].Denied, rows[0].Remaining, op.Trace.Time.Format("15:04:05.000"))
			}
			return fmt.Sprintf("%s(%d) → %s", in.Kind, max(in.Request.Weight, 1), answer)
		},
		DescribeState: func(state any) string {
			s := state.(sequence)
			if s.m.rules.Algorithm == 0 {
				return "unused"
			}
			return fmt.Sprintf("%d left", s.m.free(s.now))
		},
	}
}

// CanJudge reports whether Sequence can check all operations of a key.
func CanJudge(rules limits.Params, ops []*history.Op) bool {
	for _, op := range ops {
		in, ok := op.Input.(Op)
		switch {
		case !ok || rules.Algorithm == limits.Concurrency:
			return false
		case op.Outcome == history.Definite && in.Kind != KindReset && len(rowsOf(op.Output)) != 1 && !in.Limited:
			return false
		case in.Kind != KindCheck && in.Kind != KindPeek && in.Kind != KindStatus && in.Kind != KindReset:
			return false
		case op.Outcome == history.Unknown && rules.Algorithm != limits.FixedWindow:
			return false
		}
	}

	return true
}

// sequence is the state of a counter after some operations.
type sequence struct {
	m   *meter
	now fsm.Time // 0 before the first response with a time
	// early is how many tokens were taken before that. They count in the window of the first response.
	early int64
}

func (s sequence) step(rules limits.Params, op *history.Op) (bool, sequence) {
	in := op.Input.(Op)
	n := int64(max(in.Request.Weight, 1))
	if op.Outcome == history.Failed {
		return true, s
	}

	if s.now == 0 && op.Outcome == history.Unknown {
		switch in.Kind {
		case KindCheck:
			s.early += n
		case KindReset:
			s.early = 0
		}
		return true, s
	}

	m := s.m.clone()
	now := s.now

	if op.Outcome == history.Definite {
		now = fsm.Time(op.Trace.Time.UnixMilli())
		switch {
		case in.Kind == KindReset:
			now = max(now, s.now) // the time in the response may be earlier
		case now < s.now || len(rowsOf(op.Output)) != 1:
			return false, s
		}
	}

	switch in.Kind {
	case KindReset:
		m.restart(0)
		return true, sequence{m: m, now: now}
	case KindStatus:
		n = 0
	}

	m.bring(rules, now)
	unasked := s.m
	if s.early > 0 {
		m.use(now, min(s.early, m.free(now)))
		unasked = m.clone()
	}

	short := m.free(now) < n
	if in.Kind == KindCheck && !short {
		m.use(now, n)
	}

	after := sequence{m: m, now: now}
	if op.Outcome != history.Definite {
		return true, after
	}

	row := rowsOf(op.Output)[0]
	ok := row.Denied == short && row.Remaining == tokens(m.free(now)) && row.Used == tokens(m.capacity()-m.free(now)) &&
		!row.ResetAt.Before(time.UnixMilli(int64(now)))
	if d, isDecision := op.Output.(sdklimits.Decision); isDecision {
		ok = ok && d.Allowed == !short
	}
	if in.Kind != KindCheck {
		after.m = unasked // a query changes only the time
	}

	return ok, after
}
