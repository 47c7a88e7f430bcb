// Package render renders templates and variables into the content of messages. Templates are untrusted client input, so the CPU time and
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
	"sync"

	"golang.org/x/text/language"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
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

// translation is the content of a variant in one language.
type translation struct {
	fieldPath string // for errors, such as "content[1]"
	language  language.Tag
	fields    []field
	// parents are the translations from which this one inherits fields, in order of precedence.
	parents  []*translation
	programs sync.Pool // of *program, each of which renders one message at a time
}

// Validate returns an error if a new template must be rejected. It is stricter than Compile, which must accept every template that an
// earlier release has stored. Like the methods of Template, Validate also fails if ctx is cancelled; such an error does not mean that the
// template is invalid.
func (s *Scheduler) Validate(ctx context.Context, source *pb.Template) error {
	in := &Input{stopwatch: s.start(ctx)}
	defer in.stopwatch.releaseSlot()

	_, err := s.compile(source, func(tr *translation, p *program) error {
		if source.Mandatory && p.callsUnsubscribe {
			return fmt.Errorf("%s has {{unsubscribe}}, but a mandatory template ignores opt-outs: remove one of the two", tr.fieldPath)
		}
		return cmp.Or(p.flaw, tr.dryRun(p, in))
	})
	return err
}

// Compile prepares a stored template for rendering. Errors include the field and the line number.
func (s *Scheduler) Compile(source *pb.Template) (*Template, error) {
	return s.compile(source, func(*translation, *program) error { return nil })
}

// compile calls check with each translation once it is compiled, and stops at the first error.
func (s *Scheduler) compile(source *pb.Template, check func(*translation, *program) error) (*Template, error) {
	t := &Template{Source: source, variants: make(map[string]*translations), scheduler: s}
	if err := t.add("", "content", source.Content, check); err != nil {
		return nil, err
	}
	for i, v := range source.Variants {
		if err := t.add(v.Name, fmt.Sprintf("variants[%d].content", i), v.Content, check); err != nil {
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

// add compiles and checks the translations of one variant. field is the path of contents in the request, for error messages.
func (t *Template) add(variant, field string, contents []*pb.Content, check func(*translation, *program) error) error {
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

		tr := &translation{fieldPath: path, language: tag, fields: fieldsOf(c), parents: t.parentsOf(tag, all.list)}
		p, err := tr.compile()
		if err != nil {
			return err
		}
		if err := check(tr, p); err != nil {
			return err
		}

		tr.programs.Put(p)
		all.list = append(all.list, tr)
		tags = append(tags, tag)
	}

	all.matcher = language.NewMatcher(tags)
	t.variants[variant] = all
	return nil
}

// parentsOf returns the parents of a translation: the first of its siblings and, for a variant, the template's translation into the
// same language and the template's first translation.
func (t *Template) parentsOf(tag language.Tag, siblings []*translation) (parents []*translation) {
	if len(siblings) > 0 {
		parents = append(parents, siblings[0])
	}

	base := t.variants[""]
	if base == nil {
		return parents
	}
	if i := slices.IndexFunc(base.list, func(tr *translation) bool { return tr.language == tag }); i > 0 {
		parents = append(parents, base.list[i])
	}
	return append(parents, base.list[0])
}

// Input holds the data from which a message is rendered.
type Input struct {
	// Channel selects the fields to render. The others are left empty in the Output.
	Channel string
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
	// Accepted is true if the send has already been accepted. A missing value in HTML then prints nothing instead of failing, because
	// releases below feature level 18 accepted such sends and delivered them that way.
	Accepted bool

	stopwatch *stopwatch
}

// Output has the content of a message.
type Output struct {
	Title, Body, HTML string
	Language          string
	channel.Extras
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

// Check renders every language and variant of the template with the given variables, and returns the first error. It skips the fields
// that none of the channels uses.
func (t *Template) Check(ctx context.Context, variables []byte, channels []string) error {
	in := Input{Variables: [][]byte{variables}, stopwatch: t.scheduler.start(ctx)}
	defer in.stopwatch.releaseSlot()

	data, err := t.data(in.Variables)
	if err != nil {
		return err
	}

	isUsed := func(f *field) bool { return slices.ContainsFunc(channels, f.usedBy) }
	for _, name := range slices.Sorted(maps.Keys(t.variants)) {
		for _, tr := range t.variants[name].list {
			if err := tr.renderFields(&in, data, isUsed, &Output{}); err != nil {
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

// render renders the fields that in.Channel uses, including inherited ones.
func (t *translation) render(in *Input, data map[string]any) (Output, error) {
	out := Output{Language: t.language.String()}
	var filled []string
	for _, owner := range append([]*translation{t}, t.parents...) {
		isNeeded := func(f *field) bool {
			applies := f.usedBy(in.Channel) && (owner == t || f.inherited)
			if !applies || slices.Contains(filled, f.target) {
				return false
			}
			filled = append(filled, f.target)
			return true
		}

		if err := owner.renderFields(in, data, isNeeded, &out); err != nil {
			return Output{}, err
		}
	}
	return out, nil
}

// renderFields renders those of the translation's own fields into out for which selects returns true. It calls selects once for each
// field, in order.
func (t *translation) renderFields(in *Input, data map[string]any, selects func(*field) bool, out *Output) (err error) {
	p, _ := t.programs.Get().(*program)
	if p == nil {
		if p, err = t.compile(); err != nil {
			return err
		}
	}
	defer t.programs.Put(p)

	for i := range t.fields {
		if !selects(&t.fields[i]) {
			continue
		}
		if err := t.renderField(p, i, in, data, out); err != nil {
			return err
		}
	}
	return nil
}

// renderField renders t.fields[i] into out.
func (t *translation) renderField(p *program, i int, in *Input, data map[string]any, out *Output) error {
	f := &t.fields[i]
	text, err := p.run(p.texts[i], f.path == htmlPath, in, data)
	if err != nil {
		return err
	}

	if err := f.store(out, text); err != nil {
		return fmt.Errorf("%s.%s %w", t.fieldPath, f.path, err)
	}
	return nil
}

// dryRun renders each field without variables, to find the errors that only execution detects. Execution stops at the first use of a
// variable, so the rest of such a field is not checked.
func (t *translation) dryRun(p *program, in *Input) error {
	for i := range t.fields {
		err := t.renderField(p, i, in, map[string]any{}, &Output{})
		if err == nil {
			continue
		}
		if _, isValueError := errors.AsType[valueError](err); !isValueError && !dependsOnVariables.MatchString(err.Error()) {
			return err
		}
	}
	return nil
}
