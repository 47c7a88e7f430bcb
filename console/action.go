package console

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"strings"

	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The fields of the form that confirms a plan.
const (
	fieldConfirmed = "_confirmed"
	fieldName      = "_name"
)

// Sizes in bytes.
const (
	maxForm       = 4 << 20
	maxPublicForm = 32 << 10
)

func readForm(w http.ResponseWriter, r *http.Request, limit int64) error {
	r.Body = http.MaxBytesReader(w, r.Body, limit)
	err := r.ParseForm()
	if err == nil {
		err = r.ParseMultipartForm(limit) // files stay in memory
	}
	if err != nil && !errors.Is(err, http.ErrNotMultipart) {
		return page.Invalidf("cannot read the form: %v", err)
	}
	return checkText(r.Form)
}

// handleAction handles a form submission: it confirms the action's plan if there is one, runs the action and responds with the outcome.
func (h *handler) handleAction(w http.ResponseWriter, r *http.Request, a *action) {
	limit := int64(maxForm)
	if a.Public {
		limit = maxPublicForm
	}

	if err := readForm(w, r, limit); err != nil {
		h.showError(w, r, err)
		return
	}

	if !r.Form.Has(page.FieldBack) {
		r.Form.Set(page.FieldBack, a.section.url())
	}
	if a.Plan != nil && !h.confirmed(w, r, a) {
		return
	}

	req, calls := h.request(w, r, r.Form)
	if req.Get(page.FieldOnce) != "" && !a.Public {
		calls.idempotencyPrefix = fmt.Sprintf("%x", sha256.Sum256([]byte(a.Path+"?"+r.Form.Encode())))
	}

	done, err := a.Do(req)
	calls.mu.Lock()
	done.Warnings = append(done.Warnings, calls.warnings...)
	calls.mu.Unlock()

	if serve.KindOf(err) == serve.ApprovalRequired {
		done = page.Done{Message: "Nothing has changed yet: " + page.Message(err), Held: true}
		err = nil
	}

	posted, next := page.Form{Path: a.Path, Values: r.Form}, cmp.Or(done.To, req.Back())
	switch {
	case err != nil:
		h.showOutcome(w, r, a, req.Back(), outcome{err: err, posted: posted})
	case rawResponse(done.Show) != nil:
		rawResponse(done.Show).send(w, r)
	case done.Show != nil:
		h.showOutcome(w, r, a, next, outcome{done: done, posted: posted})
	case done.Secret != "":
		h.showOutcome(w, r, a, next, outcome{done: done})
	default:
		h.messages.store(w, r, done)
		redirect(w, page.Local(next))
	}
}

// showOutcome responds with the page at the given URL, including the outcome of an action.
func (h *handler) showOutcome(w http.ResponseWriter, r *http.Request, a *action, at string, o outcome) {
	at, _, _ = strings.Cut(at, "#")
	path, query, _ := strings.Cut(strings.TrimPrefix(at, "./"), "?")
	values, _ := url.ParseQuery(query) // it keeps the valid parameters

	v := h.views[path]
	if v == nil || (a.Public && !v.Public) {
		v = &view{page.View{Title: cmp.Or(a.section.Title, "Holdfast")}, a.section}
	}

	h.show(w, r, v, values, o).send(w, r)
}

// confirmed reports whether the user has confirmed the plan of an action. If not, it has already written the response: the
// confirmation page, a redirect to the login, or an error.
func (h *handler) confirmed(w http.ResponseWriter, r *http.Request, a *action) bool {
	req, _ := h.request(w, r, r.Form)
	plan, err := a.Plan(req)
	if err != nil {
		h.showOutcome(w, r, a, req.Back(), outcome{err: err, posted: page.Form{Path: a.Path, Values: r.Form}})
		return false
	}

	if plan.Name != "" {
		if to := h.login.StepUp(req); to != "" {
			redirect(w, to)
			return false
		}
	}

	if req.Get(fieldConfirmed) != "" {
		if plan.Name == "" || req.Get(fieldName) == strings.TrimSpace(plan.Name) {
			return true
		}
		err = page.Invalidf("the name does not match: type %s to confirm", plan.Name)
	}

	values := maps.Clone(r.Form)
	if err == nil { // after a wrong name, the form keeps the version of the first plan
		maps.Copy(values, plan.Values)
	}

	values.Set(fieldConfirmed, "1")
	values.Del(fieldName)
	values.Del(page.FieldOnce)
	plan.Values = values
	v := page.View{Path: a.Path, Title: plan.Title, Template: "layout-plan", Load: func(*page.Request) (any, error) { return plan, nil }}
	h.show(w, r, &view{v, a.section}, url.Values{page.FieldBack: {req.Back()}}, outcome{err: err}).send(w, r)
	return false
}
