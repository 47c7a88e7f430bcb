package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// applyFrame executes a frame at most once (I4), and writes what its client is told to out.
func (m *Machine) applyFrame(tx *Tx, f *Frame, out *FrameOutcome) error {
	if f.Client == [16]byte{} {
		return m.applyAnonymous(tx, f, out)
	}

	c, err := m.loadClient(f.Client)
	if err != nil {
		return err
	}

	// This is the test for exactly-once: a frame that the client's window knows, or refuses, is not executed.
	answer, err := m.admit(c, f)
	if err != nil {
		return err
	}

	// During a rewind, a deadline that seems to have passed may lie in the future afterwards.
	if (answer == nil || answer.Code == Expired) && m.refuseDuringRewind(out) {
		return nil
	}

	if answer != nil && !m.plantedRepetition(answer) {
		*out = *answer
		m.redirect(f, out)
		return nil
	}

	var room charge
	if !c.known {
		var refusal string
		if room, refusal, err = m.findRoom(tx, f); err != nil {
			return err
		}

		if refusal != "" {
			*out = FrameOutcome{Code: Exhausted, Message: refusal, Index: m.applied.Index, Time: m.applied.Time}
			m.redirect(f, out)
			return nil
		}
	}

	if m.refuseDuringRestore(f, out) {
		return nil
	}

	stored, err := m.executeFrame(tx, f, out)
	if err != nil {
		return err
	}

	// A one-shot client may send another call under the number of a moved one, such as the part for this shard. So the
	// number stays unused.
	if f.Forwardable() && out.Results[0].Code == Moved {
		return nil
	}

	// A request that found no room can be repeated with its idempotency key when there is some.
	if f.Retain != 0 && len(f.Calls) == 1 && out.Results[0].Code == Exhausted && tx.Level() >= SharesLevel {
		return nil
	}
	return m.record(c, f, room, stored)
}

// applyAnonymous executes a frame without a client. It has no window, so a repetition is executed again.
func (m *Machine) applyAnonymous(tx *Tx, f *Frame, out *FrameOutcome) error {
	hasDeadline := f.Deadline != 0
	if hasDeadline && m.applied.Time > f.Deadline {
		*out = FrameOutcome{Code: Expired, Message: "deadline passed", Index: m.applied.Index, Time: m.applied.Time}
		return nil
	}

	if m.refuseDuringRewind(out) || m.refuseDuringRestore(f, out) {
		return nil
	}

	_, err := m.executeFrame(tx, f, out)
	return err
}

// refuseDuringRestore refuses a request with an idempotency key as a whole while its data type is being restored, and
// reports whether it did. If the refusal were stored as the result, retries would still get it after the restore.
func (m *Machine) refuseDuringRestore(f *Frame, out *FrameOutcome) bool {
	hasIdempotencyKey := f.Retain != 0 && len(f.Calls) == 1
	if !hasIdempotencyKey || !m.reg.fenced(&m.restore, f.Calls[0].Type) {
		return false
	}
	*out = FrameOutcome{Code: Restoring, Message: restoring, Index: m.applied.Index, Time: m.applied.Time}
	return true
}

// executeFrame runs the calls of a frame and writes their results to out. It returns them encoded for the client's window.
func (m *Machine) executeFrame(tx *Tx, f *Frame, out *FrameOutcome) (stored []byte, _ error) {
	stored, results, err := m.execute(tx, f.Calls)
	if err != nil {
		return nil, err
	}
	*out = FrameOutcome{Index: m.applied.Index, Time: m.applied.Time, Results: results}
	return stored, nil
}

// plantedRepetition reports whether a planted bug executes a frame again although the window has its results. It is
// always false in normal builds.
func (m *Machine) plantedRepetition(answer *FrameOutcome) bool {
	switch {
	case inject.On(inject.SkipDedup):
		return answer.Replayed
	case inject.On(inject.ApplyTwice): // only the entry that executed the frame, when a restart applies it again
		return answer.Replayed && answer.Index == m.applied.Index
	}
	return false
}

// execute runs the calls and returns their results both encoded, for the client's window, and decoded. The decoded
// results alias the encoding.
func (m *Machine) execute(tx *Tx, calls []Call) ([]byte, []Result, error) {
	stored := make([]byte, 0, 8+24*len(calls))
	stored = binary.AppendUvarint(stored, uint64(len(calls)))
	for i, call := range calls {
		code, err := m.executeOne(tx, i, call)
		if err != nil {
			return nil, nil, err
		}

		stored = append(stored, byte(code))
		stored = binary.AppendUvarint(stored, uint64(len(m.value)))
		stored = append(stored, m.value...)
		tx.op++
	}

	m.enter(int(m.at.Frame), 0)
	results, err := DecodeResults(stored)
	return stored, results, err
}

// executeOne runs call i of the current frame, and stores the body of its result in m.value.
func (m *Machine) executeOne(tx *Tx, i int, call Call) (Code, error) {
	m.value = m.value[:0]
	if m.enter(int(m.at.Frame), i+1) {
		m.value = append(m.value, skippedMessage...)
		return Unapplied, nil
	}

	m.at.typeID = call.Type
	m.at.op = call.Op
	m.at.body = call.Body
	if call.Type == 0 && call.Op == 0 {
		return Skipped, nil
	}

	if call.Type == 0 && call.Op == opDiskFull {
		m.value = append(m.value, diskFullMessage...)
		return Exhausted, nil
	}

	if call.Type == 0 && call.Op == opBlocked {
		m.value = append(m.value, blockedMessage...)
		return Unapplied, nil
	}

	op, ok := m.reg.Lookup(call.Type, call.Op)
	if !ok || op.Query {
		return 0, fmt.Errorf("%w: no command %d of type %d: upgrade this node", ErrCorrupt, call.Op, call.Type)
	}

	if m.reg.fenced(&m.restore, call.Type) {
		m.value = append(m.value, restoring...)
		return Restoring, nil
	}

	if len(call.Body) >= bulkBytes {
		m.large += len(call.Body)
	}

	tx.typeID = call.Type
	body, err := op.apply(tx, call.Body, m.value)
	if err == nil {
		m.value = body
		return OK, nil
	}

	var refusal *Error
	if errors.As(err, &refusal) {
		m.value = append(m.value[:0], refusal.Message...)
		return refusal.Code, nil
	}
	return 0, err
}
