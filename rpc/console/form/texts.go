package form

import (
	"cmp"
	"fmt"
	"html/template"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/rpc/console/page"
)

// This file is for forms whose texts also go into URLs, differences or an undo. Their fields are not lists or maps.

// Switch returns the Choices of a bool.
func Switch() []string { return []string{"false", "true"} }

// Only returns the fields with the given names.
func (fields Fields) Only(names ...string) Fields {
	return slices.DeleteFunc(slices.Clone(fields), func(f Field) bool { return !slices.Contains(names, f.Name) })
}

// Values returns the texts of the fields of a message, including zeros.
func (fields Fields) Values(top proto.Message) url.Values {
	values := url.Values{}
	for _, f := range fields {
		m, d := f.find(top, protoreflect.Message.Get)
		text := f.format(m.Get(d), flagTime)
		if d.Kind() == protoreflect.DoubleKind && !f.Seconds {
			text = strconv.FormatFloat(m.Get(d).Float(), 'f', -1, 64) // without an exponent
		}
		values.Set(f.Name, text)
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

// Fill sets the fields of a request that are in values. It rewrites times in values as flags need them.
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
		if d.Message() != nil {
			values[f.Name] = f.values(request, flagTime)
		}
	}
	return nil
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

// Command returns a command line with a flag or an argument for each value.
func (fields Fields) Command(verb string, values url.Values, args ...string) string {
	var flags []string
	for _, f := range fields {
		switch text := values.Get(f.Name); {
		case !values.Has(f.Name):
		case f.Argument:
			args = append(args, text)
		default:
			flags = append(flags, "--"+cmp.Or(f.Flag, strings.ReplaceAll(f.Name, "_", "-"))+"="+text)
		}
	}
	return Command(verb, flags, args...)
}

// Inputs is like HTML, with initial texts instead of a message.
func (fields Fields) Inputs(p *page.Page, action string, values url.Values) (template.HTML, error) {
	list := make([]input, len(fields))
	for i, f := range fields {
		list[i] = input{Field: f, Type: "text", Value: p.Input(action, f.Name, values.Get(f.Name))}
		if f.Long {
			list[i].Type = "lines"
		}
	}
	return draw(list)
}
