// Package form connects the inputs of a form with the fields of a request, and with the flags of the command that does
// the same.
package form

import (
	"cmp"
	"crypto/sha256"
	_ "embed" // for form.html
	"fmt"
	"html/template"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/rpc/console/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

//go:embed form.html
var source string

var inputs = template.Must(template.New("").Parse(source))

// seen begins the name of the hidden input with the digest of the value that the user saw.
const seen = "_seen."

// Field is an input. Lists and maps have a line for each entry.
type Field struct {
	// Name is also the path of the field in messages, such as "backoff.max".
	Name, Label, Help string
	// Flag defaults to the name, with hyphens.
	Flag string
	// Seconds makes a number a duration, and Long gives a text several lines.
	Seconds, Long bool
	// Choices lists the valid texts. It is optional.
	Choices []string
	// Required inputs must not be empty. An Argument has no flag in Fields.Command.
	Required, Argument bool
}

// Fields is a form.
type Fields []Field

// Read sets the fields of a request whose inputs are not empty.
func (fields Fields) Read(r *page.Request, request proto.Message) error {
	for _, f := range fields {
		if text := tidy(r.Text(f.Name)); text != "" {
			if err := f.set(request, text); err != nil {
				return err
			}
		}
	}
	return nil
}

// Edit sets the fields of a request that the user has changed, and returns the names of the inputs that were emptied.
// It fails if another editor has changed one of the same fields in current since the form was shown.
func (fields Fields) Edit(r *page.Request, current, request proto.Message) (emptied []string, err error) {
	for _, f := range fields {
		text, now := tidy(r.Text(f.Name)), f.text(current)
		saw := cmp.Or(r.Get(seen+f.Name), digest(now))
		if !r.Values.Has(f.Name) || digest(text) == saw {
			continue
		}
		if err := f.set(request, text); err != nil {
			return nil, err
		}
		if digest(now) != saw && f.text(request) != now {
			return nil, serve.Errorf(serve.Conflict, "%s has been changed to %.200q meanwhile: open the page again", f.Label, now)
		}
		if text == "" {
			emptied = append(emptied, f.Name)
		}
	}
	return emptied, nil
}

func tidy(text string) string { return strings.TrimSpace(strings.ReplaceAll(text, "\r\n", "\n")) }

func digest(text string) string { return fmt.Sprintf("%.8x", sha256.Sum256([]byte(text))) }

// Flags returns the flags that set the fields of a request.
func (fields Fields) Flags(request proto.Message) (flags []string) {
	for _, f := range fields {
		name := cmp.Or(f.Flag, strings.NewReplacer("_", "-", ".", "-").Replace(f.Name))
		for _, value := range f.values(request, flagTime) {
			flags = append(flags, "--"+name+"="+value)
		}
	}
	return flags
}

// Command returns a command line. The arguments may begin with a hyphen.
func Command(verb string, flags []string, args ...string) string {
	if slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "-") }) {
		return page.Command(slices.Concat(strings.Fields(verb), flags, []string{"--"}, args)...)
	}
	return page.Command(slices.Concat(strings.Fields(verb), args, flags)...)
}

// input is the argument of the template.
type input struct {
	Field
	Type, Value, SeenName, Seen string
}

// HTML returns the inputs for an action, with the values of a message or with what the user has entered.
func (fields Fields) HTML(p *page.Page, action string, current proto.Message) (template.HTML, error) {
	list := make([]input, len(fields))
	for i, f := range fields {
		text := f.text(current)
		list[i] = input{f, f.inputType(current), p.Input(action, f.Name, text), seen + f.Name, p.Input(action, seen+f.Name, digest(text))}
	}
	return draw(list)
}

func draw(list []input) (template.HTML, error) {
	var b strings.Builder
	err := inputs.Execute(&b, list)
	return template.HTML(b.String()), err //nolint:gosec // the output of html/template
}

func (f Field) inputType(m proto.Message) string {
	switch _, d := f.find(m, protoreflect.Message.Get); {
	case f.Long || d.Cardinality() == protoreflect.Repeated:
		return "lines"
	case d.Kind() == protoreflect.BoolKind:
		return "choice"
	case d.Message() != nil:
		return "datetime-local"
	}
	return "text"
}
