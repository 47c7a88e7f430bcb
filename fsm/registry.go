package fsm

import (
	"errors"
	"fmt"
	"slices"
)

// Registry is the table of data types and their operations. It is immutable.
type Registry struct {
	stack  func() []byte // see WithStacks
	types  []Type
	byID   map[uint8]*Type
	ops    [256][]Op    // indexed by type, then by operation number; unused numbers have a zero Op
	memory memoryLimits // for each machine
}

// WithBudget returns a copy of the registry in which each machine gets the given budget. The budget does not affect any outcome.
func (r *Registry) WithBudget(b Budget) *Registry {
	copied := *r
	copied.memory = divideBudget(b, r.types)
	return &copied
}

// New returns a registry of the given data types. It returns an error if a number or a name is missing, if a number is
// used twice, or if the hash slots that an operation touches cannot be determined.
func New(types ...Type) (*Registry, error) {
	r := &Registry{types: types, byID: make(map[uint8]*Type, len(types)), memory: divideBudget(Budget{Memory: defaultMemory}, types)}
	r.ops[0] = append(r.restoreOps(), splitStateOp()) // OpSplitState directly follows OpInspect, the last element

	for i := range types {
		t := &types[i]
		if t.ID == 0 || t.ID == afterTypes[0] || t.Name == "" {
			return nil, fmt.Errorf("data type %+q with the number %d: it needs a name and a number from 1 to 254", t.Name, t.ID)
		}

		if other := r.byID[t.ID]; other != nil {
			return nil, fmt.Errorf("data type %+q: number %d belongs to %+q", t.Name, t.ID, other.Name)
		}

		r.byID[t.ID] = t
		for _, op := range t.Ops {
			if op.Number == 0 || op.Name == "" || (op.apply == nil) == (op.query == nil) {
				return nil, fmt.Errorf("data type %+q: operation %d %+q is incomplete", t.Name, op.Number, op.Name)
			}

			for len(r.ops[t.ID]) <= int(op.Number) {
				r.ops[t.ID] = append(r.ops[t.ID], Op{})
			}

			if other := r.ops[t.ID][op.Number]; other.Number != 0 {
				return nil, fmt.Errorf("data type %+q: number %d of %+q belongs to %+q", t.Name, op.Number, op.Name, other.Name)
			}
			if err := t.checkRouting(&op); err != nil {
				return nil, err
			}

			op.Level = max(op.Level, t.Level)
			r.ops[t.ID][op.Number] = op
		}
	}

	return r, nil
}

// Types returns the data types in the order in which they were passed to New. The caller must not change them.
func (r *Registry) Types() []Type { return r.types }

// Lookup returns the operation with the given number.
func (r *Registry) Lookup(typeID, op uint8) (Op, bool) {
	ops := r.ops[typeID]
	if int(op) >= len(ops) || ops[op].Number == 0 {
		return Op{}, false
	}
	return ops[op], true
}

// SupportedAt reports whether members at the given feature level support all operations of the frame.
func (r *Registry) SupportedAt(f *Frame, level int) bool {
	if f.Fence.Token != 0 && level < IdempotencyLevel {
		return false
	}

	for i := range f.Calls {
		c := &f.Calls[i]
		if c.Type == 0 && c.Op == 0 { // Noop
			continue
		}

		ops := r.ops[c.Type]
		known := int(c.Op) < len(ops) && ops[c.Op].Number != 0
		if !known || ops[c.Op].Level > level {
			return false
		}
	}
	return true
}

// AllPointQueries reports whether all calls are point queries, which Machine.Query can serve without a flush.
func (r *Registry) AllPointQueries(calls []Call) bool {
	for _, call := range calls {
		if op, ok := r.Lookup(call.Type, call.Op); !ok || !op.Point {
			return false
		}
	}
	return true
}

// Query runs point queries on the current state, including unflushed changes, and returns their results and the position
// of that state. Registry.AllPointQueries must be true for the calls. Query must not run concurrently with Apply, Flush or Reload.
func (m *Machine) Query(calls []Call) ([]Result, Applied, error) {
	if m.failed != nil {
		return nil, Applied{}, m.failed
	}

	view := &View{reader: m.batch, rows: m.rows, now: m.applied.Time, reg: m.reg, lastSplit: m.applied.LastSplit, rewinding: m.applied.Rewinding()}
	results, err := m.reg.query(view, &m.restore, calls)
	m.publishCacheUsage()
	return results, m.applied, err
}

// queryBytes is the expected size of a query's response. A larger response only costs an extra allocation.
const queryBytes = 192

// Once the responses to a frame's queries reach MaxResultBytes, the remaining queries are rejected with the code
// Exhausted and the message FrameFull. There is no dedicated error code for this case, because older nodes would not understand
// a new one. Callers recognize the case by the message instead, so the message must not change.
const (
	MaxResultBytes = 2 << 20
	FrameFull      = "the answers to the other queries of the frame are too large: send this one again"
)

// query runs the calls on v and returns one result for each. An *Error from a query becomes its result; any other error fails
// all the calls.
func (r *Registry) query(v *View, restore *Restore, calls []Call) ([]Result, error) {
	results := make([]Result, len(calls))
	buf := make([]byte, 0, queryBytes*len(calls))
	for i, call := range calls {
		op, ok := r.Lookup(call.Type, call.Op)
		if !ok || !op.Query {
			results[i] = Result{Code: Invalid, Body: fmt.Appendf(nil, "no query %d of type %d", call.Op, call.Type)}
			continue
		}

		if r.fenced(restore, call.Type) {
			results[i] = Result{Code: Restoring, Body: []byte(restoringMessage)}
			continue
		}

		if v.rewinding && call.Type != 0 {
			results[i] = Result{Code: Restoring, Body: []byte(rewindingMessage)}
			continue
		}

		if len(buf) >= MaxResultBytes && call.Type != 0 { // built-in queries have tiny responses
			results[i] = Result{Code: Exhausted, Body: []byte(FrameFull)}
			continue
		}

		v.typeID = call.Type
		begin := len(buf)

		var body []byte
		err := catchPanic(nil, func() (err error) {
			body, err = op.query(v, call.Body, buf)
			return err
		})

		var rejected *Error
		switch {
		case err == nil:
			buf = body
			results[i].Body = body[begin:len(body):len(body)]
		case errors.As(err, &rejected):
			results[i] = Result{Code: rejected.Code, Body: []byte(rejected.Message)}
		default:
			return nil, fmt.Errorf("query %d of type %d: %w", call.Op, call.Type, err)
		}
	}

	return results, nil
}

// checkLevel returns an error if this build cannot execute an entry in the same way as the build that proposed it.
func (r *Registry) checkLevel(e *Entry) error {
	if e.Level > Level {
		return fmt.Errorf("%w: an entry of feature level %d, this node has %d: upgrade it", ErrCorrupt, e.Level, Level)
	}

	executes := e.Kind == Sweep || len(e.Frames) > 0
	if e.Level >= MinLevel || !executes {
		return nil
	}

	isShard := slices.ContainsFunc(r.types, func(t Type) bool { return t.Slot != nil })
	if e.Level == 0 && !isShard { // see Entry.Level
		return nil
	}

	// Do not wrap ErrCorrupt: operators are advised to delete corrupt data, and this data is intact.
	return fmt.Errorf("the log has an entry of feature level %d, but this program needs level %d or higher: %s",
		e.Level, MinLevel, AdviceTooOld)
}
