package render

import (
	"fmt"
	"maps"
	"slices"
	"text/template/parse"
)

const (
	// maxDefinedTemplates is the maximum number of templates that one text (a title, body or HTML source) can declare with {{define}}.
	maxDefinedTemplates = 50
	// maxDepth limits the nesting of actions, parentheses and template calls, which bounds stack use. Each "else if" adds a level.
	maxDepth = 200
	// maxEscapingFactor limits the work of html/template's escaping pass, as a multiple of the source size. That pass reads each loop body twice
	// and each called template up to twice, so nesting multiplies its work. It runs before execution, where maxSteps cannot limit it.
	maxEscapingFactor = 64
)

// instrument validates the parse trees of a text, including branches that may never run, and inserts calls that count steps (loop
// iterations and template calls) and check printed values at run time. escaping estimates how many bytes of source html/template will read
// to escape the templates.
func (p *program) instrument(trees map[string]*parse.Tree) (escaping float64, _ error) {
	w := walker{program: p, trees: trees, done: make(map[string]*cost)}
	for _, name := range slices.Sorted(maps.Keys(trees)) {
		if len(trees) > maxDefinedTemplates+1 {
			w.tree = trees[name]
			w.failf(w.tree.Root, "a text can define up to %d templates", maxDefinedTemplates)
			break
		}
		escaping = max(escaping, w.template(name).escaping)
	}
	return escaping, w.err
}

// cost is the estimated cost of a parse node, including its descendants.
type cost struct {
	// size approximates the bytes of the node's actions. It excludes loop bodies and called templates, which are counted
	// separately.
	size     int
	escaping float64 // the bytes of source that html/template reads to escape the node
	depth    int
}

// add adds the costs of sibling nodes to c.
func (c *cost) add(others ...cost) {
	for _, other := range others {
		c.size += other.size
		c.escaping += other.escaping
		c.depth = max(c.depth, other.depth)
	}
}

// walker traverses the parse trees of a text to validate them, estimate their cost and instrument them.
type walker struct {
	program *program
	trees   map[string]*parse.Tree
	done    map[string]*cost // nil for a template that is being visited
	tree    *parse.Tree      // the template being visited
	err     error            // the first error
}

func (w *walker) failf(n parse.Node, format string, args ...any) {
	if w.err == nil {
		location, _ := w.tree.ErrorContext(n)
		w.err = fmt.Errorf("template: %s: %s", location, fmt.Sprintf(format, args...))
	}
}

// template instruments the named template on its first visit, and returns its cost.
func (w *walker) template(name string) cost {
	if cached := w.done[name]; cached != nil {
		return *cached
	}

	caller := w.tree
	defer func() { w.tree = caller }()

	w.tree = w.trees[name]
	w.done[name] = nil
	c := w.list(w.tree.Root)
	w.insertStepCall(w.tree.Root, c.size)
	w.done[name] = &c
	return c
}

// call returns the cost of a {{template}} action. It rejects undefined templates and recursion.
func (w *walker) call(n *parse.TemplateNode) cost {
	cached, visited := w.done[n.Name]
	switch {
	case w.trees[n.Name] == nil:
		w.failf(n, "no template %q is defined in this text", n.Name)
		return cost{}
	case visited && cached == nil:
		w.failf(n, "the template %q must not call itself", n.Name)
		return cost{}
	}

	called := w.template(n.Name)
	return cost{escaping: 2 * called.escaping, depth: called.depth}
}

// addNestingLevel returns c with one more level of nesting, and fails if that exceeds maxDepth.
func (w *walker) addNestingLevel(n parse.Node, c cost) cost {
	if c.depth++; c.depth > maxDepth {
		w.failf(n, `actions, "else if" and parentheses are nested more than %d deep`, maxDepth)
	}
	return c
}

