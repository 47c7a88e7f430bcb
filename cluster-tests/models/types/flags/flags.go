// Package flags is the test model for feature flags. Definitions are stored in the catalog, whose log the checker does not
// replay. Instead, it orders the acknowledged writes by revision, and compares everything that SDKs and nodes served with them.
package flags

import (
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

const name = "flags"

// Type returns the data type.
func Type() models.Type { return models.Type{Name: name, Sim: newLoad, Chaos: newLoad} }

// state has the value of each flag: the ID of the write that defined it, negated while the flag is killed, or 0 if the
// flag does not exist.
type state [6]int64

// view is what an SDK or a node served at one moment.
type view struct {
	by       string
	revision uint32
	state    state
}

type action string

const (
	put    action = "put"
	apply  action = "apply"
	prune  action = "prune" // an apply that deletes all other flags, unless they are killed
	remove action = "delete"
	kill   action = "kill"
	lift   action = "lift"
)

// write is the Input of a change. The Output is its revision, or a models.Rejection.
type write struct {
	Action action `json:"action"`
	Flags  []int  `json:"flags"`
	ID     int64  `json:"id"`
}

// DataType implements history.Input.
func (write) DataType() string { return name }

// Describe implements history.Input.
func (w write) Describe() string { return fmt.Sprint(w.Action, " of flags ", w.Flags) }

// after returns the value of a flag after the write.
func (w write) after(flag int, before int64) int64 {
	named := slices.Contains(w.Flags, flag)
	switch {
	case !named && w.Action == prune && before >= 0, named && w.Action == remove:
		return 0
	case !named:
		return before
	case w.Action == kill:
		return min(before, -before)
	case w.Action == lift:
		return max(before, -before)
	case before < 0:
		return -w.ID
	}

	return w.ID
}

// wait is the Input of WaitFor and an evaluation after it. The Output is the revision that the evaluation used.
type wait struct {
	Revision uint32 `json:"revision"`
}

// DataType implements history.Input.
func (wait) DataType() string { return name }

// Describe implements history.Input.
func (w wait) Describe() string { return fmt.Sprint("wait for revision ", w.Revision, " of the flags") }
