package console

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"html/template"
	"mime"
	"net/http"
	"net/url"
	"time"
	"unicode/utf8"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// expensiveRefreshInterval is the minimum interval between refreshes of an expensive page.
const expensiveRefreshInterval = 30 * time.Second

// outcome is the result of an action, as shown on a page. posted holds the submitted values if the form should be refilled with
// them, and is empty otherwise.
type outcome struct {
	done   page.Done
	err    error
	posted page.Form
}

// layoutData is the data that is passed to the layout template.
type layoutData struct {
	*page.Page
	Body        template.HTML
	Nav, Tabs   []link
	Parent      *link
	Done        page.Done
	ActionError string        // the error of an action
	Failure     string        // the error of the view
	Pause       time.Duration // the minimum interval between refreshes
	Changes     uint64        // the catalog version before the page was loaded
	CSS, JS     string        // the versions of the assets
	OffersLogin bool          // the viewer is anonymous
}

type link struct {
	Title, URL string
	Current    bool
}

// statusOf returns the HTTP status for an error, or 200 for nil.
func statusOf(err error) int { return runtime.HTTPStatusFromCode(status.Code(serve.StatusOf(err))) }

// checkUTF8 returns an error if any value is not valid UTF-8.
func checkUTF8(values url.Values) error {
	for _, list := range values {
		for _, text := range list {
			if !utf8.ValidString(text) {
				return page.Invalidf("the request has text that is not UTF-8")
			}
		}
	}
	return nil
}

// show loads a view and renders it.
func (h *handler) show(w http.ResponseWriter, r *http.Request, v *view, query url.Values, o outcome) *response {
	req, calls := h.newRequest(w, r, query)
	req.Title = v.Title
	req.Live = v.Live
	f := &layoutData{Done: o.done, Changes: h.catalogVersion.Load(), ActionError: page.Message(o.err)}
	f.Page = &page.Page{Request: req, Path: v.Path, Result: o.done.Show, Posted: o.posted, Once: rand.Text()}

	if serve.KindOf(o.err) == serve.OutcomeUnknown { // keep the idempotency keys, so that a retry cannot apply the action twice
		f.Once = o.posted.Values.Get(page.FieldNonce)
	}

	err := checkUTF8(query)
	if err == nil && v.Load != nil {
		stop := h.watchUnresponsive(req)
		f.Data, err = v.Load(req)
		_ = req.Wait() // Load may have returned without waiting for its calls
		stop()
	}

	raw := rawResponse(f.Data)
	switch {
	case r.Method == http.MethodPost:
		req.Live = "" // a refresh would lose the outcome
	case raw != nil && err == nil:
		return raw
	case !page.IsBackground(r):
		f.Done = h.messages.take(w, r)
	}

	if err == nil && raw == nil && v.Template != "" {
		var body bytes.Buffer
		if err = v.section.render(&body, v.Template, f.Page); err == nil {
			f.Body = template.HTML(body.String()) // the output of html/template
		}
	}

	if statusOf(err) == http.StatusInternalServerError {
		h.env.Log.Error("a page of the console failed", "page", v.Path) // omit err, which may contain user data
	}
	if text := page.Message(err); text != f.ActionError {
		f.Failure = text
	}
	if req.Live != "" && (len(req.Missing()) > 0 || statusOf(err) >= http.StatusTooManyRequests) {
		req.Live = page.EverySecond // retry every second, even if the catalog does not change
	}
	if req.Expensive || calls.denied.Load() { // each denied call writes an audit record, so refresh less often
		f.Pause = expensiveRefreshInterval
	}

	resp := h.renderLayout(f, v, statusOf(cmp.Or(o.err, err)))
	resp.reusable = resp.status == http.StatusOK && req.Live != "" && !calls.wroteAuditRecord.Load()
	return resp
}

// rawResponse returns the response for a file or a redirect, and nil for other data.
func rawResponse(data any) *response {
	switch d := data.(type) {
	case page.Redirect:
		return &response{status: http.StatusSeeOther, header: map[string]string{"Location": string(d)}}
	case page.File:
		header := map[string]string{"Content-Type": cmp.Or(d.Type, "application/octet-stream")}
		if d.Name != "" {
			header["Content-Disposition"] = mime.FormatMediaType("attachment", map[string]string{"filename": d.Name})
		}
		return &response{status: http.StatusOK, header: header, body: d.Data}
	}
	return nil
}

// renderLayout renders the layout around a page. A background refresh gets only the <main> element, which does not contain the
// viewer's name and so can be shared among viewers.
func (h *handler) renderLayout(f *layoutData, v *view, code int) *response {
	h.addNavigation(f, v)
	f.CSS = h.assets["console.css"].version
	f.JS = h.assets["console.js"].version
	f.OffersLogin = f.Principal != nil && f.Principal.Name == access.AnonymousName
	name := "layout"

	if page.IsBackground(f.HTTP) {
		name = "layout-main"
	}

	var b bytes.Buffer
	if err := h.layout.ExecuteTemplate(&b, name, f); err != nil {
		return textResponse(http.StatusInternalServerError, "text/plain", []byte(err.Error()))
	}
	return textResponse(code, "text/html", b.Bytes())
}

// showError responds with an error page.
func (h *handler) showError(w http.ResponseWriter, r *http.Request, err error) {
	v := &view{page.View{Title: http.StatusText(statusOf(err))}, &section{}}
	h.show(w, r, v, nil, outcome{err: err}).send(w, r)
}

// url returns the URL of the section's first view.
func (s *section) url() string {
	if len(s.Views) == 0 {
		return page.URL("")
	}
	return page.URL(s.Views[0].Path)
}

// listedFor reports whether the section appears in the navigation of p.
func (s *section) listedFor(p *access.Principal) bool {
	return p != nil && s.Title != "" && (s.Area == "" || p.MaySome(cmp.Or(s.Role, access.Read), s.Area))
}

// firstSection returns the first entry of the viewer's navigation, or nil.
func (h *handler) firstSection(r *http.Request) *section {
	for _, s := range h.sections {
		if s.listedFor(access.From(r.Context())) {
			return s
		}
	}
	return nil
}

// addNavigation adds the navigation, tab and parent links to f.
func (h *handler) addNavigation(f *layoutData, v *view) {
	for _, s := range h.sections {
		if s.listedFor(f.Principal) {
			f.Nav = append(f.Nav, link{s.Title, s.url(), s == v.section})
		}
	}

	for _, other := range v.section.Views {
		if v.Tab && other.Tab {
			f.Tabs = append(f.Tabs, link{other.Title, page.URL(other.Path), other.Path == v.Path})
		}
	}

	if s := v.section; !v.Tab && s.listedFor(f.Principal) && s.url() != page.URL(v.Path) {
		f.Parent = &link{Title: s.Title, URL: s.url()}
	}
}
