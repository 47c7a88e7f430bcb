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

// Names of the form fields on the confirmation page of an action.
const (
	fieldConfirmed = "_confirmed" // set by the confirmation page, so the user has seen it
	fieldName      = "_name"      // the name that the user typed to confirm a dangerous action
)

// Size limits for form submissions. The lower limit applies to unauthenticated clients.
const (
	maxFormBytes       = 4 << 20
	maxPublicFormBytes = 32 << 10
)

// readForm parses a URL-encoded or multipart form of at most limit bytes into r.Form.
func readForm(w http.ResponseWriter, r *http.Request, limit int64) error {
	r.Body = http.MaxBytesReader(w, r.Body, limit)
	err := r.ParseForm()
	if err == nil {
		err = r.ParseMultipartForm(limit) // files stay in memory
	}
	if err != nil && !errors.Is(err, http.ErrNotMultipart) {
		return page.Invalidf("cannot read the form: %v", err)
	}
	return checkUTF8(r.Form)
}

// handleAction handles a form submission: it asks the user for confirmation if the action has a Plan, runs the action, and
// responds with the outcome.
func (h *handler) handleAction(w http.ResponseWriter, r *http.Request, a *action) {
	limit := int64(maxFormBytes)
	if a.Public {
		limit = maxPublicFormBytes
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

	req, calls := h.newRequest(w, r, r.Form)
	// Derive the idempotency keys from the whole form, so that a resubmission is deduplicated but a corrected form is not.
	if req.Get(page.FieldNonce) != "" && !a.Public {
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
	// A secret must not be stored in the flash cookie, so render it directly instead of redirecting.
	case done.Secret != "":
		h.showOutcome(w, r, a, next, outcome{done: done})
	default:
		h.messages.store(w, r, done)
		redirect(w, page.LocalURL(next))
	}
}

// showOutcome responds with the page at the given URL, including the outcome of an action.
func (h *handler) showOutcome(w http.ResponseWriter, r *http.Request, a *action, pageURL string, o outcome) {
	pageURL, _, _ = strings.Cut(pageURL, "#")
	path, query, _ := strings.Cut(strings.TrimPrefix(pageURL, "./"), "?")
	values, _ := url.ParseQuery(query) // on an error, values still has the valid parameters

	v := h.views[path]
	// Fall back to an empty page. A public action must not render a view that requires a login.
	if v == nil || (a.Public && !v.Public) {
		v = &view{page.View{Title: cmp.Or(a.section.Title, "Holdfast")}, a.section}
	}

	h.show(w, r, v, values, o).send(w, r)
}

// confirmed reports whether the user has confirmed the plan of an action. If it returns false, it has already written the response: the
// confirmation page, a redirect to the login, or an error.
func (h *handler) confirmed(w http.ResponseWriter, r *http.Request, a *action) bool {
	req, _ := h.newRequest(w, r, r.Form)
	plan, err := a.Plan(req)
	if err != nil {
		h.showOutcome(w, r, a, req.Back(), outcome{err: err, posted: page.Form{Path: a.Path, Values: r.Form}})
		return false
	}

	// A dangerous action requires a recent login (step-up authentication).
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
	if err == nil { // skipped after a mistyped name, so that values such as a revision remain those that the user first saw
		maps.Copy(values, plan.Values)
	}

	values.Set(fieldConfirmed, "1")
	values.Del(fieldName)
	values.Del(page.FieldNonce)
	plan.Values = values
	v := page.View{Path: a.Path, Title: plan.Title, Template: "layout-plan", Load: func(*page.Request) (any, error) { return plan, nil }}
	h.show(w, r, &view{v, a.section}, url.Values{page.FieldBack: {req.Back()}}, outcome{err: err}).send(w, r)
	return false
}
