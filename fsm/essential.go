package fsm

import "slices"

// opDiskFull is a built-in call. It is a placeholder for a command that the leader rejected because disks are nearly
// full.
const opDiskFull = 255

// diskFullMessage is the result of opDiskFull. Nodes recognize the error by this text, so it must not change.
const diskFullMessage = "the shard's disks are nearly full: delete data or add disk space"

// Essential marks a command that is accepted even when disks are nearly full, and returns it. Use it for commands that
// delete data, revoke access, or continue work that was accepted earlier.
func (o Op) Essential() Op {
	o.essential = true
	return o
}

// IsEssential reports whether the command was marked by Essential.
func (o Op) IsEssential() bool { return o.essential }

// Bulk marks a command that stores bulk data, and returns it. Bulk commands are rejected well before the disks are nearly
// full, which leaves space for rate limit checks and logins.
func (o Op) Bulk() Op {
	o.bulk = true
	return o
}

// bulkBytes is the body size at or above which a data type's non-essential command is treated as bulk data, even without Op.Bulk.
const bulkBytes = 16 << 10

func (r *Registry) isBulk(c Call) bool {
	op, _ := r.Lookup(c.Type, c.Op)
	return op.bulk || (len(c.Body) >= bulkBytes && c.Type != 0 && !op.essential)
}

// WithoutBulk is like OnlyEssential, but rejects only commands that store bulk data.
func (r *Registry) WithoutBulk(f *Frame) (*Frame, error) { return rejectCalls(f, r.isBulk) }

func (r *Registry) needsSpace(c Call) bool {
	op, _ := r.Lookup(c.Type, c.Op)
	return !op.essential && (c.Type != 0 || c.Op != 0)
}

// AllEssential reports whether all commands of the frame are essential.
func (r *Registry) AllEssential(f *Frame) bool { return !slices.ContainsFunc(f.Calls, r.needsSpace) }

// OnlyEssential returns the frame to propose instead of f while disks are nearly full. Non-essential commands are
// replaced by placeholders whose result is Exhausted. The frame still goes through the log, so that a retry of an
// executed frame gets its stored results.
//
// A frame from a one-shot client or with an idempotency key is instead rejected as a whole, with ErrDiskFull. Recording
// the error would use disk space, and retries with the same key would get that error for a day.
func (r *Registry) OnlyEssential(f *Frame) (*Frame, error) { return rejectCalls(f, r.needsSpace) }

// rejectCalls implements OnlyEssential and WithoutBulk. It does not modify f.
func rejectCalls(f *Frame, reject func(Call) bool) (*Frame, error) {
	if !slices.ContainsFunc(f.Calls, reject) {
		return f, nil
	}
	if isOneShot(&f.Client) || f.Retention != 0 {
		return nil, ErrDiskFull
	}

	reduced := *f
	reduced.Calls = slices.Clone(f.Calls)
	for i, c := range f.Calls {
		if reject(c) {
			reduced.Calls[i] = Call{Op: opDiskFull}
		}
	}
	return &reduced, nil
}
