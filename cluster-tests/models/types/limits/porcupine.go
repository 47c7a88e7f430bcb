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

// Sequence returns a Porcupine model of one counter under a limit that does not change. It uses only what clients
// observed: inputs are *history.Op, and an operation of unknown outcome may take effect at any time.
//
// Decisions depend on the shard time, which is part of each response and therefore missing if the outcome is unknown. A
// counter with such operations can be checked only if its window outlasts the test; see CanCheckSequence.
func Sequence(rules limits.Params) porcupine.Model {
	return porcupine.Model{
		Init: func() any { return counterState{m: &meter{}} },
		Step: func(state, input, _ any) (bool, any) {
			return state.(counterState).step(rules, input.(*history.Op))
		},
		Equal: func(a, b any) bool { return reflect.DeepEqual(a, b) },
		Hash: func(state any) uint64 {
			s := state.(counterState)
			return uint64(s.now)*31 + uint64(s.m.level)*17 + uint64(s.m.used) + uint64(s.untimedTokens)*13
		},
		DescribeOperation: func(input, _ any) string {
			op := input.(*history.Op)
			in, _ := op.Input.(Op)
			result := op.Outcome.String()
			if rows := limitStatesOf(op.Output); op.Outcome == history.Definite && len(rows) == 1 {
				result = fmt.Sprintf("denied %v, %d left at %s", rows[0].Denied, rows[0].Remaining, op.Trace.Time.Format("15:04:05.000"))
			}
			return fmt.Sprintf("%s(%d) → %s", in.Kind, max(in.Request.Weight, 1), result)
		},
		DescribeState: func(state any) string {
			s := state.(counterState)
			if s.m.rules.Algorithm == 0 {
				return "unused"
			}
			return fmt.Sprintf("%d left", s.m.free(s.now))
		},
	}
}

// CanCheckSequence reports whether Sequence can check all of the given operations on one counter.
func CanCheckSequence(rules limits.Params, ops []*history.Op) bool {
	for _, op := range ops {
		in, ok := op.Input.(Op)
		switch {
		case !ok || rules.Algorithm == limits.Concurrency:
			return false
		case op.Outcome == history.Definite && in.Kind != KindReset && len(limitStatesOf(op.Output)) != 1 && !in.Limited:
			return false
		case in.Kind != KindCheck && in.Kind != KindPeek && in.Kind != KindStatus && in.Kind != KindReset:
			return false
		case op.Outcome == history.Unknown && rules.Algorithm != limits.FixedWindow:
			return false
		}
	}

	return true
}

// counterState is the state of a counter after some operations.
type counterState struct {
	m   *meter
	now fsm.Time // 0 before the first response that carries a shard time
	// untimedTokens is the number of tokens taken while now was 0. They are charged to the window of the first
	// response that carries a shard time.
	untimedTokens int64
}

func (s counterState) step(rules limits.Params, op *history.Op) (bool, counterState) {
	in := op.Input.(Op)
	n := int64(max(in.Request.Weight, 1))
	if op.Outcome == history.Failed {
		return true, s
	}

	if s.now == 0 && op.Outcome == history.Unknown {
		switch in.Kind {
		case KindCheck:
			s.untimedTokens += n
		case KindReset:
			s.untimedTokens = 0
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
		case now < s.now || len(limitStatesOf(op.Output)) != 1:
			return false, s
		}
	}

	switch in.Kind {
	case KindReset:
		m.restart(0)
		return true, counterState{m: m, now: now}
	case KindStatus:
		n = 0
	}

	m.advance(rules, now)
	unchanged := s.m
	if s.untimedTokens > 0 {
		m.use(now, min(s.untimedTokens, m.free(now)))
		unchanged = m.clone()
	}

	insufficient := m.free(now) < n
	if in.Kind == KindCheck && !insufficient {
		m.use(now, n)
	}

	after := counterState{m: m, now: now}
	if op.Outcome != history.Definite {
		return true, after
	}

	row := limitStatesOf(op.Output)[0]
	ok := row.Denied == insufficient && row.Remaining == clampTokens(m.free(now)) && row.Used == clampTokens(m.capacity()-m.free(now)) &&
		!row.ResetAt.Before(time.UnixMilli(int64(now)))
	if d, isDecision := op.Output.(sdklimits.Decision); isDecision {
		ok = ok && d.Allowed == !insufficient
	}
	if in.Kind != KindCheck {
		after.m = unchanged // a query advances the time but leaves the meter unchanged
	}

	return ok, after
}
