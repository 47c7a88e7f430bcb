package query

import (
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
)

// The engine evaluates all steps of a range function for one series, and all series of a join for one step, without looking at
// its context or its memory. Its only extension point is the table promql.FunctionCalls, whose functions get no context. So a
// query attaches a hook to the arguments of a call, and the functions in the table run that hook first.

// hookFunction is the name of an identity function that exists only to carry a hook. The parser does not know the name, so only
// instrument can put it into a query.
const hookFunction = "holdfast_hook"

// hook is a callback that receives the instant vector arguments on each evaluation of a call. Returning an error aborts the query.
type hook struct {
	parser.Expr // always nil; embedded only so that a hook fits into an argument slice
	run         func([]promql.Vector) error
}

// promql.FunctionCalls is a global of the library, so it must be patched before any query runs.
func init() {
	promql.FunctionCalls[hookFunction] = func(vectors []promql.Vector, _ promql.Matrix, _ parser.Expressions, helper *promql.EvalNodeHelper) (promql.Vector, annotations.Annotations) {
		return append(helper.Out, vectors[0]...), nil
	}

	for name, call := range promql.FunctionCalls {
		if call != nil { // nil entries are functions built into the engine
			promql.FunctionCalls[name] = withHook(call)
		}
	}
}

func withHook(call promql.FunctionCall) promql.FunctionCall {
	return func(vectors []promql.Vector, matrix promql.Matrix, args parser.Expressions, helper *promql.EvalNodeHelper) (promql.Vector, annotations.Annotations) {
		if h := hookOf(args); h != nil {
			if err := h.run(vectors); err != nil {
				panic(err) // this is how functions fail: the engine recovers, and returns the error
			}
		}
		return call(vectors, matrix, args, helper)
	}
}

// attach hides a hook in the spare capacity of the argument slice. It cannot be a regular argument, because the engine would try to
// evaluate it and fail on the unknown node type.
func attach(call *parser.Call, run func([]promql.Vector) error) {
	count := len(call.Args)
	call.Args = append(call.Args, &hook{run: run})[:count]
}

func hookOf(args parser.Expressions) *hook {
	if cap(args) == len(args) {
		return nil
	}
	h, _ := args[:len(args)+1][len(args)].(*hook)
	return h
}

// observed wraps operand in an identity call that passes the vector of each step to observe.
func observed(operand parser.Expr, observe func(promql.Vector) error) parser.Expr {
	call := &parser.Call{
		Func:     &parser.Function{Name: hookFunction, ArgTypes: []parser.ValueType{parser.ValueTypeVector}, ReturnType: parser.ValueTypeVector},
		Args:     parser.Expressions{operand},
		PosRange: operand.PositionRange(),
	}

	attach(call, func(vectors []promql.Vector) error { return observe(vectors[0]) })
	return call
}

// instrument adds hooks so that every function call checks for cancellation, and so that the memory of joins and of count_values is
// metered.
func (s *Source) instrument(node parser.Node) {
	for child := range parser.ChildrenIter(node) {
		s.instrument(child)
	}

	switch node := node.(type) {
	case *parser.Call:
		attach(node, func([]promql.Vector) error { return s.ctx.Err() })
	case *parser.BinaryExpr:
		if canMultiplyLabels(node) {
			s.meterJoin(node)
		}
	case *parser.AggregateExpr:
		if node.Op == parser.COUNT_VALUES {
			s.meterCountValues(node)
		}
	}
}
