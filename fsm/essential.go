package fsm

import "slices"

// opDiskFull is a call of the machine itself. It takes the place of a command that the leader refused.
const opDiskFull = 255

// diskFullMessage is the result of opDiskFull. Nodes recognize the refusal by it, so it must not change.
const diskFullMessage = "the shard's disks are nearly full: delete data or add disk space"

// Essential returns the command, marked as accepted while disks are nearly full. Use it for commands that delete data,
// take access away, or continue work that was accepted earlier.
func (o Op) Essential() Op {
	o.essential = true
	return o
}

// IsEssential reports whether the command was marked by Essential.
func (o Op) IsEssential() bool { return o.essential }

// Bulk returns the command, marked as one by which callers store data in bulk. It is refused long before the disks are
// nearly full, so that there is space left for checks and logins.
func (o Op) Bulk() Op {
	o.bulk = true
	return o
}

// bulkBytes is the size from which any command of a data type counts as bulk data, unless it is essential.
const bulkBytes = 16 << 10

func (r *Registry) isBulk(c Call) bool {
	op, _ := r.Lookup(c.Type, c.Op)
	return op.bulk || (len(c.Body) >= bulkBytes && c.Type != 0 && !op.essential)
}

// WithoutBulk is like OnlyEssential, but refuses only bulk data.
func (r *Registry) WithoutBulk(f *Frame) (*Frame, error) { return without(f, r.isBulk) }

func (r *Registry) needsSpace(c Call) bool {
	op, _ := r.Lookup(c.Type, c.Op)
	return !op.essential && (c.Type != 0 || c.Op != 0)
}

// Essential reports whether all commands of the frame are essential.
func (r *Registry) Essential(f *Frame) bool { return !slices.ContainsFunc(f.Calls, r.needsSpace) }

// OnlyEssential returns the frame to propose instead of f while disks are nearly full. Its other commands lose their
// bodies and have the result Exhausted. They are refused in the log, and not before it, so that a retry of an executed
// frame still gets its stored results.
//
// The frame of a single request is refused as a whole, with ErrDiskFull. A stored refusal would take space, and an
// idempotency key would return it for a day.
func (r *Registry) OnlyEssential(f *Frame) (*Frame, error) { return without(f, r.needsSpace) }

func without(f *Frame, refused func(Call) bool) (*Frame, error) {
	if !slices.ContainsFunc(f.Calls, refused) {
		return f, nil
	}
	if isOneShot(&f.Client) || f.Retain != 0 {
		return nil, ErrDiskFull
	}

	reduced := *f
	reduced.Calls = slices.Clone(f.Calls)
	for i, c := range f.Calls {
		if refused(c) {
			reduced.Calls[i] = Call{Op: opDiskFull}
		}
	}
	return &reduced, nil
}
