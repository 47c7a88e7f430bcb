package redirect

import (
	"fmt"
	"html"
	"io"
	"net/http"
	"net/url"
	"path"
	"strconv"
	"strings"
	"time"
)

// Header values that all responses share, to avoid allocations.
var (
	noStore      = []string{"no-store"}
	cacheBriefly = []string{"private, max-age=30"}
	originOnly   = []string{"strict-origin-when-cross-origin"}
	noReferrer   = []string{"no-referrer"}
	noBody       = []string{"0"}
)

// Values of Content-Security-Policy. Scripts are forbidden because these pages can have the same origin as the API.
// form-action is omitted because browsers also apply it to the redirect that follows the form.
const (
	builtinPagePolicy = "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; frame-ancestors 'none'"
	customPagePolicy  = "sandbox allow-popups allow-popups-to-escape-sandbox; script-src 'none'"
)

const layout = `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>%[1]s</title>
<style>
body { font: 1rem/1.5 system-ui, sans-serif; max-width: 34rem; margin: 15vh auto; padding: 0 1rem; overflow-wrap: anywhere }
input, button { font: inherit; padding: .4rem .7rem }
</style>
<main>
<h1>%[1]s</h1>
<p>%[2]s
</main>
</html>
`

// form is the password form. It has no action attribute, so the browser posts it to the current path and query.
const form = `
<form method="post">
<label>Password <input type="password" name="password" required autofocus></label>
<button>Continue</button>
</form>`

// page is an HTML response for a visitor who is not redirected.
type page struct {
	status      int
	result      string // label of holdfast_link_visits_total
	title, body string // HTML
}

var (
	pageNotFound       = page{http.StatusNotFound, "not_found", "Link not found", "Check the address. Upper and lower case matter."}
	pageGone           = page{http.StatusGone, "gone", "Link no longer available", "This link has expired or was switched off."}
	pageBlocked        = page{http.StatusGone, "blocked", "Link blocked", "This link leads to an address that is not allowed."}
	pagePassword       = page{http.StatusOK, "password", "Password required", "Enter the password to open this link." + form}
	pageWrongPassword  = page{http.StatusForbidden, "wrong_password", "Wrong password", "Check the password and try again." + form}
	pageTooManyGuesses = page{http.StatusTooManyRequests, "too_many_guesses", "Too many wrong passwords", "Try again in a minute." + form}
	pageTooManyMisses  = page{http.StatusTooManyRequests, "too_many_misses", "Too many requests", "Your network has asked for too many unknown links. Try again later."}
	pageUnavailable    = page{http.StatusServiceUnavailable, "unavailable", "Temporarily unavailable", "Try again in a moment."}
	pageMethod         = page{http.StatusMethodNotAllowed, "invalid", "Method not allowed", "Use GET to open a link."}
	pagePrefetch       = page{http.StatusForbidden, "prefetch", "Not loaded in advance", "Open the link to follow it."}
	pageLongQuery      = page{http.StatusRequestURITooLong, "invalid", "Address too long", "Shorten the part after the question mark."}
)

// show responds with a built-in page.
func (v *visit) show(p page) { v.write(p, builtinPagePolicy, fmt.Sprintf(layout, p.title, p.body)) }

// write responds with an HTML document under the given Content-Security-Policy. p supplies the status and the metric label.
func (v *visit) write(p page, policy, document string) {
	v.visits.WithLabelValues(p.result).Inc()
	h := v.w.Header()
	h["Cache-Control"] = noStore
	h["Referrer-Policy"] = noReferrer
	h.Set("Content-Type", "text/html; charset=utf-8")
	h.Set("Content-Length", strconv.Itoa(len(document)))
	h.Set("Content-Security-Policy", policy)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("X-Robots-Tag", "noindex, nofollow")
	v.w.WriteHeader(p.status)

	if v.r.Method != http.MethodHead {
		_, _ = io.WriteString(v.w, document) // fails if the visitor has left
	}
}

// redirect writes a redirect. The slices are the values of Location, Cache-Control and Referrer-Policy.
func (v *visit) redirect(status int, to, caching, referrer []string) {
	h := v.w.Header()
	h["Location"] = to
	h["Cache-Control"] = caching
	h["Referrer-Policy"] = referrer
	if v.r.Method == http.MethodHead {
		h["Content-Length"] = noBody // net/http adds it for other methods
	}
	v.w.WriteHeader(status)
}

// retryAfter shows p with a Retry-After header, rounded up to whole seconds.
func (v *visit) retryAfter(wait time.Duration, p page) {
	v.w.Header().Set("Retry-After", strconv.Itoa(int((wait+time.Second-1)/time.Second)))
	v.show(p)
}

// redirectToFallback redirects to the URL in to, which is the domain's root_url or not_found_url. result is the metric label. If that
// URL is empty or not allowed, it writes nothing and returns false.
func (v *visit) redirectToFallback(to, result string) bool {
	if to == "" || v.checkTarget(to, v.host) != nil {
		return false
	}
	v.visits.WithLabelValues(result).Inc()
	v.redirect(http.StatusFound, []string{to}, noStore, originOnly)
	return true
}

// notFound responds to an unknown code with the domain's not_found_url, its not_found_page, or the built-in page.
func (v *visit) notFound() {
	switch {
	case v.redirectToFallback(v.domain.NotFoundUrl, pageNotFound.result):
	case v.domain.NotFoundPage != "":
		v.write(pageNotFound, customPagePolicy, v.domain.NotFoundPage)
	default:
		v.show(pageNotFound)
	}
}

// showPreview responds with a page that shows the link's target, passed in to. If to is empty, the page says that the target is hidden.
func (v *visit) showPreview(to string) {
	body := "This link has a password or a limited number of clicks, so its target is not shown."
	if to != "" {
		body = "This link leads to:\n<p><code>" + html.EscapeString(to) + "</code>"
	}

	// The address is relative, because a proxy may serve links below a path.
	next := url.URL{Path: "./" + path.Base(v.key.Code), RawQuery: v.r.URL.RawQuery}
	if strings.HasSuffix(v.r.URL.Path, "/") {
		next.Path = "." + next.Path
	}

	v.show(page{http.StatusOK, "preview", "Link preview", body + "\n<p><a href=\"" + html.EscapeString(next.String()) + `">Continue</a>`})
}
