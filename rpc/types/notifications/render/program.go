package render

import (
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"text/template"
	"text/template/parse"

	"golang.org/x/text/language"
)

// Resource limits for rendering one text, such as a title or a body.
const (
	maxOutputBytes = 256 << 10
	// maxSteps limits loop iterations and template calls. maxExecutedBytes limits the bytes of source that they execute.
	maxSteps         = 10_000
	maxExecutedBytes = 4 << 20
	// maxBuiltBytes limits the total size of the strings that functions build.
	maxBuiltBytes = 4 << 20
)

// executable is a template of text/template or html/template.
type executable interface {
	Execute(io.Writer, any) error
}

// literal is the executable of a text without actions.
type literal string

func (l literal) Execute(w io.Writer, _ any) error {
	_, err := io.WriteString(w, string(l))
	return err
}

// program holds the parsed texts of a translation. Their template functions are methods of the program and update its per-run state, so a
// program is not safe for concurrent use.
type program struct {
	language language.Tag
	texts    []executable // one for each field of the translation
	actions  []action     // the actions that print a value, in all texts

	callsUnsubscribe bool
	// flaw is a reason to reject a new template, which a stored template may have nonetheless.
	flaw error

	// The state of the current run.
	input                            *Input
	isHTML                           bool
	steps, executedBytes, builtBytes int
	sortedKeys                       int
	output                           []byte
	// lastAction is the action that most recently printed a value, or nil. printedText is that value, if it is a string.
	lastAction  *action
	printedText string
}

// action locates an action for error messages.
type action struct {
	tree   *parse.Tree
	node   parse.Node
	source string // as written, before it was instrumented and escaped
}

func (t *translation) compile() (*program, error) {
	p := &program{language: t.language}
	for _, f := range t.fields {
		name := t.fieldPath + "." + f.path
		if f.path == linkPath && unsafeScheme.MatchString(f.source) {
			return nil, fmt.Errorf("%s %w", name, errUnsafeLink)
		}

		var text executable
		var err error
		switch {
		case !strings.Contains(f.source, "{{"):
			text = literal(f.source)
		case f.path == htmlPath:
			text, err = p.compileHTML(name, f.source)
		default:
			text, err = p.compileText(name, f.source)
		}
		if err != nil {
			return nil, err
		}
		p.texts = append(p.texts, text)
	}
	return p, nil
}

func (p *program) compileText(name, source string) (executable, error) {
	t, err := template.New(name).Option("missingkey=error").Funcs(p.functions()).Parse(source)
	if err != nil {
		return nil, err
	}

	trees := make(map[string]*parse.Tree)
	for _, defined := range t.Templates() {
		if defined.Tree != nil {
			trees[defined.Name()] = defined.Tree
		}
	}

	if _, err := p.instrument(trees); err != nil {
		return nil, err
	}
	return t.Funcs(p.insertedFunctions()), nil
}

// run renders one text.
func (p *program) run(text executable, isHTML bool, in *Input, data map[string]any) (string, error) {
	p.input = in
	p.isHTML = isHTML
	p.steps = 0
	p.executedBytes = 0
	p.builtBytes = 0
	p.sortedKeys = 0
	defer p.endRun()

	if err := text.Execute(p, data); err != nil {
		return "", p.rewordError(err)
	}
	return strings.ToValidUTF8(string(p.output), "\uFFFD"), nil
}

// endRun drops the references to a message's data, so that a pooled program does not keep it alive.
func (p *program) endRun() {
	p.input = nil
	p.output = nil
	p.lastAction = nil
	p.printedText = ""
}

var errOutputTooLarge = fmt.Errorf("the text would have more than %d bytes", maxOutputBytes)

// Write implements io.Writer for the output of a run.
func (p *program) Write(b []byte) (int, error) {
	if len(p.output)+len(b) > maxOutputBytes {
		return 0, errOutputTooLarge
	}
	if p.isHTML {
		if err := p.checkHTML(b); err != nil {
			return 0, err
		}
	}

	p.output = append(p.output, b...)
	return len(b), p.input.stopwatch.tick(1)
}

// noEntry is text/template's error text for a missing variable. rewordError replaces it with noVariable.
const noEntry, noVariable = "map has no entry for key", "the send has no variable"

// rewordError rewords errors that would confuse a template's author.
func (p *program) rewordError(err error) error {
	cause, isValueError := errors.AsType[valueError](err)
	if !isValueError {
		return errors.New(strings.Replace(err.Error(), noEntry, noVariable, 1))
	}

	// If the template itself called the function that failed, text/template has named the call. Otherwise it names an inserted
	// function, or nothing.
	if p.lastAction == nil || writtenCall.MatchString(err.Error()) {
		return err
	}
	location, _ := p.lastAction.tree.ErrorContext(p.lastAction.node)
	return fmt.Errorf("template: %s: %.100s %w", location, p.lastAction.source, cause)
}

// writtenCall matches the errors of the functions that format values.
var writtenCall = regexp.MustCompile(`error calling (print|printf|println|html|js|urlquery):`)

// dependsOnVariables matches the execution errors that different variables or attributes could avoid. The index function does
// not report a missing variable: it returns nil, which makes the next operation fail.
var dependsOnVariables = regexp.MustCompile(noVariable + `|at <[^>]*(\bindex\b|\battribute\b|\$)|at <\.`)

// The names of the functions whose calls instrument inserts. They are registered after parsing, so templates cannot call them.
const stepFunction, loopFunction, printableFunction = "step", "loop", "printable"

func (p *program) insertedFunctions() map[string]any {
	return map[string]any{stepFunction: p.step, loopFunction: p.loop, printableFunction: p.printable}
}

// printable is called with the value that p.actions[index] is about to print. It returns the value, or an error if it has no proper text.
func (p *program) printable(index int, value any) (any, error) {
	p.lastAction = &p.actions[index]
	p.printedText, _ = value.(string)
	if value == nil && p.isHTML && p.input.Accepted {
		return "", nil
	}
	return value, checkPrintable(value)
}

var errTooManySteps = fmt.Errorf("the template takes more than %d loop iterations and template calls, or too much work in them", maxSteps)

// step is called at the start of each loop iteration and each template, with the size of its source.
func (p *program) step(size int) (string, error) {
	p.steps++
	p.executedBytes += size
	if p.steps > maxSteps+1 || p.executedBytes > maxExecutedBytes { // the text itself takes a step too
		return "", errTooManySteps
	}
	return "", p.input.stopwatch.tick(1 + size/bytesPerTick)
}

// loop returns the operand of a range action unchanged. If the operand is a map, loop limits the total number of keys to maxSteps, because
// range sorts all keys up front, even if the first iteration breaks out of the loop.
func (p *program) loop(over any) (any, error) {
	object, _ := over.(map[string]any)
	p.sortedKeys += len(object)
	if p.sortedKeys > maxSteps {
		return nil, errTooManySteps
	}
	return over, p.input.stopwatch.tick(len(object))
}
