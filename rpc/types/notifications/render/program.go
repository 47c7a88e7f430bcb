package render

import (
	"errors"
	"fmt"
	html "html/template"
	"io"
	"regexp"
	"strings"
	"text/template"
	"text/template/parse"

	"golang.org/x/text/language"
)

// Resource limits for rendering one text: a title, a body or an HTML body.
const (
	maxOutputBytes = 256 << 10
	maxTitleRunes  = 1000 // characters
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

// program holds the parsed texts of a translation. Their template functions are methods of the program and update its per-run state, so a
// program is not safe for concurrent use.
type program struct {
	language          language.Tag
	title, body, html executable

	// The state of the current run.
	input                            *Input
	steps, executedBytes, builtBytes int
	sortedKeys                       int
	output                           []byte
}

func (t *translation) compile() (p *program, err error) {
	p = &program{language: t.language}
	if p.title, err = p.parseText(t.fieldPath+".title", t.content.Title); err != nil {
		return nil, err
	}

	if p.body, err = p.parseText(t.fieldPath+".body", t.content.Body); err != nil || t.content.Html == "" {
		return p, err
	}

	p.html, err = p.parseHTML(t.fieldPath+".html", t.content.Html)
	return p, err
}

func (p *program) parseText(name, source string) (executable, error) {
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

	if _, err := instrument(trees); err != nil {
		return nil, err
	}
	return t.Funcs(template.FuncMap{stepFunction: p.step, loopFunction: p.loop}), nil
}

func (p *program) parseHTML(name, source string) (executable, error) {
	t, err := html.New(name).Option("missingkey=error").Funcs(p.functions()).Parse(source)
	if err != nil {
		return nil, err
	}

	trees := make(map[string]*parse.Tree)
	for _, defined := range t.Templates() {
		if defined.Tree != nil {
			trees[defined.Name()] = defined.Tree
		}
	}

	escaping, err := instrument(trees)
	if err != nil {
		return nil, err
	}
	if escaping > float64(maxEscapingFactor*len(source)) {
		return nil, fmt.Errorf("template: %s: loops and calls of templates are nested too deep for HTML", name)
	}
	return t.Funcs(html.FuncMap{stepFunction: p.step, loopFunction: p.loop}), nil
}

// run renders one text.
func (p *program) run(text executable, in *Input, data map[string]any) (string, error) {
	p.input = in
	p.steps = 0
	p.executedBytes = 0
	p.builtBytes = 0
	p.sortedKeys = 0
	defer func() { p.input, p.output = nil, nil }()

	if err := text.Execute(p, data); err != nil {
		return "", rewordError(err)
	}
	return strings.ToValidUTF8(string(p.output), "\uFFFD"), nil
}

var errOutputTooLarge = fmt.Errorf("the text would have more than %d bytes", maxOutputBytes)

// Write implements io.Writer for the output of a run.
func (p *program) Write(b []byte) (int, error) {
	if len(p.output)+len(b) > maxOutputBytes {
		return 0, errOutputTooLarge
	}
	p.output = append(p.output, b...)
	return len(b), p.input.stopwatch.tick(1)
}

// noEntry is text/template's error text for a missing variable. rewordError replaces it with noVariable.
const noEntry, noVariable = "map has no entry for key", "the send has no variable"

// rewordError rewords text/template errors that would confuse a template's author.
func rewordError(err error) error {
	return errors.New(strings.Replace(err.Error(), noEntry, noVariable, 1))
}

// dependsOnVariables matches the execution errors that different variables or attributes could avoid. The index function does
// not report a missing variable: it returns nil, which makes the next operation fail.
var dependsOnVariables = regexp.MustCompile(noVariable + `|at <[^>]*(\bindex\b|\battribute\b|\$)|at <\.`)

// tryWithoutVariables does a dry run to find errors that are only detected during execution, such as an unclosed HTML attribute. Execution
// stops at the first use of a variable, so the rest of each text is not checked.
func (p *program) tryWithoutVariables(in *Input) error {
	for _, text := range []executable{p.title, p.body, p.html} {
		if text == nil {
			continue
		}
		_, err := p.run(text, in, map[string]any{})
		if err != nil && !dependsOnVariables.MatchString(err.Error()) {
			return err
		}
	}
	return nil
}

// stepFunction is the template function name of program.step. It is registered after parsing, so templates cannot call it themselves.
const stepFunction = "step"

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

// loopFunction is the template function name of program.loop. Like stepFunction, it is registered after parsing.
const loopFunction = "loop"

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
