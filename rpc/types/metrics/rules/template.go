package rules

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"reflect"
	"regexp"
	"strings"
	"text/template"
	syntax "text/template/parse"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	prometheus "github.com/prometheus/prometheus/template"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
)

// Templates are untrusted input. A Go template can loop forever or double a string at each step, and cannot be interrupted. Templates
// are therefore rewritten to call functions that charge the alert's work budget: charge for every value, and chargeLoop before every
// range loop.

const (
	// maxText limits the bytes of a template and of its output. maxValue limits the bytes of any intermediate value.
	maxText, maxValue = 8 << 10, 32 << 10
	// maxWork is the budget for all templates of an alert: the bytes of their values and loops, plus callCost per call.
	maxWork, callCost = 1 << 20, 64
	// maxResults is how many results of a query a template sees, and maxQueries how many queries it may run for one alert.
	maxResults, maxQueries = 100, 4

	variables = "{{$labels := .Labels}}{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}{{$value := .Value}}"
)

var (
	errLongText       = errors.New("the template makes a text of more than 8 KiB")
	errBudgetExceeded = errors.New("the templates of the alert do too much")
)

// instrument rewrites a template to call charge and chargeLoop, and prepends Prometheus' standard variables such as $labels.
func instrument(text string) (string, error) {
	if len(text) > maxText {
		return "", errors.New("it has more than 8 KiB")
	}

	tree := syntax.New("alert")
	all := make(map[string]*syntax.Tree)
	tree.Mode = syntax.SkipFuncCheck
	if _, err := tree.Parse(variables+text, "", "", all); err != nil {
		return "", err
	}
	if len(all) > 1 {
		return "", errors.New("define and block are not supported")
	}

	tree.Root.Nodes = tree.Root.Nodes[strings.Count(variables, ":="):]
	err := instrumentList(tree.Root)
	return variables + tree.Root.String(), err
}

// instrumentList instruments every action and branch in list, which may be nil.
func instrumentList(list *syntax.ListNode) error {
	if list == nil {
		return nil
	}

	for _, node := range list.Nodes {
		var branch *syntax.BranchNode
		switch node := node.(type) {
		case *syntax.TemplateNode:
			return errors.New("template is not supported")
		case *syntax.ActionNode:
			instrumentPipe(node.Pipe)
			continue
		case *syntax.IfNode:
			branch = &node.BranchNode
		case *syntax.WithNode:
			branch = &node.BranchNode
		case *syntax.RangeNode:
			branch = &node.BranchNode
		default:
			continue
		}

		if instrumentPipe(branch.Pipe); node.Type() == syntax.NodeRange {
			branch.Pipe.Cmds = append(branch.Pipe.Cmds, command(fmt.Sprint("chargeLoop ", len(branch.List.String()))))
		}
		if err := errors.Join(instrumentList(branch.List), instrumentList(branch.ElseList)); err != nil {
			return err
		}
	}

	return nil
}

// instrumentPipe inserts a call to charge after each command of a pipeline, including nested pipelines.
func instrumentPipe(pipe *syntax.PipeNode) {
	var commands []*syntax.CommandNode
	for _, c := range pipe.Cmds {
		for _, arg := range c.Args {
			if chain, isChain := arg.(*syntax.ChainNode); isChain {
				arg = chain.Node
			}
			if inner, isPipe := arg.(*syntax.PipeNode); isPipe {
				instrumentPipe(inner)
			}
		}
		commands = append(commands, c, command("charge"))
	}

	pipe.Cmds = commands
}

// command returns a command node whose String method returns text verbatim.
func command(text string) *syntax.CommandNode {
	return &syntax.CommandNode{NodeType: syntax.NodeCommand, Args: []syntax.Node{syntax.NewIdentifier(text)}}
}

// expander expands the templates of one alert.
type expander struct {
	ctx         context.Context
	data        any
	at          time.Time
	externalURL *url.URL
	run         func(context.Context, string) (promql.Vector, error)

	queries, work int
}

