package fsm

import "slices"

// opBlocked is a call of the machine itself, since IsolationLevel. Like opDiskFull, it takes the place of a command that the leader
// rejected.
const opBlocked = 254

const blockedMessage = "the command had no effect: one like it halted its shard, so it is blocked for a few minutes after the skip; " +
	"an operator should pause or stop its clients"

// Target identifies the commands that do the same to the same keys, such as all leases from one queue.
type Target struct {
	Type, Op uint8
	Slots    Slots
}

// TargetOf returns the target of a call. ok is false if the call has no routing key, as in the catalog.
func (r *Registry) TargetOf(c Call) (_ Target, ok bool) {
	slots, ok := r.Touched(c)
	return Target{Type: c.Type, Op: c.Op, Slots: slots}, ok
}

// Target returns the target of the command that failed. ok is false if something else failed, if the command has no routing key,
// and for a Fault that another node has reported.
func (f *Fault) Target() (_ Target, ok bool) { return f.target, f.hasTarget }

// Without returns the frame to propose instead of f while some targets are blocked. Their commands have the result Unapplied.
// They are rejected in the log, and not before it, so that a retry of an executed frame still gets its stored results. All
// members must have IsolationLevel.
func (r *Registry) Without(f *Frame, blocked []Target) *Frame {
	reduced := *f
	reduced.Calls = slices.Clone(f.Calls)
	for i, c := range f.Calls {
		if target, ok := r.TargetOf(c); ok && slices.Contains(blocked, target) {
			reduced.Calls[i] = Call{Op: opBlocked}
		}
	}
	return &reduced
}
