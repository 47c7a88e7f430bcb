// Package logic compiles and runs JsonLogic rules with flagd's additional operators. Where implementations of
// JsonLogic differ, it follows the one in flagd for Go; docs/types/flag-rules.md lists the exceptions.
//
// Rules and results are values as package jsonvalue defines them.
package logic

import (
	"maps"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

// Rule is a compiled rule. It is immutable.
type Rule struct {
	root          node
	Refs          []Ref // the first reference to each shared rule (segment)
	DependsOnTime bool  // the rule may read the time; rules in Refs are not considered
}

// Ref is a reference ($ref) to a shared rule, that is, a segment. Pointer is the JSON pointer of the reference.
type Ref struct{ Name, Pointer string }

// node is a constant if op is nil, and an operation otherwise.
type node struct {
	op    *operator
	value any // the constant, or data precomputed for op, such as a stringSet
	args  []node
	bare  bool // the only argument was written without brackets
}

// operator is a JsonLogic operator. Exactly one of lazy and eager is set: lazy evaluates only the arguments that it needs,
// and eager receives the values of all arguments.
type operator struct {
	name      string
	lazy      func(*Machine, *node) any
	eager     func(*Machine, *node, []any) any
	minArgs   int  // minimum number of arguments
	needsList bool // an argument without brackets is ignored unless it is a list
	traced    bool // the result is recorded in a Trace
}

var (
	listOperator = &operator{eager: func(_ *Machine, _ *node, args []any) any { return slices.Clone(args) }}
	refOperator  = &operator{name: "$ref", lazy: (*Machine).ref}
	keysOperator = &operator{lazy: (*Machine).inKeys}
)

var operators = withNames(map[string]*operator{
	"var":           {lazy: (*Machine).variable},
	"missing":       {eager: (*Machine).missing, traced: true},
	"missing_some":  {eager: (*Machine).missingSome, minArgs: 2, traced: true},
	"if":            {lazy: (*Machine).evalIf},
	"?:":            {lazy: (*Machine).evalIf},
	"and":           {lazy: shortCircuit(false)},
	"or":            {lazy: shortCircuit(true)},
	"!":             {eager: truthinessIs(false), traced: true},
	"!!":            {eager: truthinessIs(true), traced: true},
	"==":            {eager: equality((*Machine).equal, true), traced: true},
	"!=":            {eager: equality((*Machine).equal, false), traced: true},
	"===":           {eager: equality((*Machine).strictEqual, true), traced: true},
	"!==":           {eager: equality((*Machine).strictEqual, false), traced: true},
	"<":             {eager: ordering((*Machine).less), traced: true},
	"<=":            {eager: ordering(func(m *Machine, a, b any) bool { return m.less(a, b) || m.equal(a, b) }), traced: true},
	">":             {eager: ordering(func(m *Machine, a, b any) bool { return m.less(b, a) }), traced: true},
	">=":            {eager: ordering(func(m *Machine, a, b any) bool { return m.less(b, a) || m.equal(a, b) }), traced: true},
	"+":             {eager: (*Machine).arithmetic},
	"-":             {eager: (*Machine).arithmetic, needsList: true},
	"*":             {eager: (*Machine).arithmetic, needsList: true},
	"/":             {eager: (*Machine).arithmetic, needsList: true},
	"%":             {eager: (*Machine).arithmetic, minArgs: 2},
	"abs":           {eager: (*Machine).abs},
	"min":           {eager: extreme(number.less), needsList: true},
	"max":           {eager: extreme(func(a, b number) bool { return b.less(a) }), needsList: true},
	"cat":           {eager: func(m *Machine, _ *node, args []any) any { return string(m.join(args)) }},
	"substr":        {eager: (*Machine).substr, minArgs: 2},
	"starts_with":   {eager: affix(strings.HasPrefix), minArgs: 2, traced: true},
	"ends_with":     {eager: affix(strings.HasSuffix), minArgs: 2, traced: true},
	"sem_ver":       {eager: (*Machine).semVer, minArgs: 3, traced: true},
	"in":            {eager: (*Machine).in, minArgs: 1, traced: true},
	"contains_all":  {eager: (*Machine).contains, traced: true},
	"contains_any":  {eager: (*Machine).contains, traced: true},
	"contains_none": {eager: (*Machine).contains, traced: true},
	"merge":         {eager: (*Machine).merge},
	"set":           {eager: (*Machine).set, needsList: true},
	"map":           {lazy: (*Machine).collect},
	"filter":        {lazy: (*Machine).collect},
	"reduce":        {lazy: (*Machine).reduce},
	"all":           {lazy: (*Machine).quantify, minArgs: 2},
	"some":          {lazy: (*Machine).quantify, minArgs: 2},
	"none":          {lazy: (*Machine).quantify, minArgs: 2},
	"fractional":    {lazy: (*Machine).fractional, minArgs: 1},
})

func withNames(table map[string]*operator) map[string]*operator {
	for name, op := range table {
		op.name = name
	}
	return table
}

// Operation splits a rule of the form {name: argument}.
func Operation(rule any) (name string, argument any, ok bool) {
	if object, _ := rule.(map[string]any); len(object) == 1 {
		for name, argument = range object {
			ok = true
		}
	}
	return name, argument, ok
}

// AlwaysNull reports whether a rule is a sem_ver, starts_with or ends_with operation that flagd evaluates to null in every context,
// because it has an invalid constant argument or the wrong number of arguments.
func AlwaysNull(rule any) bool {
	name, argument, _ := Operation(rule)
	list, isList := argument.([]any)
	if !isList || (name != "sem_ver" && name != "starts_with" && name != "ends_with") {
		return false
	}

	c := compiler{seen: map[string]bool{}}
	args, err := c.compileAll(list, "")
	if err != nil {
		return false
	}
	if name == "sem_ver" {
		return checkSemVer(args, "") != nil
	}

	return len(args) != 2 || slices.ContainsFunc(args, func(n node) bool {
		_, isString := n.value.(string)
		return n.op == nil && !isString
	})
}

// Compile compiles the rule found at a JSON pointer. Its errors are of type *jsonvalue.Error.
func Compile(rule any, pointer string) (*Rule, error) {
	c := compiler{seen: map[string]bool{}}
	root, err := c.compile(rule, pointer)
	if err != nil {
		return nil, err
	}
	return &Rule{root: root, Refs: c.refs, DependsOnTime: c.readsTime}, nil
}

// Keys returns a rule that is true if an attribute's value is in keys. For any other value, it evaluates fallback, which may be nil.
func Keys(attribute string, keys []any, fallback *Rule) *Rule {
	variable := node{op: operators["var"], args: []node{{value: attribute}}, bare: true}
	rule := &Rule{root: node{op: keysOperator, value: setOf(keys), args: []node{variable}}, DependsOnTime: ReadsBuiltins(attribute)}

	if fallback != nil {
		rule.root = node{op: operators["or"], args: []node{rule.root, fallback.root}}
		rule.Refs = fallback.Refs
		rule.DependsOnTime = rule.DependsOnTime || fallback.DependsOnTime
	}
	return rule
}

type compiler struct {
	refs      []Ref
	seen      map[string]bool
	readsTime bool
}

func (c *compiler) compile(rule any, pointer string) (node, error) {
	if name, argument, ok := Operation(rule); ok {
		return c.operation(name, argument, jsonvalue.Member(pointer, name))
	}

	switch rule := rule.(type) {
	case []any:
		args, err := c.compileAll(rule, pointer)
		if err != nil || slices.ContainsFunc(args, func(n node) bool { return n.op != nil }) {
			return node{op: listOperator, args: args}, err
		}
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(rule)) {
			if operators[key] != nil || key == refOperator.name {
				return node{}, jsonvalue.Errorf(pointer, `the operator %q must be alone in its object; combine rules with "and" or "or"`, key)
			}
		}
	}

	return node{value: rule}, nil
}

