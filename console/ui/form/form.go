// Package form maps between HTML form inputs, the fields of a protobuf request, and the flags of the equivalent CLI command.
//
// Values converts a message to strings, and Inputs renders them. Changed selects the values that the user modified, Fill stores
// them in a request, and Flags converts that request to CLI flags. For messages without a revision, Editor and Edit provide
// optimistic concurrency control per field.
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

// Field describes one form input. A list or map field must set Long, and has one line per entry.
type Field struct {
	// Name is both the name of the input and the path of the protobuf field, such as "backoff.max".
	Name, Label, Help string
	// Flag is the name of the CLI flag. It defaults to Name, with hyphens for underscores and dots.
	Flag string
	// Seconds treats a numeric field as a duration. Long renders a multi-line input. Time renders a date and time picker.
	Seconds, Long, Time bool
	// Choices, if set, lists the values from which the user selects.
	Choices []string
	// Required inputs must not be empty.
	Required bool
}

// Fields lists the inputs of a form in display order.
type Fields []Field

// BoolChoices returns the Choices of a boolean field.
func BoolChoices() []string { return []string{"false", "true"} }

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

// Changed returns the values in input that differ from old. If old is nil, it returns the non-empty values.
func (fields Fields) Changed(old, input url.Values) url.Values {
	changed := url.Values{}
	for _, f := range fields {
		if text := normalize(input.Get(f.Name)); input.Has(f.Name) && text != normalize(old.Get(f.Name)) {
			changed.Set(f.Name, text)
		}
	}
	return changed
}

// Fill parses values and stores them in the corresponding fields of request. An empty value is an error except for a string field.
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

// Read fills request with the non-empty values of r.
func (fields Fields) Read(r *page.Request, request proto.Message) error {
	return fields.Fill(request, fields.Changed(nil, r.Values))
}

// Text returns a "Label: value" line for each non-empty value, for page.Diff. If several of the arguments contain a field, the
// last one wins.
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

// normalize trims surrounding whitespace and converts CRLF to LF.
func normalize(text string) string { return strings.TrimSpace(strings.ReplaceAll(text, "\r\n", "\n")) }

// Flags returns a CLI flag for each value that is set in request.
func (fields Fields) Flags(request proto.Message) (flags []string) {
	for _, f := range fields {
		name := cmp.Or(f.Flag, strings.NewReplacer("_", "-", ".", "-").Replace(f.Name))
		for _, value := range f.values(request, flagTimeLayout) {
			flags = append(flags, "--"+name+"="+value)
		}
	}
	return flags
}

// Command returns a shell-quoted CLI command. If an argument begins with a hyphen, the arguments follow "--".
func Command(verb string, flags []string, args ...string) string {
	if slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "-") }) {
		return page.Command(slices.Concat(strings.Fields(verb), flags, []string{"--"}, args)...)
	}
	return page.Command(slices.Concat(strings.Fields(verb), args, flags)...)
}

// input is the data that form.html renders for one field. SeenName and Seen are the hidden input that Editor adds.
type input struct {
	Field
	Value, SeenName, Seen string
}

// Inputs renders the inputs of an action's form. They are prefilled from values, or with the user's input if the form is being redisplayed.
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
