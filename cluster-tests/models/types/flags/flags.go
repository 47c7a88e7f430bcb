// Package flags is the test model for feature flags. Flag definitions are stored in the catalog, whose log the checker does
// not replay. Instead, this model orders the acknowledged writes by revision, computes the expected flag values at each
// revision, and compares them with the values that SDKs and nodes served.
package flags

import (
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

const name = "flags"

// Type returns the data type.
func Type() models.Type { return models.Type{Name: name, Sim: newLoad, Chaos: newLoad} }

// state holds the value of each test flag, indexed by flag number. A value is the ID of the write that defined the flag,
// negated while the flag is killed (its kill switch is on), or 0 if the flag does not exist.
type state [6]int64

// observation records the flag values that one SDK or node served at one revision.
type observation struct {
	source   string // name of the SDK or node
	revision uint32
	state    state
}

// action is the kind of a write.
type action string

const (
	put    action = "put"
	apply  action = "apply"
	prune  action = "prune" // an apply that also deletes every flag it does not list, except killed ones
	remove action = "delete"
	kill   action = "kill"
	lift   action = "lift" // turns a flag's kill switch off again
)

// write is the history.Input of an operation that changes flags. Its Output is the new revision, or a models.Rejection.
type write struct {
	Action action `json:"action"`
	Flags  []int  `json:"flags"`
	ID     int64  `json:"id"`
}

// DataType implements history.Input.
func (write) DataType() string { return name }

// Describe implements history.Input.
func (w write) Describe() string { return fmt.Sprint(w.Action, " of flags ", w.Flags) }

// valueAfter returns the value that a flag has after the write, given its value before.
func (w write) valueAfter(flag int, before int64) int64 {
	listed := slices.Contains(w.Flags, flag)
	switch {
	case !listed && w.Action == prune && before >= 0, listed && w.Action == remove:
		return 0
	case !listed:
		return before
	case w.Action == kill:
		return min(before, -before)
	case w.Action == lift:
		return max(before, -before)
	case before < 0:
		// A killed flag stays killed when its definition is replaced.
		return -w.ID
	}

	return w.ID
}

// wait is the history.Input of a WaitFor call followed by an evaluation. Its Output is the revision that the evaluation used.
type wait struct {
	Revision uint32 `json:"revision"`
}

// DataType implements history.Input.
func (wait) DataType() string { return name }

// Describe implements history.Input.
func (w wait) Describe() string { return fmt.Sprint("wait for revision ", w.Revision, " of the flags") }
