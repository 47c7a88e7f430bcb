package fsm

import "slices"

// opBlocked is a built-in call, available from IsolationLevel. Like opDiskFull, it is a placeholder for a command that
// the leader rejected.
const opBlocked = 254

const blockedMessage = "the command had no effect: a similar command halted its shard, so it is blocked for a few minutes " +
	"after the skip; an operator should pause or stop its clients"

// Target identifies a class of commands with the same operation and the same slots, such as all leases from one queue.
type Target struct {
	Type, Op uint8
	Slots    Slots
}

// TargetOf returns the target of a call. ok is false if the call has no routing key, as in the catalog.
func (r *Registry) TargetOf(c Call) (_ Target, ok bool) {
	slots, ok := r.Touched(c)
	return Target{Type: c.Type, Op: c.Op, Slots: slots}, ok
}

// Target returns the target of the command that failed. ok is false if the failure was not in a command, if the command
// has no routing key, or if the Fault was reported by another node.
func (f *Fault) Target() (_ Target, ok bool) { return f.target, f.hasTarget }

// WithoutBlocked returns a copy of f to propose while some targets are blocked. Commands with a blocked target are replaced by
// placeholders whose result is Unapplied. The frame still goes through the log, so that a retry of an executed frame gets
// its stored results. All members must have IsolationLevel.
func (r *Registry) WithoutBlocked(f *Frame, blocked []Target) *Frame {
	reduced := *f
	reduced.Calls = slices.Clone(f.Calls)
	for i, c := range f.Calls {
		if target, ok := r.TargetOf(c); ok && slices.Contains(blocked, target) {
			reduced.Calls[i] = Call{Op: opBlocked}
		}
	}
	return &reduced
}
