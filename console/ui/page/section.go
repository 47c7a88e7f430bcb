// Package page has what a section of the console is made of: views, actions, and the functions of their templates.
//
// Every path is a single segment, and names go into the query, as in "link?code=docs". So all links are relative, work
// below any path of a proxy, and can carry names such as "..".
package page

import (
	"html/template"
	"io/fs"
	"net/http"
	"net/url"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Section is an entry of the navigation, with its pages.
type Section struct {
	// Title is empty for a section without an entry.
	Title string
	// Area hides the entry from viewers who may read nothing there. It is optional, and protects nothing: services do.
	Area access.Area
	// Role is optional. It hides the entry from viewers with a lower role in the area.
	Role access.Role
	// Templates has files *.html that define the templates of the views.
	Templates fs.FS
	// Funcs adds to the functions that all templates have.
	Funcs template.FuncMap
	// Views begins with the page to which the entry leads.
	Views   []View
	Actions []Action
	// Search finds things by id, name or user. It is optional. Its context ends after Patience.
	Search func(r *Request, text string) ([]Hit, error)
}

// Hit is a result of a search.
type Hit struct {
	Kind, Title, URL string
	// Guess means that the thing may not exist. Guesses come after other hits.
	Guess bool
}

// Topic is a kind of change after which a page reads itself again.
type Topic string

// The topics.
const (
	Catalog Topic = "catalog" // members, policies, flags, keys and other configuration
	Numbers Topic = "numbers" // everything that changes all the time: once a second
)

// View answers GET requests. It must not change anything.
type View struct {
	Path, Title string
	// Template is executed with a *Page, below the title and the messages.
	Template string
	// Tab lists the view in the tabs of its section.
	Tab bool
	// Live is optional. Refreshes share audit records only if their requests are identical, so these must not contain the time.
	Live Topic
	// Shared lets viewers with the same grants share refreshes. The page must not depend on the viewer's name.
	Shared bool
	// Public views need no login, and have neither a principal nor a navigation.
	Public bool
	// Load returns Page.Data, a File or a Redirect. It is optional.
	Load func(*Request) (any, error)
}

// File is a download or an image.
type File struct {
	Name string // empty for a file that is shown in a page
	Type string
	Data []byte
}

// Redirect is a URL to which the browser is sent. It is not checked: see Local.
type Redirect string

// Action answers a form. After an error, the form's page is shown again with the message and the user's input.
type Action struct {
	Path string
	// Public actions need no login.
	Public bool
	// Plan describes the change, which the user must then confirm. It is optional, and is called again before Do.
	Plan func(*Request) (Plan, error)
	// Do makes the change. Its calls have idempotency keys, which are the same if the form is sent twice.
	Do func(*Request) (Done, error)
}

// Plan is what an action would do.
type Plan struct {
	Title string
	Steps []string
	// Before and After are shown as a difference.
	Before, After string
	// Command does the same on the command line.
	Command string
	Button  string
	// Name marks the action as dangerous: the user must type it, and needs a recent login.
	Name string
	// Values are added to the form, for example the version on which the plan is based.
	Values url.Values
}

// Done is the outcome of an action.
type Done struct {
	Message string
	// Warnings say why the change may not do what the user expects. The console adds those of the action's calls.
	Warnings []string `json:",omitempty"`
	// Command does the same on the command line.
	Command string
	// Undo is optional.
	Undo *Form
	// Held means that the change waits for approval.
	Held bool `json:",omitempty"`
	// To is the next page. The default is the form's page.
	To string `json:"-"`
	// Secret is shown once, in the answer to the form, and is not stored in the browser.
	Secret string `json:"-"`
	// Show becomes Page.Result of the form's page, which keeps the user's input. A File or a Redirect replaces the page.
	Show any `json:"-"`
}

// Form is an action with its input.
type Form struct {
	Path   string
	Values url.Values
}

// Background reports whether a script made a request without the user doing anything.
func Background(r *http.Request) bool { return r.Header.Get("Holdfast-Live") != "" }
