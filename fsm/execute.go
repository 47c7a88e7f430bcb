package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// applyFrame executes a frame at most once (I4) and writes the outcome for its client to out. A frame that is rejected as
// a whole is not recorded in the window, so a retry is evaluated afresh.
func (m *Machine) applyFrame(tx *Tx, f *Frame, out *FrameOutcome) error {
	isFenced, err := m.isFenced(f)
	if err != nil {
		return err
	}

	if f.Client == [16]byte{} {
		if isFenced {
			*out = m.rejection(Fenced, fencedMessage)
			return nil
		}
		return m.applyAnonymous(tx, f, out)
	}

	c, err := m.loadClient(f.Client)
	if err != nil {
		return err
	}

	// Deduplicate. If the window has the frame's results, or rejects the frame, the frame is not executed.
	outcome, err := m.checkWindow(c, f)
	if err != nil {
		return err
	}
	isNew := outcome == nil

	// Nothing is executed during a rewind. A frame that would get Expired is rejected as retryable instead, because a deadline that
	// seems to have passed may be in the future once shard time has been set back.
	if (isNew || outcome.Code == Expired) && m.rejectDuringRewind(out) {
		return nil
	}

	if !isNew && !m.injectedReexecution(outcome) {
		*out = *outcome
		m.redirect(f, out)
		return nil
	}

	// This check follows the one for duplicates, so that a frame that was executed before its attempt was fenced off keeps its results.
	if isFenced {
		*out = m.rejection(Fenced, fencedMessage)
		return nil
	}

	// A client's first frame creates its client record. Check the limits on those records first: a frame whose results cannot be
	// recorded must not be executed.
	var recordCharge charge
	if !c.hasRecord {
		var reason string
		if recordCharge, reason, err = m.chargeRecord(tx, f); err != nil {
			return err
		}

		if reason != "" {
			*out = m.rejection(Exhausted, reason)
			m.redirect(f, out)
			return nil
		}
	}

	if m.rejectDuringRestore(f, out) {
		return nil
	}

	encoded, err := m.executeFrame(tx, f, out)
	if err != nil {
		return err
	}

	// After Moved, a one-shot client may send a different call with the same sequence number, such as the part of its
	// request that still belongs to this shard. So do not record the frame in the window.
	if f.Forwardable() && out.Results[0].Code == Moved {
		return nil
	}

	// Exhausted is temporary. If it were recorded, retries with the same idempotency key could never succeed.
	if f.hasIdempotencyKey() && out.Results[0].Code == Exhausted && tx.Level() >= FairShareLevel {
		return nil
	}

	// So is Restoring, which a command returns if it depends on another data type that is being restored.
	if f.hasIdempotencyKey() && out.Results[0].Code == Restoring && tx.Level() >= IdempotencyLevel {
		return nil
	}

	return m.recordFrame(c, f, recordCharge, encoded)
}

// hasIdempotencyKey reports whether the frame is a single request with an idempotency key.
func (f *Frame) hasIdempotencyKey() bool { return f.Retention != 0 && len(f.Calls) == 1 }

// rejection returns the outcome of a frame that the current entry rejects as a whole.
func (m *Machine) rejection(code Code, message string) FrameOutcome {
	return FrameOutcome{Code: code, Message: message, Index: m.applied.Index, Time: m.applied.Time}
}

// applyAnonymous executes a frame that has no client id. There is no window for such a frame, so a duplicate is executed
// again.
func (m *Machine) applyAnonymous(tx *Tx, f *Frame, out *FrameOutcome) error {
	hasDeadline := f.Deadline != 0
	if hasDeadline && m.applied.Time > f.Deadline {
		*out = m.rejection(Expired, "deadline passed")
		return nil
	}

	if m.rejectDuringRewind(out) || m.rejectDuringRestore(f, out) {
		return nil
	}

	_, err := m.executeFrame(tx, f, out)
	return err
}

