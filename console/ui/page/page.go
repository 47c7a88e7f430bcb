package page

import (
	"cmp"
	"fmt"
	"html/template"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// The hidden fields of every form.
const (
	FieldBack  = "_back" // the URL of the page that contains the form
	FieldNonce = "_once" // a nonce, from which idempotency keys are derived
)

const cursorParam = "cursor"

// Page is the value with which the template of a view is executed.
type Page struct {
	*Request
	// Path is the path of the view.
	Path string
	// Data is the result of View.Load, and Result is Done.Show.
	Data, Result any
	// Posted is the submitted form that this page responds to, if its input should be shown again.
	Posted Form
	// Once is the nonce that the page's forms send in the hidden field FieldNonce.
	Once string
}

// URL returns a relative URL whose query is built from pairs of names and values. It omits empty values.
func URL(path string, pairs ...any) string { return join(path, setPairs(url.Values{}, pairs)) }

// setPairs stores alternating names and values in values, and deletes the names whose value is empty.
func setPairs(values url.Values, pairs []any) url.Values {
	for pair := range slices.Chunk(pairs, 2) {
		if name, value := fmt.Sprint(pair[0]), fmt.Sprint(pair[1]); value != "" {
			values.Set(name, value)
		} else {
			values.Del(name)
		}
	}
	return values
}

func join(path string, query url.Values) string {
	if path = cmp.Or(path, "./"); len(query) == 0 {
		return path
	}
	return path + "?" + query.Encode()
}

// maxURLBytes limits the URLs that page.LocalURL accepts, because a page repeats such a URL in each of its links and buttons.
const maxURLBytes = 16 << 10

var localURL = regexp.MustCompile(`^(\./|[a-z][a-z0-9.-]*)([?#][!-~]*)?$`)

// LocalURL returns target if it is a relative URL within the console, and the home page's URL otherwise. It prevents open redirects.
func LocalURL(target string) string {
	if len(target) <= maxURLBytes && localURL.MatchString(target) {
		return target
	}
	return "./"
}

// Self returns the URL of the page.
func (p *Page) Self() string { return join(p.Path, p.Values) }

// With returns the URL of the page with some parameters replaced and the pagination cursor reset.
func (p *Page) With(pairs ...any) string {
	query := url.Values{}
	maps.Copy(query, p.Values)
	query.Del(cursorParam)
	return join(p.Path, setPairs(query, pairs))
}

// May reports whether the viewer has role for the named resource in area. If no name is given, it reports whether the viewer has the role
// for any name in the area.
func (p *Page) May(role string, area access.Area, name ...string) (bool, error) {
	r, err := access.ParseRole(role)
	if len(name) == 0 {
		return p.Principal.MaySome(r, area), err
	}
	return p.Principal.May(r, area, name[0]), err
}

// Form returns the hidden fields that every form for an action needs.
func (p *Page) Form() template.HTML {
	const hidden = `<input type="hidden" name="%s" value="%s">`
	return markup(hidden+hidden, FieldBack, LocalURL(p.Self()), FieldNonce, p.Once)
}

// markup formats HTML with escaped arguments.
func markup(format string, texts ...string) template.HTML {
	args := make([]any, len(texts))
	for i, text := range texts {
		args[i] = template.HTMLEscapeString(text)
	}
	return template.HTML(fmt.Sprintf(format, args...)) // escaped above
}

// Sent reports whether this page responds to a submission of the form for action, and so shows the submitted input again.
func (p *Page) Sent(action string) bool { return p.Posted.Path == action }

// Input returns what the user entered in a field of an action. If the form was not sent, it returns the initial value.
func (p *Page) Input(action, field string, initial ...any) string {
	if p.Sent(action) {
		return p.Posted.Values.Get(field)
	}
	return fmt.Sprint(initial...)
}

// Button is the argument of the template "button": a form without visible fields.
type Button struct {
	Form
	Label  string
	Hidden template.HTML
}

// Button returns a button that sends pairs of names and values to an action.
func (p *Page) Button(label, action string, pairs ...any) Button {
	return Button{Form{action, setPairs(url.Values{}, pairs)}, label, p.Form()}
}

// Pager is the argument of the template "pager". First is empty on the first page, and Next on the last.
type Pager struct{ First, Next string }

// Pager returns the pagination links of a list. next is the "cursor" parameter of the next page, or empty if there is none.
func (p *Page) Pager(next string) (links Pager) {
	if p.Get(cursorParam) != "" {
		links.First = p.With()
	}
	if next != "" {
		links.Next = p.With(cursorParam, next)
	}
	return links
}

// Time renders a time.Time, a Timestamp or Unix milliseconds as a relative time, with the exact time as a tooltip. The zero time
// is rendered as a dash.
func (p *Page) Time(value any) (template.HTML, error) {
	var t time.Time
	switch v := value.(type) {
	case time.Time:
		t = v
	case *timestamppb.Timestamp:
		t = v.AsTime()
	case int64:
		t = time.UnixMilli(v)
	case uint64:
		t = time.UnixMilli(int64(v))
	default:
		return "", fmt.Errorf("%T is not a time", value)
	}

	if t = t.UTC(); t.UnixMilli() <= 0 {
		return none, nil
	}

	text := "now"
	if d := p.Now.Sub(t); d >= time.Second {
		text = roughly(d) + " ago"
	} else if d <= -time.Second {
		text = "in " + roughly(d.Abs())
	}
	return markup(`<time datetime="%s" title="%s UTC">%s</time>`, t.Format("2006-01-02T15:04:05.000Z"), t.Format(time.DateTime), text), nil
}
