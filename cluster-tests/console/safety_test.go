package console

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/console"
)

// markupStaysText shows the XSS payload to a real browser, including in live updates. The crawler has already checked the markup
// of all pages.
func (s *site) markupStaysText(t *testing.T) {
	b := s.admin(t, "search")
	// First check that the tab detects a violation of the Content Security Policy.
	b.run(`$('h1').setAttribute('style', 'color: red')`)
	eventually(t, "break the policy", func() error { return expect(len(b.takeReports()) > 0, "no report") })

	shows := func() {
		t.Helper()
		b.awaitText(xssPayload)
		if eval[bool](b, `!!$('[onerror], img[src=x]')`) {
			t.Errorf("the text has become markup at %s", b)
		}
	}
	pages := examples(slices.DeleteFunc(slices.Clone(s.pages), func(d *document) bool { return !strings.Contains(d.text, xssPayload) }), 1)
	for _, path := range []string{"session-user", "session", "flag", "task", "link"} {
		i := slices.IndexFunc(pages, func(d *document) bool { return d.path() == path })
		if i < 0 {
			t.Errorf("no page %q shows the text", path)
			continue
		}
		b.open(pages[i].url)
		shows()
	}
	b.open("limit?policy=" + longName) // other policies show the text only for minutes after a denial
	shows()
	b.open("flag?project=shop&key=dark-mode")
	s.call(t, "PUT flags/shop/dark-mode", plainFlag, "on", xssPayload)
	shows()
}

func (s *site) otherSites(t *testing.T) {
	b := s.admin(t, "search")
	targets := []string{s.console() + "queue-pause?queue=mail", "http://" + s.n1.HTTP + "/api/v1/queues/mail/pause"}
	attacker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		for _, target := range targets {
			fmt.Fprintf(w, `<!doctype html><form method="post" action="%s"><button>Win a prize</button></form>`, target)
		}
	}))
	defer attacker.Close()

	evil := strings.NewReplacer("127.0.0.1", "evil.example")

	// The second origin is another port of the console's host, so the browser does send the login cookie with its forms.
	for _, origin := range []string{evil.Replace(attacker.URL), attacker.URL} {
		for _, target := range targets {
			b.goTo(origin)
			if b.submit(target); b.status() != http.StatusForbidden {
				t.Errorf("a form of %s gets status %d, want 403; at %s", origin, b.status(), b)
			}
		}
	}

	if s.queue(t, "mail").Paused {
		t.Error("another site has paused a queue")
	}
	if b.goTo(evil.Replace(s.console())); b.status() != http.StatusMisdirectedRequest {
		t.Errorf("a foreign host gets status %d, want 421; at %s", b.status(), b)
	}
}

// readOnlyActions are the actions that change nothing, and that readers may use.
var readOnlyActions = []string{"limit-try", "limit-replay", "kv-show"}

// formInput holds what a user would type into each action's form.
var formInput = map[string]string{
	"key-create":            "name=mine&grants=read",
	"limit-create":          "name=mine&rate_limit=1&time_window=1",
	"limit-save":            "rate_limit=77",
	"limit-assign":          "clients=me",
	"session-end-matching":  "type=web",
	"session-policy-save":   "max_sessions=77",
	"flag-create":           "project=shop&key=mine",
	"flag-save":             "project=shop&key=mine&kind=&revision=0&definition=" + url.QueryEscape(withJSON(plainFlag, []any{"on", ""})),
	"flag-rule-add":         "attribute=plan&value=pro",
	"job-stop":              "queue=mail&id=1",
	"link-create":           "url=https://example.com/",
	"link-update":           "title=mine",
	"link-takedown":         "reason=spam",
	"domain-add":            "name=mine.example.com",
	"counter-change":        "key=mine",
	"counter-expire":        "key=stock/lamp",
	"counter-delete-prefix": "prefix=stock/",
	"kv-set":                "key=mine",
	"kv-quota":              "quota=1GiB",
	"domain-update":         "code_length=9",
}

// sameFormAs maps an action whose form no seeded page shows to an action whose form has the same fields.
var sameFormAs = map[string]string{"notification-resend": "notification-cancel"} // no seeded delivery fails

// filledForm returns the values to submit for an action: the defaults of the form that the admin sees, overridden by formInput.
func (s *site) filledForm(t *testing.T, action string) url.Values {
	values, err := url.ParseQuery(formInput[action])
	check(t, err)

	action = cmp.Or(sameFormAs[action], action)
	for _, d := range s.pages {
		if i := slices.IndexFunc(d.forms, func(f form) bool { return f.action == action }); i >= 0 {
			shown := maps.Clone(d.forms[i].values)
			maps.Copy(shown, values)
			return shown
		}
	}
	return values
}

// post submits form values with fetch instead of through the page, using the tab's cookies.
func (b *tab) post(action string, values url.Values) (status int, d *document) {
	type response struct {
		Status int
		Text   string
	}

	var resp response
	eventually(b.t, "send "+action, func() error {
		resp = eval[response](b, `fetch(%s, {method: 'POST', body: new URLSearchParams(%s)}).then(async (r) => ({Status: r.status, Text: await r.text()}))`,
			action, values.Encode())
		return expect(!isTransient(resp.Status), "status %d", resp.Status)
	})
	return resp.Status, parse(b.t, action, []byte(resp.Text))
}

// readerSendsForms checks that every action is denied to a reader. Each form is sent by a different user, so that the audit log
// shows which form was denied.
func (s *site) readerSendsForms(t *testing.T) {
	b := s.incognitoTab(t)
	b.open("login")

	var denied []string
	for _, section := range console.Sections() {
		for _, a := range section.Actions {
			if slices.Contains(readOnlyActions, a.Path) {
				continue
			}

			b.post("login", url.Values{"key": {s.newKey(t, "reader-"+a.Path, a.Path, "read")}, "next": {"search"}})
			values := s.filledForm(t, a.Path)
			values.Del("_once")
			values.Set("_back", "search") // return to a page that readers may see, so that only the action is denied

			status, d := b.post(a.Path, values)
			if i := slices.IndexFunc(d.forms, func(f form) bool { return f.values.Has("_confirmed") }); i >= 0 {
				if name := nameToConfirm.FindStringSubmatch(d.text); name != nil {
					d.forms[i].values.Set("_name", name[1])
				}
				status, d = b.post(a.Path, d.forms[i].values)
			}

			if status != http.StatusForbidden {
				t.Errorf("%s with %v: status %d, want 403 (see formInput and readOnlyActions): %.130s", a.Path, values.Encode(), status, strings.Join(strings.Fields(d.text), " "))
				continue
			}
			denied = append(denied, a.Path)
		}
	}

	eventually(t, "read the audit log", func() error {
		for _, r := range decode[struct{ Records []struct{ Person string } }](t, s.call(t, "GET audit?kind=denial&page_size=1000", "")).Records {
			denied = slices.DeleteFunc(denied, func(action string) bool { return action == r.Person })
		}
		return expect(len(denied) == 0, "it has no denial for %v", denied)
	})
}

var nameToConfirm = regexp.MustCompile(`Type (.+) to confirm`)