// rejectDuringRestore rejects the whole frame if it has an idempotency key and its data type is being restored, and
// reports whether it did. If the error were recorded as the call's result, retries would still get it after the restore.
func (m *Machine) rejectDuringRestore(f *Frame, out *FrameOutcome) bool {
	if !f.hasIdempotencyKey() || !m.reg.fenced(&m.restore, f.Calls[0].Type) {
		return false
	}

	*out = m.rejection(Restoring, restoringMessage)
	return true
}

// executeFrame runs the calls of a frame and writes their results to out. It also returns the results in encoded form,
// for the client's window.
func (m *Machine) executeFrame(tx *Tx, f *Frame, out *FrameOutcome) (encoded []byte, _ error) {
	encoded, results, err := m.executeCalls(tx, f.Calls)
	if err != nil {
		return nil, err
	}
	*out = FrameOutcome{Index: m.applied.Index, Time: m.applied.Time, Results: results}
	return encoded, nil
}

// injectedReexecution reports whether an injected bug executes a frame again although the window has its results. It is
// always false in normal builds.
func (m *Machine) injectedReexecution(outcome *FrameOutcome) bool {
	switch {
	case inject.On(inject.SkipDedup):
		return outcome.Replayed
	case inject.On(inject.ApplyTwice): // only if a restart reapplies the entry that first executed the frame
		return outcome.Replayed && outcome.Index == m.applied.Index
	}
	return false
}

// executeCalls runs the calls in order and returns their results twice: in the format of AppendResults, for the client's
// window, and decoded. The decoded results alias the encoding.
func (m *Machine) executeCalls(tx *Tx, calls []Call) ([]byte, []Result, error) {
	encoded := make([]byte, 0, 8+24*len(calls))
	encoded = binary.AppendUvarint(encoded, uint64(len(calls)))
	tx.frameCost = 0
	for i, call := range calls {
		code, err := m.executeCall(tx, i, call)
		if err != nil {
			return nil, nil, err
		}

		encoded = append(encoded, byte(code))
		encoded = binary.AppendUvarint(encoded, uint64(len(m.valueBuf)))
		encoded = append(encoded, m.valueBuf...)
		tx.op++
	}

	// From here on, attribute a Fault to the frame as a whole and not to its last call.
	m.enter(int(m.current.Frame), 0)
	results, err := DecodeResults(encoded)
	return encoded, results, err
}

// executeCall runs call i of the current frame. It returns the code of the result and leaves the body in m.valueBuf. It
// returns an error only if the replica cannot continue; an *Error from the command becomes the result.
func (m *Machine) executeCall(tx *Tx, i int, call Call) (Code, error) {
	m.valueBuf = m.valueBuf[:0]
	if m.enter(int(m.current.Frame), i+1) {
		m.valueBuf = append(m.valueBuf, skippedMessage...)
		return Unapplied, nil
	}

	m.current.typeID = call.Type
	m.current.op = call.Op
	m.current.body = call.Body

	// Placeholders stand in for commands that were removed before the frame was proposed.
	if call.Type == 0 && call.Op == 0 {
		return Skipped, nil
	}

	if call.Type == 0 && call.Op == opDiskFull {
		m.valueBuf = append(m.valueBuf, diskFullMessage...)
		return Exhausted, nil
	}

	if call.Type == 0 && call.Op == opBlocked {
		m.valueBuf = append(m.valueBuf, blockedMessage...)
		return Unapplied, nil
	}

	op, ok := m.reg.Lookup(call.Type, call.Op)
	if !ok || op.Query {
		return 0, fmt.Errorf("%w: no command %d of type %d: upgrade this node", ErrCorrupt, call.Op, call.Type)
	}

	if m.reg.fenced(&m.restore, call.Type) {
		m.valueBuf = append(m.valueBuf, restoringMessage...)
		return Restoring, nil
	}

	if len(call.Body) >= bulkBytes {
		m.largeBytes += len(call.Body)
	}

	tx.typeID = call.Type
	body, err := op.apply(tx, call.Body, m.valueBuf)
	if err == nil {
		m.valueBuf = body
		return OK, nil
	}

	var rejected *Error
	if errors.As(err, &rejected) {
		m.valueBuf = append(m.valueBuf[:0], rejected.Message...)
		return rejected.Code, nil
	}
	return 0, err
}
