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

// Place names a part of a log entry.
type Place struct {
	Index uint64
	// Frame is the position of a frame in the entry, or of a row in a sweep. Call is the position of a call in that
	// frame. Both count from 1, and 0 means the whole entry or frame.
	Frame, Call uint32
}

func (p Place) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, p.Index)
	dst = binary.AppendUvarint(dst, uint64(p.Frame))
	return binary.AppendUvarint(dst, uint64(p.Call))
}

func (p Place) key() []byte { return p.append([]byte(prefixSkipped)) }

// Fault is the error of an entry that a machine cannot apply, because of damaged rows or a bug. The store is intact: it
// has no effect of that entry. Reload makes the machine usable again.
type Fault struct {
	Place
	// Command says what failed, such as "the command queues.lease".
	Command string
	Reason  string

	cause     error
	stack     []byte
	target    Target
	hasTarget bool
}

func (f *Fault) Error() string {
	return fmt.Sprintf("apply entry %d: %s: %s", f.Index, f.Command, f.Reason)
}

func (f *Fault) Unwrap() error { return f.cause }

// Stack returns the stack of the panic, or "" if there was none.
func (f *Fault) Stack() string { return string(f.stack) }

// Skipping is the content of a Skip entry. The entry has no effect unless it was appended in Term: a leader of a term in
// between may have applied the place, and acknowledged its results.
type Skipping struct {
	Place
	Term uint64
}

// SkippedBy returns the place that a log entry skips, if it is a Skip entry that has an effect.
func SkippedBy(e LogEntry) (_ Place, ok bool) {
	if !isKind(e.Data, Skip) {
		return Place{}, false
	}
	entry, err := DecodeEntry(e.Data)
	return entry.Skipping.Place, err == nil && entry.Skipping.Term == e.Term
}

// Skip makes the machine leave out a place when it applies that entry. A command there gets the result Unapplied. The log
// must have a committed Skip entry for the place, so that all replicas do the same. Reload does not undo it.
func (m *Machine) Skip(p Place) { m.skips = append(m.skips, p) }

// skippedMessage is the result of a command that was skipped.
const skippedMessage = "the command had no effect: it stopped its shard, and an operator skipped it"

// progress is the part of an entry that is being applied.
type progress struct {
	Place
	typeID, op uint8  // of the call; op is 0 for a sweep
	body       []byte // of the call
}

// enter moves to a part of the entry, and reports whether it must be left out.
func (m *Machine) enter(frame, call int) (skipped bool) {
	m.at.Frame = uint32(frame)
	m.at.Call = uint32(call)
	m.at.typeID = 0
	m.at.op = 0
	m.at.body = nil

	if len(m.skips) == 0 || !slices.Contains(m.skips, m.at.Place) {
		return false
	}

	m.set(m.at.key(), nil)
	return true
}

// confirmSkip applies a Skip entry. A replica that did apply the place, for example with a repaired program, no longer
// has the state of the others.
func (m *Machine) confirmSkip(s Skipping) error {
	if s.Term != m.applied.Term {
		return nil
	}

	_, err := m.batch.Get(s.key())
	if errors.Is(err, kv.ErrNotFound) {
		return m.fault(fmt.Errorf("it skips a part of entry %d, which this replica has applied", s.Index))
	}
	return err
}

// maxReason keeps the status of a node small, whatever an error contains.
const maxReason = 300

// fault returns err as a Fault at the current place, or nil if err is nil.
func (m *Machine) fault(err error) error {
	if err == nil {
		return nil
	}
	f := &Fault{Place: m.at.Place, Command: m.describe(), Reason: fmt.Sprintf("%.*s", maxReason, err), cause: err}
	if p, ok := errors.AsType[*panicError](err); ok {
		f.stack = p.stack
	}

	// Decoding the call may be what has panicked. It then has no target.
	_ = contain(nil, func() error {
		f.target, f.hasTarget = m.reg.TargetOf(Call{Type: m.at.typeID, Op: m.at.op, Body: m.at.body})
		return nil
	})
	return f
}

func (m *Machine) describe() string {
	name := "shard"
	if t := m.reg.byID[m.at.typeID]; t != nil {
		name = t.Name
	}

	op, known := m.reg.Lookup(m.at.typeID, m.at.op)
	switch {
	case known:
		return "the command " + name + "." + op.Name
	case m.at.Call != 0:
		return fmt.Sprintf("the command %d of type %d", m.at.op, m.at.typeID)
	case m.at.typeID != 0:
		return "the expiry of a row of " + name
	case m.at.Frame != 0:
		return "the record of a client"
	}

	return "the whole entry"
}

type panicError struct {
	value any
	stack []byte
}

func (p *panicError) Error() string { return fmt.Sprintf("panic: %v", p.value) }

// WithStacks returns a copy of the registry that calls stack during a panic, for Fault.Stack. It affects no outcome.
func (r *Registry) WithStacks(stack func() []byte) *Registry {
	with := *r
	with.stack = stack
	return &with
}

// contain runs f, and returns a panic as an error. stack may be nil.
func contain(stack func() []byte, f func() error) (err error) {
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