func (c *compiler) compileAll(rules []any, pointer string) (nodes []node, err error) {
	nodes = make([]node, len(rules))
	for i, rule := range rules {
		if nodes[i], err = c.compile(rule, jsonvalue.Element(pointer, i)); err != nil {
			return nil, err
		}
	}
	return nodes, nil
}

func (c *compiler) operation(name string, argument any, pointer string) (n node, err error) {
	if name == refOperator.name {
		return c.ref(argument, pointer)
	}

	list, isList := argument.([]any)
	_, _, computed := Operation(argument)
	n = node{op: operators[name], bare: !isList}
	switch {
	case n.op == nil:
		return n, jsonvalue.Errorf(pointer, "unknown operator %.64q", name)
	case n.bare && n.op.lazy != nil && name != "var" && name != "fractional":
		return n, jsonvalue.Errorf(pointer, "%q needs a list of arguments", name)
	case !computed && len(list) < n.op.minArgs:
		return n, jsonvalue.Errorf(pointer, "%q needs a list of arguments, at least %d", name, n.op.minArgs)
	case isList:
		n.args, err = c.compileAll(list, pointer)
	default:
		n.args = make([]node, 1)
		n.args[0], err = c.compile(argument, pointer)
	}

	if err != nil {
		return n, err
	}

	switch {
	case name == "var":
		c.readsTime = c.readsTime || (argument != FlagKey && ReadsBuiltins(argument))
	case name == "in" && len(list) == 2:
		const minElementsForSet = 8
		if elements, _ := list[1].([]any); len(elements) >= minElementsForSet {
			n.value = setOf(elements)
		}
	case name == "sem_ver" && isList:
		err = checkSemVer(n.args, pointer)
	case name == "fractional" && isList:
		err = checkShares(n.args, pointer)
	}

	return n, err
}

func (c *compiler) ref(argument any, pointer string) (node, error) {
	name, _ := argument.(string)
	if name == "" {
		return node{}, jsonvalue.Errorf(pointer, "$ref needs the name of a segment")
	}

	if !c.seen[name] {
		c.seen[name] = true
		c.refs = append(c.refs, Ref{name, pointer})
	}
	return node{op: refOperator, value: argument}, nil
}

type stringSet map[string]struct{}

// setOf returns the elements as a set, or nil if any of them is not a string.
func setOf(elements []any) stringSet {
	set := make(stringSet, len(elements))
	for _, element := range elements {
		s, ok := element.(string)
		if !ok {
			return nil
		}
		set[s] = struct{}{}
	}
	return set
}

// IsPredicate reports whether an operator always evaluates to true, false or null.
func IsPredicate(name string) bool {
	op := operators[name]
	return name == "all" || name == "some" || name == "none" || (op != nil && op.traced && !strings.HasPrefix(name, "missing"))
}
