package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// SkipLevel is the feature level that all members need before a Skip entry may enter the log.
const SkipLevel = 6

// LogPosition identifies a log entry, or a frame or call within it.
type LogPosition struct {
	Index uint64
	// Frame is the position of a frame in the entry, or of an expired row in a Sweep entry. Call is the position of a call in that
	// frame. Both count from 1, and 0 means the whole entry or frame.
	Frame, Call uint32
}

func (p LogPosition) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, p.Index)
	dst = binary.AppendUvarint(dst, uint64(p.Frame))
	return binary.AppendUvarint(dst, uint64(p.Call))
}

func (p LogPosition) key() []byte { return p.append([]byte(prefixSkipped)) }

// Fault is the error for an entry that the machine cannot apply because of corrupt data or a bug. The store remains
// intact and contains no effect of that entry. Reload makes the machine usable again.
type Fault struct {
	LogPosition
	// Command says what failed, such as "the command queues.lease".
	Command string
	Reason  string

	cause    error
	stack    []byte
	class    CommandClass
	hasClass bool
}

func (f *Fault) Error() string {
	return fmt.Sprintf("apply entry %d: %s: %s", f.Index, f.Command, f.Reason)
}

func (f *Fault) Unwrap() error { return f.cause }

// Stack returns the stack of the panic, or "" if there was none.
func (f *Fault) Stack() string { return string(f.stack) }

// SkipSpec is the content of a Skip entry. The entry takes effect only if it was appended in Term. If it was appended in a later
// term, the leader of an intervening term may have applied the skipped part and acknowledged its results.
type SkipSpec struct {
	LogPosition
	Term uint64
}

// SkippedPosition returns the position that a log entry skips. ok is false unless e is a Skip entry that takes effect.
func SkippedPosition(e LogEntry) (_ LogPosition, ok bool) {
	if !isKind(e.Data, Skip) {
		return LogPosition{}, false
	}
	entry, err := DecodeEntry(e.Data)
	return entry.Skip.LogPosition, err == nil && entry.Skip.Term == e.Term
}

// Skip makes the machine skip p when it applies the entry that contains p. A skipped command gets the result
// Unapplied. The log must contain a committed Skip entry for p, so that all replicas do the same. The setting survives
// Reload.
func (m *Machine) Skip(p LogPosition) { m.skips = append(m.skips, p) }

// skippedMessage is the result of a command that was skipped.
const skippedMessage = "the command had no effect: it halted its shard, and an operator skipped it"

// progress identifies the part of an entry that is being applied, so that a Fault can report it.
type progress struct {
	LogPosition
	typeID, op uint8  // of the call; op is 0 for a sweep
	body       []byte // of the call
}

// enter records that the machine is about to apply the given frame and call (see LogPosition), and reports whether that part
// must be skipped. If so, it also stores a row that records the skip, which confirmSkip looks up later.
func (m *Machine) enter(frame, call int) (skipped bool) {
	m.current.Frame = uint32(frame)
	m.current.Call = uint32(call)
	m.current.typeID = 0
	m.current.op = 0
	m.current.body = nil

	if len(m.skips) == 0 || !slices.Contains(m.skips, m.current.LogPosition) {
		return false
	}

	m.set(m.current.key(), nil)
	return true
}

// confirmSkip applies a Skip entry by verifying that this replica did skip the position. A replica that applied it instead,
// for example with a fixed binary, has diverged from the others and must halt.
func (m *Machine) confirmSkip(s SkipSpec) error {
	if s.Term != m.applied.Term {
		return nil
	}

	_, err := m.batch.Get(s.key())
	if errors.Is(err, kv.ErrNotFound) {
		return m.fault(fmt.Errorf("it skips a part of entry %d, which this replica has applied", s.Index))
	}
	return err
}

// maxReason is the maximum length of Fault.Reason in characters. The reason is included in the node's status.
const maxReason = 300

// fault returns err as a Fault at the current position, or nil if err is nil.
func (m *Machine) fault(err error) error {
	if err == nil {
		return nil
	}
	f := &Fault{LogPosition: m.current.LogPosition, Command: m.describe(), Reason: fmt.Sprintf("%.*s", maxReason, err), cause: err}
	if p, ok := errors.AsType[*panicError](err); ok {
		f.stack = p.stack
	}

	// CommandClassOf decodes the call, and decoding may be what panicked. If it panics again, the fault has no command class.
	_ = catchPanic(nil, func() error {
		f.class, f.hasClass = m.reg.CommandClassOf(Call{Type: m.current.typeID, Op: m.current.op, Body: m.current.body})
		return nil
	})
	return f
}

// describe returns a description of the part of the entry that is being applied, for Fault.Command.
func (m *Machine) describe() string {
	name := "shard"
	if t := m.reg.byID[m.current.typeID]; t != nil {
		name = t.Name
	}

	op, known := m.reg.Lookup(m.current.typeID, m.current.op)
	switch {
	case known:
		return "the command " + name + "." + op.Name
	case m.current.Call != 0:
		return fmt.Sprintf("the command %d of type %d", m.current.op, m.current.typeID)
	case m.current.typeID != 0:
		return "the expiry of a row of " + name
	case m.current.Frame != 0:
		return "the record of a client"
	}

	return "the whole entry"
}

type panicError struct {
	value any
	stack []byte
}

func (p *panicError) Error() string { return fmt.Sprintf("panic: %v", p.value) }

// WithStacks returns a copy of the registry whose machines call stack when they recover from a panic, to fill in
// Fault.Stack. It does not affect any outcome.
func (r *Registry) WithStacks(stack func() []byte) *Registry {
	with := *r
	with.stack = stack
	return &with
}

// catchPanic runs f and converts a panic into a *panicError. stack captures the stack trace and may be nil.
func catchPanic(stack func() []byte, f func() error) (err error) {
	defer func() {
		value := recover()
		if value == nil {
			return
		}

		p := &panicError{value: value}
		if stack != nil {
			p.stack = stack()
		}

		err = p
	}()
	return f()
}
