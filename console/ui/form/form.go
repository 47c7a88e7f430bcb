// Package form connects the inputs of a form with the fields of a request, and with the flags of the command that does the same.
//
// Values converts a message to strings, and Inputs renders them. Changed selects what the user has entered, Fill puts it into a
// request, and Flags describes that request. For messages without a revision, Editor and Edit detect conflicts by field.
package form

import (
	"cmp"
	_ "embed" // for form.html
	"fmt"
	"html/template"
	"net/url"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/console/ui/page"
)

//go:embed form.html
var source string

var markup = template.Must(template.New("").Parse(source))

// Field is an input. Lists and maps must be Long, and have a line for each entry.
type Field struct {
	// Name is also the path of the field in messages, such as "backoff.max".
	Name, Label, Help string
	// Flag defaults to the name, with hyphens.
	Flag string
	// Seconds treats a numeric field as a duration. Long renders a multi-line input, and Time a date and time picker.
	Seconds, Long, Time bool
	// Choices lists the valid values. It is optional.
	Choices []string
	// Required inputs must not be empty.
	Required bool
}

// Fields is a form.
type Fields []Field

// Switch returns the Choices of a bool.
func Switch() []string { return []string{"false", "true"} }

// Only returns the fields with the given names.
func (fields Fields) Only(names ...string) Fields {
	return slices.DeleteFunc(slices.Clone(fields), func(f Field) bool { return !slices.Contains(names, f.Name) })
}

// Values returns the fields of a message as strings.
func (fields Fields) Values(m proto.Message) url.Values {
	values := url.Values{}
	for _, f := range fields {
		values.Set(f.Name, f.text(m))
	}
	return values
}

// Changed returns the input that differs from the old values. With nil, it returns the input that is not empty.
func (fields Fields) Changed(old, input url.Values) url.Values {
	changed := url.Values{}
	for _, f := range fields {
		if text := tidy(input.Get(f.Name)); input.Has(f.Name) && text != tidy(old.Get(f.Name)) {
			changed.Set(f.Name, text)
		}
	}
	return changed
}

// Fill sets the fields of a request that are in values. Only string fields may be empty.
func (fields Fields) Fill(request proto.Message, values url.Values) error {
	for _, f := range fields {
		if !values.Has(f.Name) {
			continue
		}

		_, d := f.find(request, protoreflect.Message.Get)
		text := values.Get(f.Name)
		if err := cmp.Or(f.set(request, text), f.check(text != "" || d.Kind() == protoreflect.StringKind, "a value")); err != nil {
			return err
		}
	}
	return nil
}

// Read fills a request with the input that is not empty.
func (fields Fields) Read(r *page.Request, request proto.Message) error {
	return fields.Fill(request, fields.Changed(nil, r.Values))
}

// Text returns a line for each value that is not empty, for page.Diff. Later values replace earlier ones.
func (fields Fields) Text(layers ...url.Values) string {
	var b strings.Builder
	for _, f := range fields {
		text := ""
		for _, values := range layers {
			if values.Has(f.Name) {
				text = values.Get(f.Name)
			}
		}

		if text != "" {
			fmt.Fprintf(&b, "%s: %s\n", f.Label, text)
		}
	}
	return b.String()
}

func tidy(text string) string { return strings.TrimSpace(strings.ReplaceAll(text, "\r\n", "\n")) }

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
	Value, SeenName, Seen string
}

// Inputs draws the inputs for an action, with initial values or with what the user has entered.
func (fields Fields) Inputs(p *page.Page, action string, values url.Values) (template.HTML, error) {
	return draw(fields.inputs(p, action, values))
}

func (fields Fields) inputs(p *page.Page, action string, values url.Values) (list []input) {
	for _, f := range fields {
		list = append(list, input{Field: f, Value: p.Input(action, f.Name, values.Get(f.Name))})
	}
	return list
}

func draw(list []input) (template.HTML, error) {
	var b strings.Builder
	err := markup.Execute(&b, list)
	return template.HTML(b.String()), err //nolint:gosec // the output of html/template
}
