// Package render renders templates and variables into message texts. Templates are untrusted client input, so the CPU time and
// memory of each rendering are limited.
package render

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/language"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// Template is a version of a template that is ready to render. It is safe for concurrent use.
type Template struct {
	Source *pb.Template
	// variants maps each variant's name to its texts. The template's default texts have the name "".
	variants  map[string]*translations
	scheduler *Scheduler
}

// translations are the texts of a variant in all its languages.
type translations struct {
	matcher language.Matcher
	list    []*translation
}

type translation struct {
	fieldPath string // for errors, such as "content[1]"
	language  language.Tag
	content   *pb.Content
	programs  sync.Pool // of *program, each of which renders one message at a time
}

// Compile validates and prepares a template. Errors include the field and the line number. Like the methods of Template, Compile also
// fails if ctx is cancelled; such an error does not mean that the template is invalid.
func (s *Scheduler) Compile(ctx context.Context, source *pb.Template) (*Template, error) {
	t := &Template{Source: source, variants: make(map[string]*translations), scheduler: s}
	dryRunInput := &Input{stopwatch: s.start(ctx)}
	defer dryRunInput.stopwatch.releaseSlot()

	if err := t.add("", "content", source.Content, dryRunInput); err != nil {
		return nil, err
	}
	for i, v := range source.Variants {
		if err := t.add(v.Name, fmt.Sprintf("variants[%d].content", i), v.Content, dryRunInput); err != nil {
			return nil, err
		}
		if t.variants[v.Name] == nil && t.variants[""] == nil {
			return nil, fmt.Errorf("variants[%d] has no content, and neither has the template", i)
		}
	}
	if len(t.variants) == 0 {
		return nil, errors.New("content is required")
	}
	return t, nil
}

// add compiles and dry-runs the translations of one variant. field is the path of contents in the request, for error messages.
func (t *Template) add(variant, field string, contents []*pb.Content, dryRunInput *Input) error {
	if len(contents) == 0 {
		return nil
	}

	all := &translations{}
	var tags []language.Tag
	for i, c := range contents {
		path := fmt.Sprintf("%s[%d]", field, i)
		tag, err := language.Parse(cmp.Or(c.Language, "en"))
		if err != nil {
			return fmt.Errorf("%s.language %.64q is not a language tag such as de or pt-BR", path, c.Language)
		}
		if slices.Contains(tags, tag) {
			return fmt.Errorf("%s has the language %s again", path, tag)
		}

		tr := &translation{fieldPath: path, language: tag, content: c}
		p, err := tr.compile()
		if err == nil {
			err = p.tryWithoutVariables(dryRunInput)
		}
		if err != nil {
			return err
		}

		tr.programs.Put(p)
		all.list, tags = append(all.list, tr), append(tags, tag)
	}

	all.matcher = language.NewMatcher(tags)
	t.variants[variant] = all
	return nil
}

// Input holds the data from which a message is rendered.
type Input struct {
	Variant string
	// Language is the user's language. The closest translation is used, or the first one if none is close.
	Language string
	// Variables has a JSON object for each notification. There are several only for a digest.
	Variables [][]byte
	// Attribute returns one of the user's attributes. Track returns a click-tracking link that redirects to url. Unsubscribe
	// returns the opt-out link. Each may be nil.
	Attribute   func(name string) (string, bool)
	Track       func(url string) string
	Unsubscribe func() string
	// WithHTML requests Output.HTML, which is otherwise left empty.
	WithHTML bool

	stopwatch *stopwatch
}

// Output has the texts of a message.
type Output struct {
	Title, Body, HTML string
	Language          string
}

// Render renders a message.
func (t *Template) Render(ctx context.Context, in Input) (Output, error) {
	in.stopwatch = t.scheduler.start(ctx)
	defer in.stopwatch.releaseSlot()

	all := cmp.Or(t.variants[in.Variant], t.variants[""])
	if all == nil {
		return Output{}, fmt.Errorf("the template has no variant %q", in.Variant)
	}

	chosen := all.list[0]
	if in.Language != "" && len(all.list) > 1 {
		// Ignore a low-confidence match: it is a different language, which the user might not understand.
		if _, i, confidence := all.matcher.Match(language.Make(in.Language)); confidence >= language.High {
			chosen = all.list[i]
		}
	}

	data, err := t.data(in.Variables)
	if err != nil {
		return Output{}, err
	}
	return chosen.render(&in, data)
}

// Check renders every language and variant of the template with the given variables, and returns the first error.
func (t *Template) Check(ctx context.Context, variables []byte, withHTML bool) error {
	in := Input{Variables: [][]byte{variables}, WithHTML: withHTML, stopwatch: t.scheduler.start(ctx)}
	defer in.stopwatch.releaseSlot()

	data, err := t.data(in.Variables)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(t.variants)) {
		for _, tr := range t.variants[name].list {
			if _, err := tr.render(&in, data); err != nil {
				return err
			}
		}
	}
	return nil
}

// data returns the value to execute the template with: the variables of the last notification. For a digest template, it adds .items,
// which lists the variables of all notifications.
func (t *Template) data(variables [][]byte) (map[string]any, error) {
	var items []any
	last := map[string]any{}
	for _, object := range variables {
		last = map[string]any{}
		if len(object) > 0 {
			d := json.NewDecoder(bytes.NewReader(object))
			d.UseNumber()
			if err := d.Decode(&last); err != nil {
				return nil, fmt.Errorf("decode the variables: %w", err)
			}
		}
		items = append(items, normalizeJSON(last))
	}

	if t.Source.DigestSeconds == 0 {
		return last, nil
	}
	if _, taken := last["items"]; taken {
		return nil, errors.New("a variable must not be called items, which is the list of a digest")
	}

	data := maps.Clone(last)
	data["items"] = items
	return data, nil
}

// decimal is a number with a fraction. Unlike a float64, it is never printed with an exponent.
type decimal float64

func (d decimal) String() string { return strconv.FormatFloat(float64(d), 'f', -1, 64) }

// normalizeJSON converts the numbers in a decoded JSON value to types that templates can compare. It removes null fields, so they
// count as missing variables.
func normalizeJSON(value any) any {
	switch v := value.(type) {
	case json.Number:
		if n, err := v.Int64(); err == nil {
			return n
		}
		f, _ := v.Float64() // cannot fail: the number came from a float64 in the request
		return decimal(f)
	case map[string]any:
		for name, inner := range v {
			if v[name] = normalizeJSON(inner); inner == nil {
				delete(v, name)
			}
		}
	case []any:
		for i := range v {
			v[i] = normalizeJSON(v[i])
		}
	}

	return value
}

func (t *translation) render(in *Input, data map[string]any) (out Output, err error) {
	p, _ := t.programs.Get().(*program)
	if p == nil {
		if p, err = t.compile(); err != nil {
			return out, err
		}
	}

	defer t.programs.Put(p)
	out.Language = t.language.String()
	if out.Title, err = p.run(p.title, in, data); err != nil {
		return out, err
	}

	out.Title = strings.TrimSpace(out.Title)
	if strings.ContainsFunc(out.Title, unicode.IsControl) {
		return out, fmt.Errorf("%s.title would contain a line break or another control character", t.fieldPath)
	}

	if n := utf8.RuneCountInString(out.Title); n > maxTitleRunes {
		return out, fmt.Errorf("%s.title would have %d characters, the maximum is %d", t.fieldPath, n, maxTitleRunes)
	}
	if out.Body, err = p.run(p.body, in, data); err != nil || !in.WithHTML || p.html == nil {
		return out, err
	}

	out.HTML, err = p.run(p.html, in, data)
	return out, err
}
