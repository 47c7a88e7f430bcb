// Package page provides the building blocks of a console section: views, actions, and the functions of their templates.
//
// Every URL path is a single segment, and the names of resources go into the query string, as in "link?code=docs". All links are
// therefore relative, work under any proxy path prefix, and can carry names such as "..".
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
	// Title is the label of the navigation entry. If it is empty, the section is not listed.
	Title string
	// Area, if set, hides the navigation entry from viewers who have no read access in that area. This is not access control: the
	// services enforce permissions.
	Area access.Area
	// Role, if set, also hides the entry from viewers who lack that role in Area.
	Role access.Role
	// Templates contains the *.html files that define the templates of the views.
	Templates fs.FS
	// Funcs adds to the functions that all templates have.
	Funcs template.FuncMap
	// Views lists the section's pages. The navigation entry links to the first one.
	Views   []View
	Actions []Action
	// Search, if set, returns the section's hits for the global search. The context of r times out after page.LoadTimeout.
	Search func(r *Request, text string) ([]Hit, error)
}

// Hit is a result of a search.
type Hit struct {
	Kind, Title, URL string
	// Guess marks a hit whose target may not exist. Guesses are listed after other hits.
	Guess bool
}

// Topic is a kind of change that triggers a page refresh.
type Topic string

// Values of View.Live.
const (
	Catalog     Topic = "catalog" // members, policies, flags, keys and other configuration
	EverySecond Topic = "numbers" // data that changes constantly; triggers a refresh every second
)

// View handles GET requests. It must not change anything.
type View struct {
	Path, Title string
	// Template is executed with a *Page, below the title and the messages.
	Template string
	// Tab lists the view in the tabs of its section.
	Tab bool
	// Live, if set, makes the page refresh when the topic changes. The service calls of repeated refreshes share an audit record only
	// if they are identical, so their requests must not contain the current time.
	Live Topic
	// Shared lets viewers with the same grants share the cached result of a refresh. The page must not depend on the viewer's name.
	Shared bool
	// Public views need no login, and have neither a principal nor a navigation.
	Public bool
	// Load, if set, fetches the view's data. It returns the value for Page.Data, or a File or Redirect that replaces the page.
	Load func(*Request) (any, error)
}

// File is a download or an image.
type File struct {
	Name string // empty for a file that is shown in a page
	Type string
	Data []byte
}

// Redirect is a URL to which the browser is sent. It is not validated, so pass untrusted URLs through page.LocalURL first.
type Redirect string

// Action handles a form submission. After an error, the form's page is shown again with the message and the user's input.
type Action struct {
	Path string
	// Public actions need no login.
	Public bool
	// Plan, if set, describes the change on a confirmation page. It is called again when the user confirms, before Do.
	Plan func(*Request) (Plan, error)
	// Do makes the change. Its calls have idempotency keys, which are the same if the form is sent twice.
	Do func(*Request) (Done, error)
}

// Plan describes what an action would do. It is shown on the confirmation page.
type Plan struct {
	Title string
	Steps []string
	// Before and After are shown as a diff.
	Before, After string
	// Command is the equivalent CLI command.
	Command string
	Button  string // the label of the confirm button
	// Name, if set, marks the action as dangerous: the user must type this name to confirm, and must have logged in recently.
	Name string
	// Values are added to the form, for example the version on which the plan is based.
	Values url.Values
}

// Done is the outcome of an action.
type Done struct {
	Message string
	// Warnings say why the change may not do what the user expects. The console adds the warnings from the action's service calls.
	Warnings []string `json:",omitempty"`
	// Command is the equivalent CLI command.
	Command string
	// Undo, if set, is the form that the Undo button submits.
	Undo *Form
	// Held is true if the change is pending approval.
	Held bool `json:",omitempty"`
	// To is the URL to redirect to. It defaults to the page that contains the form.
	To string `json:"-"`
	// Secret is shown once, in the response to the form, and is not stored in the browser.
	Secret string `json:"-"`
	// Show, if set, is passed as Page.Result to the form's page, which is rendered again with the user's input. If Show is a File or
	// a Redirect, it is sent instead of the page.
	Show any `json:"-"`
}

// Form is a form submission: the path of an action and its field values.
type Form struct {
	Path   string
	Values url.Values
}

// IsBackground reports whether a request was made by the console's script rather than by a user action.
func IsBackground(r *http.Request) bool { return r.Header.Get("Holdfast-Live") != "" }
