package console

import (
	"cmp"
	"crypto/rand"
	"embed"
	"fmt"
	"html/template"
	"io"
	"net/http"
	"path"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/console/security/login"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

//go:embed *.html assets
var embedded embed.FS

// DefaultPath is the usual value of Options.Path.
const DefaultPath = "/console/"

const contentPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; " +
	"form-action 'self'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types page worker"

// Options configures the console.
type Options struct {
	// Path is where the console is served; see ValidPath. If it is empty, there is no console.
	Path string
	// Extra lists sections to serve in addition to Sections. It is for tests.
	Extra []page.Section
}

var validPath = regexp.MustCompile(`^(/[\w-][\w.-]*)+/$`)

// ValidPath reports whether a path has the form /a/ or /a/b/, without characters that need escaping.
func ValidPath(path string) bool { return validPath.MatchString(path) }

// section is a page.Section with its parsed templates.
type section struct {
	page.Section
	// templates parses the section's templates on first use. Parsing all sections at startup would waste megabytes of memory on nodes
	// whose console is never opened.
	templates func() (*template.Template, error)
}

func parseLayout() (*template.Template, error) {
	return template.New("").Funcs(page.Funcs()).ParseFS(embedded, "*.html")
}

// parse parses the section's templates together with the shared layout templates.
func (s *section) parse() (*template.Template, error) {
	layout, err := parseLayout() // parse again, because handler.layout cannot be cloned once it has been executed
	if err != nil || s.Templates == nil {
		return layout, err
	}
	return layout.Funcs(s.Funcs).ParseFS(s.Templates, "*.html")
}

// render writes the body of one of the section's views.
func (s *section) render(w io.Writer, name string, data any) error {
	templates, err := s.templates()
	if err != nil {
		return err
	}
	return templates.ExecuteTemplate(w, name, data)
}

// view is a page.View and the section that it belongs to.
type view struct {
	page.View
	section *section
}

// action is a page.Action and the section that it belongs to.
type action struct {
	page.Action
	section *section
}

// handler implements serve.Console. Its maps are keyed by path relative to the console, and are read-only after New.
type handler struct {
	env      serve.ConsoleEnv
	path     string
	login    *login.Login
	messages flashMessages
	layout   *template.Template
	sections []*section
	views    map[string]*view
	actions  map[string]*action
	assets   map[string]asset
	audited  map[string]bool // see auditedMethods

	cache          refreshCache
	streams        streamCounts
	catalogVersion atomic.Uint64 // counts the catalog changes that this node has seen
	stopWatch      func()
}

// New returns the console of a node.
func New(env serve.ConsoleEnv, o Options) (_ serve.Console, err error) {
	h := &handler{env: env, path: o.Path, views: map[string]*view{}, actions: map[string]*action{}, audited: auditedMethods(env.Table)}
	if h.login, err = login.New(env); err != nil {
		return nil, err
	}

	h.messages = flashMessages{env.Node, rand.Text()}
	if h.assets, err = loadAssets(); err != nil {
		return nil, err
	}

	if h.layout, err = parseLayout(); err != nil {
		return nil, err
	}

	sections := append(Sections(), h.searchSection(), h.login.Section())
	for _, s := range append(sections, o.Extra...) {
		if err := h.add(&section{Section: s}); err != nil {
			return nil, fmt.Errorf("console section %q: %w", s.Title, err)
		}
	}

	h.stopWatch = env.Node.WatchCatalog(func() { h.catalogVersion.Add(1) })
	return h, nil
}

// add registers a section and the routes of its views and actions.
func (h *handler) add(s *section) error {
	s.templates = sync.OnceValues(s.parse)
	for _, v := range s.Views {
		if h.views[v.Path] != nil || v.Path == streamPath || page.LocalURL(v.Path) != page.URL(v.Path) {
			return fmt.Errorf("the path of the view %q is taken or invalid", v.Path)
		}
		h.views[v.Path] = &view{v, s}
	}

	for _, a := range s.Actions {
		if h.actions[a.Path] != nil || page.LocalURL(a.Path) != a.Path {
			return fmt.Errorf("the path of the action %q is taken or invalid", a.Path)
		}
		h.actions[a.Path] = &action{a, s}
	}

	h.sections = append(h.sections, s)
	return nil
}

// Close implements serve.Console.
func (h *handler) Close() {
	h.stopWatch()
}

func (h *handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Security-Policy", contentPolicy)
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Referrer-Policy", "same-origin")
	w.Header().Set("Cross-Origin-Resource-Policy", "same-origin")

	name, hasPrefix := strings.CutPrefix(r.URL.Path, h.path)
	switch a := h.actions[name]; {
	case !hasPrefix: // the console's path without its trailing slash
		redirect(w, path.Base(h.path)+"/")
	case strings.Contains(name, "/"): // relative links would break in a subdirectory
		http.NotFound(w, r)
	case r.Method == http.MethodPost && a != nil:
		if r, ok := h.identify(w, r, a.Public); ok {
			h.handleAction(w, r, a)
		}
	case r.Method == http.MethodGet || r.Method == http.MethodHead:
		h.get(w, r, name)
	default:
		w.Header().Set("Allow", "GET, HEAD")
		http.Error(w, "This URL does not support the request method.", http.StatusMethodNotAllowed)
	}
}

// get serves a GET or HEAD request for an asset, the event stream or a view. name is the path relative to the console.
func (h *handler) get(w http.ResponseWriter, r *http.Request, name string) {
	if a, ok := h.assets[name]; ok {
		a.serve(w, r)
		return
	}

	v := h.views[name]
	r, ok := h.identify(w, r, v != nil && v.Public)
	if !ok {
		return
	}

	switch first := h.firstSection(r); {
	case h.IsStream(r):
		h.stream(w, r)
	case name == "" && first != nil && (v == nil || v.section != first):
		redirect(w, first.url())
	case v != nil && page.IsBackground(r):
		h.refresh(w, r, v).send(w, r)
	case v != nil:
		h.show(w, r, v, r.URL.Query(), outcome{}).send(w, r)
	case h.actions[name] != nil: // the user opened an action's URL, for example from the browser history
		redirect(w, h.actions[name].section.url())
	default:
		h.showError(w, r, serve.Errorf(serve.NotFound, "the console has no such page"))
	}
}

// identify authenticates the viewer and returns a request that carries the principal. On failure it writes the response and
// returns false.
func (h *handler) identify(w http.ResponseWriter, r *http.Request, public bool) (*http.Request, bool) {
	if public {
		return r, true
	}

	authenticated, err := h.login.Identify(w, r)
	switch {
	case err == nil:
		return authenticated, true
	case statusOf(err) != http.StatusUnauthorized || page.IsBackground(r):
		h.showError(w, r, err)
	case r.Method == http.MethodPost:
		_ = readForm(w, r, maxPublicFormBytes) // if the form is unreadable, the user lands on the home page after logging in
		redirect(w, page.URL("login", "next", page.LocalURL(r.PostForm.Get(page.FieldBack))))
	default:
		next := cmp.Or(strings.TrimPrefix(r.URL.Path, h.path), "./") + "?" + r.URL.RawQuery
		redirect(w, page.URL("login", "next", page.LocalURL(strings.TrimSuffix(next, "?"))))
	}

	return nil, false
}

// redirect responds with 303 See Other. Unlike http.Redirect, it keeps the URL relative, because a proxy may have rewritten the
// path.
func redirect(w http.ResponseWriter, to string) {
	w.Header().Set("Location", to)
	w.WriteHeader(http.StatusSeeOther)
}
