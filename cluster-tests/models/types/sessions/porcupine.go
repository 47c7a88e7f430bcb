package sessions

import (
	"fmt"
	"strings"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// independentUserPrefix is the name prefix of users whose sessions do not affect each other: clients end them individually and
// never change their tokens. Porcupine can therefore check each session separately.
const independentUserPrefix = "alone-"

// phase is the state of a session.
type phase uint8

const (
	phaseAbsent phase = iota
	phaseActive
	phaseEnded
)

var phaseNames = [...]string{"absent", "living", "ended"}

// sessionSequences configures porcupine with one key for each session of the independent users.
func sessionSequences() models.LinearizabilitySpec {
	return models.LinearizabilitySpec{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(Op)
			id := in.Session
			if out, responded := op.Output.(Response); responded && in.Kind == KindLogin {
				id = out.Session
			}
			return id, ok && id != "" && strings.HasPrefix(in.User, independentUserPrefix) && in.MaxStale == 0 && !in.Forged
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			for _, op := range ops {
				switch op.Input.(Op).Kind {
				case KindLogin, KindValidate, KindGet, KindRevoke, KindLogout:
				default:
					return porcupine.Model{}, false
				}
			}
			return PorcupineModel(), true
		},
	}
}

// PorcupineModel returns the porcupine model of one session. Its inputs are of type *history.Op. An operation with an
// unknown outcome may take effect at any time after its call.
func PorcupineModel() porcupine.Model {
	return porcupine.Model{
		Init: func() any { return phaseAbsent },
		Step: func(state, input, _ any) (bool, any) { return state.(phase).step(input.(*history.Op)) },
		DescribeOperation: func(input, _ any) string {
			op := input.(*history.Op)
			in, _ := op.Input.(Op)

			out, responded := op.Output.(Response)
			if !responded {
				return fmt.Sprintf("%s → %s", in.Kind, op.Outcome)
			}
			return fmt.Sprintf("%s → valid %v %s, found %v %s, %d ended", in.Kind, out.Valid, out.Reason, out.Found, out.EndReason, out.EndedCount)
		},
		DescribeState: func(state any) string { return phaseNames[state.(phase)] },
	}
}

// step reports whether op's response is legal in phase p, and returns the next phase.
func (p phase) step(op *history.Op) (bool, any) {
	in, _ := op.Input.(Op)
	out, responded := op.Output.(Response)

	switch {
	case op.Outcome == history.Failed:
		return true, p
	case in.Kind == KindLogin:
		return p == phaseAbsent, phaseActive
	case in.Kind == KindValidate:
		return !responded || out.Valid == (p == phaseActive), p
	case in.Kind == KindGet:
		return !responded || out.isActive() == (p == phaseActive), p
	case p == phaseActive: // a revocation or a logout
		return !responded || out.EndedCount == 1, phaseEnded
	}

	return !responded || out.EndedCount == 0, p
}
