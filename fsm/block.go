package fsm

import "slices"

// opBlocked is a built-in call that requires IsolationLevel. It is a placeholder for a command that the leader rejected because a
// command of the same CommandClass recently halted the shard.
const opBlocked = 254

const blockedMessage = "the command had no effect: a similar command halted its shard, so it is blocked for a few minutes " +
	"after the skip; an operator should pause or stop its clients"

// CommandClass identifies a class of commands with the same operation and the same slots, such as all leases from one queue.
type CommandClass struct {
	Type, Op uint8
	Slots    SlotRange
}

// CommandClassOf returns the class of a call. ok is false if the call has no routing key, as in the catalog.
func (r *Registry) CommandClassOf(c Call) (_ CommandClass, ok bool) {
	slots, ok := r.TouchedSlots(c)
	return CommandClass{Type: c.Type, Op: c.Op, Slots: slots}, ok
}

// CommandClass returns the class of the command that failed. ok is false if the failure was not in a command, if the command
// has no routing key, or if the Fault was reported by another node.
func (f *Fault) CommandClass() (_ CommandClass, ok bool) { return f.class, f.hasClass }

// WithoutBlocked returns a copy of f to propose while some command classes are blocked. Commands of a blocked class are replaced by
// placeholders whose result is Unapplied. The frame still goes through the log, so that a retry of an executed frame gets
// its stored results. All members must have IsolationLevel.
func (r *Registry) WithoutBlocked(f *Frame, blocked []CommandClass) *Frame {
	reduced := *f
	reduced.Calls = slices.Clone(f.Calls)
	for i, c := range f.Calls {
		if target, ok := r.CommandClassOf(c); ok && slices.Contains(blocked, target) {
			reduced.Calls[i] = Call{Op: opBlocked}
		}
	}
	return &reduced
}