// expand expands a template. On failure it returns the error text instead, so that the alert still fires.
func (e *expander) expand(text string) string {
	if !strings.Contains(text, "{{") {
		return text
	}

	text, _ = instrument(text) // validated before it was stored
	t := prometheus.NewTemplateExpander(e.ctx, text, "alert", e.data, model.TimeFromUnixNano(e.at.UnixNano()), e.query, e.externalURL, nil)
	t.Funcs(template.FuncMap{
		"charge": e.charge, "chargeLoop": e.chargeLoop,
		// Replace the built-in functions whose cost can far exceed the size of their arguments or results.
		"print": limitArgs(fmt.Sprint), "println": limitArgs(fmt.Sprintln), "printf": printf, "args": limitArgs(numbered),
		"html": limitArgs(template.HTMLEscaper), "js": limitArgs(template.JSEscaper), "urlquery": limitArgs(template.URLQueryEscaper),
		"match": e.match, "reReplaceAll": e.replaceAll,
	})

	output, err := t.Expand()
	if err == nil && len(output) > maxText {
		err = errLongText
	}
	if err != nil {
		return fmt.Sprintf("<cannot expand the template: %.300v>", err)
	}
	return strings.ToValidUTF8(output, "\uFFFD")
}

// spend deducts work from the alert's budget. It returns an error if the budget is exhausted or the context is canceled.
func (e *expander) spend(work int) error {
	if e.work += callCost + work; e.work > maxWork {
		return errBudgetExceeded
	}
	return e.ctx.Err()
}

// charge deducts the printed size of value from the budget, and passes value through.
func (e *expander) charge(value any) (any, error) {
	size := len(fmt.Sprint(value))
	if size > maxValue {
		return nil, errLongText
	}
	return value, e.spend(size)
}

// chargeLoop deducts the size of a loop body once per element of list, and passes list through.
func (e *expander) chargeLoop(bodySize int, list any) (any, error) {
	switch v := reflect.ValueOf(list); v.Kind() {
	case reflect.Map, reflect.Slice:
		return list, e.spend(v.Len() * (callCost + bodySize))
	case reflect.Invalid:
		return list, nil
	}
	return nil, errors.New("range can only go over labels or the result of a query")
}

func (e *expander) query(ctx context.Context, expr string, _ time.Time) (promql.Vector, error) {
	if e.queries++; e.queries > maxQueries {
		return nil, fmt.Errorf("the templates of an alert may run %d queries", maxQueries)
	}
	results, err := e.run(ctx, expr)
	return results[:min(len(results), maxResults)], err
}

// compile compiles a regular expression after charging for the cost of parsing it and of matching it against text.
func (e *expander) compile(pattern, text string) (*regexp.Regexp, error) {
	const bytesPerUnit = 16
	if err := e.spend(query.ParsingCost(pattern)); err != nil {
		return nil, err
	}

	if err := e.spend(query.SizeOfPattern(pattern) * (1 + len(text)/bytesPerUnit)); err != nil {
		return nil, err
	}
	return regexp.Compile(pattern)
}

func (e *expander) match(pattern, text string) (bool, error) {
	re, err := e.compile(pattern, text)
	return err == nil && re.MatchString(text), err
}

func (e *expander) replaceAll(pattern, replacement, text string) (string, error) {
	re, err := e.compile(pattern, text)
	if err == nil {
		// In the worst case, every position starts a search to the end of the text and inserts the replacement.
		err = e.spend(len(text) * (len(replacement) + len(text)/callCost))
	}

	if err != nil {
		return "", err
	}
	return re.ReplaceAllString(text, replacement), nil
}

// limitArgs wraps a template function so that it rejects arguments larger than maxValue in total.
func limitArgs[R any](f func(...any) R) func(...any) (R, error) {
	return func(args ...any) (none R, _ error) {
		if sizeOfAll(args) > maxValue {
			return none, errLongText
		}
		return f(args...), nil
	}
}

func sizeOfAll(args []any) (size int) {
	for _, arg := range args {
		if size += len(fmt.Sprint(arg)); size > maxValue {
			break
		}
	}
	return size
}

// numbered implements the template function args.
func numbered(args ...any) map[string]any {
	byName := make(map[string]any)
	for i, arg := range args {
		byName[fmt.Sprint("arg", i)] = arg
	}
	return byName
}

// amplifyingVerb matches format verbs that can amplify their input through padding or argument reuse.
var amplifyingVerb = regexp.MustCompile(`%[^a-zA-Z%]*(\*|\[|\d{3})`)

func printf(format string, args ...any) (string, error) {
	if amplifyingVerb.MatchString(strings.ReplaceAll(format, "%%", "x")) || len(format)+sizeOfAll(args) > maxValue {
		return "", errLongText
	}
	return fmt.Sprintf(format, args...), nil
}
