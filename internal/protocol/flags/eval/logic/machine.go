package logic

import (
	"errors"
	"fmt"
)

const (
	// maxSteps bounds an evaluation's time and memory. Each operation, list element, or bytesPerStep bytes of a string costs one step.
	maxSteps     = 250_000
	bytesPerStep = 16
	maxDepth     = 1000
)

// ErrLimit means that an evaluation was stopped because it was too expensive.
var ErrLimit = errors.New("the evaluation takes too many steps or is nested too deeply")

// Library looks up the shared rules (segments) that $ref refers to.
type Library interface {
	// Rule returns nil if there is no rule of that name.
	Rule(name string) *Rule
}

// Machine interprets the rules of one flag evaluation. All of them draw on one budget of maxSteps. Once Err returns an error, results are
// meaningless. A Machine is not safe for concurrent use.
type Machine struct {
	Context      any
	Now          int64 // Unix seconds
	OldSplit     bool  // hash as flagd 0.15 to 0.18 did
	Library      Library
	Trace        *Trace // nil unless an explanation is wanted
	SplitVariant any    // the variant that "fractional" last chose in the latest Run, or nil

	flagKey      any
	data         any            // what var reads: rootScope, or the element of a loop
	outer        []any          // the enclosing scopes of filter, all, some and none, outermost first
	refResults   map[string]any // memoized results of shared rules for this flag
	stack        []any          // arguments of the operations in progress
	steps, depth int
	err          error

	// Preallocated buffers, so that a reused Machine does not allocate for typical rules.
	stackBuf         [16]any
	textBuf, hashBuf [256]byte
}

// Err returns the first error.
func (m *Machine) Err() error { return m.err }

// Run evaluates a rule. flagKey is a string that the caller has already converted to an interface, to avoid an allocation.
func (m *Machine) Run(rule *Rule, flagKey any) any {
	m.reset(flagKey)
	return m.eval(&rule.root)
}

func (m *Machine) reset(flagKey any) {
	m.flagKey = flagKey
	m.data = rootScope{}
	m.refResults = nil
	m.stack = m.stackBuf[:0]
	m.SplitVariant = nil
}

// Fail aborts the evaluation with err, unless it has failed already.
func (m *Machine) Fail(err error) {
	if m.err == nil {
		m.err = err
	}
}

// Spend charges steps to the budget and reports whether the evaluation may continue.
func (m *Machine) Spend(steps int) bool {
	if m.steps += steps; m.steps > maxSteps || m.depth > maxDepth {
		m.Fail(ErrLimit)
	}
	return m.err == nil
}

// StepsLeft returns the number of steps that the evaluation may still take.
func (m *Machine) StepsLeft() int { return max(maxSteps-m.steps, 0) }

func (m *Machine) failType(want string, got any) {
	if m.err == nil {
		m.err = fmt.Errorf("a rule needs %s but got %s", want, TypeOf(got))
	}
}

// cost returns the steps that it takes to read v.
func cost(v any) int {
	s, _ := v.(string)
	return 1 + len(s)/bytesPerStep
}

func (m *Machine) eval(n *node) (result any) {
	if !m.Spend(cost(n.value)) {
		return nil
	}
	if n.op == nil {
		return n.value
	}

	m.depth++
	base := len(m.stack)

	if n.op.lazy != nil {
		result = n.op.lazy(m, n)
	} else if args := m.arguments(n); len(args) < n.op.minArgs {
		m.Fail(fmt.Errorf("%q has too few arguments", n.op.name))
	} else if m.err == nil {
		result = n.op.eager(m, n, args)
		if n.op.traced && m.tracing() {
			m.Trace.operation(n, args, result)
		}
	}

	m.stack = m.stack[:base]
	m.depth--
	return result
}

// arguments evaluates the arguments of n. The slice is valid until the operation returns.
func (m *Machine) arguments(n *node) []any {
	args := m.push(n.args)
	if !n.bare {
		return args
	}

	list, ok := args[0].([]any)
	if !ok && !n.op.needsList {
		return args
	}
	if !m.Spend(len(list)) {
		return nil
	}

	base := len(m.stack)
	for _, v := range list {
		m.stack = append(m.stack, m.read(v))
	}
	return m.stack[base:]
}

// push evaluates nodes onto the stack and returns their values.
func (m *Machine) push(nodes []node) []any {
	base := len(m.stack)
	for i := range nodes {
		v := m.eval(&nodes[i])
		m.stack = append(m.stack, v)
	}
	return m.stack[base:]
}

// ref implements $ref by evaluating the named shared rule.
func (m *Machine) ref(n *node) any {
	name, _ := n.value.(string)
	if v, ok := m.refResults[name]; ok && m.inRootScope() {
		m.Spend(cost(v))
		return v
	}

	rule := m.Library.Rule(name)
	if rule == nil {
		m.Fail(fmt.Errorf("segment %q does not exist", name))
		return nil
	}

	v := m.eval(&rule.root)
	if len(rule.Refs) > 0 && m.inRootScope() { // memoize only nested references, which can cause exponential work
		if m.refResults == nil {
			m.refResults = map[string]any{}
		}
		m.refResults[name] = v
	}

	if m.tracing() {
		m.Trace.Addf("segment %q is %s", name, Describe(v))
	}
	return v
}

// evalIf implements "if", whose arguments are pairs of a condition and a result, followed by an optional else.
func (m *Machine) evalIf(n *node) (v any) {
	args := n.args
	for len(args) >= 2 && !m.isTrue(&args[0], m.eval(&args[0])) {
		args = args[2:]
	}

	if len(args) > 0 {
		v = m.eval(&args[min(1, len(args)-1)]) // the result after a condition, or the else
	}
	if m.Trace != nil {
		m.Trace.branch = (len(n.args) - len(args)) / 2
	}
	return v
}

// shortCircuit returns the implementation of "or" if want is true, and of "and" otherwise. Both return the first argument whose
// truth value is want, or else the last argument.
func shortCircuit(want bool) func(*Machine, *node) any {
	return func(m *Machine, n *node) (v any) {
		for i := range n.args {
			if v = m.eval(&n.args[i]); m.isTrue(&n.args[i], v) == want {
				break
			}
		}
		return v
	}
}

// isTrue reports whether v, the value of a condition, counts as true.
func (m *Machine) isTrue(condition *node, v any) bool {
	if m.tracing() && condition.attribute() != "" {
		m.Trace.Addf("%s counts as %t", condition.describe(v), truthy(v))
	}
	return truthy(v)
}