func (w *walker) list(list *parse.ListNode) (c cost) {
	if list == nil {
		return c
	}

	for _, node := range list.Nodes {
		c.escaping++
		switch n := node.(type) {
		case *parse.TextNode:
			c.escaping += float64(len(n.Text))
		case *parse.ActionNode:
			c.add(w.pipe(n.Pipe))
			w.insertPrintableCall(n)
		case *parse.IfNode:
			c.add(w.pipe(n.Pipe), w.list(n.List), w.list(n.ElseList))
		case *parse.WithNode:
			c.add(w.pipe(n.Pipe), w.list(n.List), w.list(n.ElseList))
		case *parse.RangeNode:
			iteration := w.list(n.List)
			w.insertStepCall(n.List, iteration.size)
			c.add(w.pipe(n.Pipe), cost{escaping: 2 * iteration.escaping, depth: iteration.depth}, w.list(n.ElseList))
			w.insertLoopCall(n.Pipe)
		case *parse.TemplateNode:
			c.add(w.pipe(n.Pipe), w.call(n))
		}
	}

	return w.addNestingLevel(list, c)
}

func (w *walker) pipe(pipe *parse.PipeNode) (c cost) {
	if pipe == nil {
		return c
	}

	for i, command := range pipe.Cmds {
		arguments := len(command.Args) - 1 + min(i, 1) // later commands also get the result of the previous one
		if name, isCall := command.Args[0].(*parse.IdentifierNode); isCall {
			if usage := usageIfWrongArity(name.Ident, arguments); usage != "" {
				w.failf(command, "wrong number of arguments: write %s", usage)
			}
		}

		for _, argument := range command.Args {
			c.add(w.argument(argument))
		}
	}

	return w.addNestingLevel(pipe, c)
}

func (w *walker) argument(node parse.Node) cost {
	switch n := node.(type) {
	case *parse.IdentifierNode:
		if n.Ident == "unsubscribe" {
			w.program.callsUnsubscribe = true
		}
	case *parse.PipeNode:
		return w.pipe(n)
	case *parse.ChainNode: // such as (index . "a").b
		c := w.argument(n.Node)
		c.size += len(n.Field)
		return c
	}

	size := len(node.String()) + 1
	return cost{size: size, escaping: float64(size)}
}

// command returns a call of a function with integer arguments.
func (w *walker) command(at parse.Pos, function string, arguments ...int) *parse.CommandNode {
	call := &parse.CommandNode{NodeType: parse.NodeCommand, Pos: at, Args: []parse.Node{parse.NewIdentifier(function).SetTree(w.tree).SetPos(at)}}
	for _, n := range arguments {
		call.Args = append(call.Args, &parse.NumberNode{NodeType: parse.NodeNumber, Pos: at, IsInt: true, Int64: int64(n), Text: fmt.Sprint(n)})
	}
	return call
}

// calls returns a predicate for the commands that call one of the given functions.
func calls(functions ...string) func(*parse.CommandNode) bool {
	return func(command *parse.CommandNode) bool {
		name, isCall := command.Args[0].(*parse.IdentifierNode)
		return isCall && slices.Contains(functions, name.Ident)
	}
}

// insertLoopCall appends "| loop" to the pipeline of a range.
func (w *walker) insertLoopCall(pipe *parse.PipeNode) {
	pipe.Cmds = append(pipe.Cmds, w.command(pipe.Position(), loopFunction))
}

// insertPrintableCall appends "| printable INDEX" to an action that prints a value.
func (w *walker) insertPrintableCall(n *parse.ActionNode) {
	// html/template allows html and urlquery only at the end of a pipeline. They check their arguments themselves.
	last := n.Pipe.Cmds[len(n.Pipe.Cmds)-1]
	if len(n.Pipe.Decl) > 0 || calls("html", "urlquery")(last) {
		return
	}

	index := len(w.program.actions)
	w.program.actions = append(w.program.actions, action{tree: w.tree, node: n, source: n.String()})
	n.Pipe.Cmds = append(n.Pipe.Cmds, w.command(n.Position(), printableFunction, index))
}

// insertStepCall puts {{$_ := step SIZE}} at the beginning of a list. A variable declaration prints nothing, so it does not affect the
// output or HTML escaping.
func (w *walker) insertStepCall(list *parse.ListNode, size int) {
	at := list.Position()
	call := w.command(at, stepFunction, size)

	result := &parse.VariableNode{NodeType: parse.NodeVariable, Pos: at, Ident: []string{"$ "}} // the space prevents clashes
	pipe := &parse.PipeNode{NodeType: parse.NodePipe, Pos: at, Decl: []*parse.VariableNode{result}, Cmds: []*parse.CommandNode{call}}
	list.Nodes = append([]parse.Node{&parse.ActionNode{NodeType: parse.NodeAction, Pos: at, Pipe: pipe}}, list.Nodes...)
}
