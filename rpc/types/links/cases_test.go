package links_test

// The tests in this file are cases that other link shorteners got wrong. Those that need several nodes are in
// cluster-tests/sim.

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/links"
)

const (
	store   = "https://store.example/"
	iPhone  = "Mozilla/5.0 (iPhone; CPU iPhone OS 17_5 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/17.5 Mobile/15E148 Safari/604.1"
	desktop = "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"
)

// shortener is a service with the domains sho.example, which is the default, and to.example.
type shortener struct {
	*testing.T
	c *servetest.Cluster
}

func newShortener(t *testing.T, blocked ...string) shortener {
	list := filepath.Join(t.TempDir(), "blocked")
	if err := os.WriteFile(list, []byte(strings.Join(blocked, "\n")), 0o600); err != nil {
		t.Fatal(err)
	}

	typ := links.Type
	typ.Open = func(env serve.Env) (*serve.Service, error) {
		o := links.NewOptions()
		o.BlockList = list
		env.Options = []serve.Options{o}
		return links.Type.Open(env)
	}

	s := shortener{t, servetest.New(t, nil, typ)}
	t.Cleanup(s.c.Close)

	s.api(200, "POST", "link-domains", `{"name": "sho.example", "default": true}`)
	s.api(200, "POST", "link-domains", `{"name": "to.example"}`)
	return s
}

// api sends a REST request, checks that its status is want, and returns the response body.
func (s shortener) api(want int, method, path, body string) map[string]any {
	s.Helper()
	status, respBody := s.c.REST(method, "/api/v1/"+path, body)
	if status != want {
		s.Errorf("%s %s %s: got %d %v, want %d", method, path, body, status, respBody, want)
	}
	return respBody
}

// create creates a link, checks that the status is want, and returns the code. fields are additional "name": value pairs for the JSON
// request.
func (s shortener) create(want int, target string, fields ...string) string {
	s.Helper()
	body := "{" + strings.Join(append(fields, fmt.Sprintf(`"long_url": %q`, target)), ",") + "}"
	code, _ := s.api(want, "POST", "links", body)["short_code"].(string)
	return code
}

func visit(method, path, form string) *http.Request {
	r := httptest.NewRequest(method, "https://sho.example/"+path, strings.NewReader(form))
	r.Header.Set("User-Agent", desktop)
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	return r
}

func get(path string) *http.Request { return visit("GET", path, "") }

func withHeader(r *http.Request, header, value string) *http.Request {
	r.Header.Set(header, value)
	return r
}

func (s shortener) send(r *http.Request) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	s.c.Server.Public.ServeHTTP(w, r)
	return w
}

// expectRedirect checks that r is redirected to want.
func (s shortener) expectRedirect(r *http.Request, want string) {
	s.Helper()
	if w := s.send(r); w.Code/100 != 3 || w.Header().Get("Location") != want {
		s.Errorf("%s %s %v: got %d %q, want a redirect to %q", r.Method, r.URL, r.Header, w.Code, w.Header().Get("Location"), want)
	}
}

// expectClicks waits for pending clicks and checks the link's total. It must run in a synctest bubble.
func (s shortener) expectClicks(code string, want float64) {
	s.Helper()
	time.Sleep(2 * time.Second)
	if got, _ := s.api(200, "GET", "links/"+code+"/stats", "")["clicks"].(float64); got != want {
		s.Errorf("got %v clicks, want %v", got, want)
	}
}

func TestTargetQueryIsNotReencoded(t *testing.T) {
	s := newShortener(t)
	for _, rest := range []string{"?sale#7", "?k=&v&=w&v", "?sum=2+2&name=x%20y&bad=%qq", "x%2Fy/z?next=https://bank.example/pay?id=4"} {
		s.expectRedirect(get(s.create(200, store+rest)), store+rest)
	}
}

func TestTargetIsNormalizedAsInBrowsers(t *testing.T) {
	s := newShortener(t, "bad.example")
	for target, want := range map[string]string{
		"HTTP://Store.EXAMPLE:80/CaRt?Id=aB3": "http://store.example/CaRt?Id=aB3",
		"https://store.example:443":           store,
		"http://store.example:09090/":         "http://store.example:9090/",
		"http://münchen.example/grüße?s=ö":    "http://xn--mnchen-3ya.example/gr%C3%BC%C3%9Fe?s=%C3%B6",
		"https://日本語.テスト/":                    "https://xn--wgv71a119e.xn--zckzah/",
		"http://straße.example/":              "http://xn--strae-oqa.example/",
		`https://store.example\@bad.example/`: store + "@bad.example/",
		"https:///store.example/cart":         store + "cart",
		"https:store.example/cart":            store + "cart",
	} {
		s.expectRedirect(get(s.create(200, target)), want)
	}
}

func TestCreateRejectsDisguisedOrMissingHost(t *testing.T) {
	s := newShortener(t, "bad.example")
	for _, target := range []string{
		"http://store.example@bad.example/", "http://me@bad.example:80@store.example/", "http://me:secret@store.example/",
		`http:\\bad.example\cart`, "http:////bad.example/logo.png",
		"//store.example/cart", "store.example/cart", "http://?cart", "http://store.example:70000/",
	} {
		s.create(400, target)
	}
}

func TestCreateRejectsBlockedIPInAnyNotation(t *testing.T) {
	withoutBlockList := newShortener(t)
	withBlockList := newShortener(t, "127.0.0.1", "169.254.169.254")
	for _, host := range []string{
		"2130706433", "0x7f.1", "0177.0.0.1", "127.1", "１２７.0.0.1", "%30x7f.1", "[::ffff:169.254.169.254]", "[::ffff:a9fe:a9fe]",
	} {
		withoutBlockList.create(200, "http://"+host+"/admin")
		withBlockList.create(400, "http://"+host+"/admin")
	}
}

func TestForwardedQueryIsNotReencoded(t *testing.T) {
	s := newShortener(t)
	code := s.create(200, store+"?id=4", `"forward_query": true`)
	for _, query := range []string{"First%20Name=x&user.id=2", "debug", "s=x%26y%3Dz"} {
		s.expectRedirect(get(code+"?"+query), store+"?id=4&"+query)
	}
	s.expectRedirect(get(code), store+"?id=4")
}

func TestCreateRejectsUnreachableAliasWithReason(t *testing.T) {
	s := newShortener(t)
	for alias, reason := range map[string]string{
		"sale?id=4": "'?'", "x#y": "'#'", "x%20y": "'%'", "..": "'.'", "xy+": "'+'", "api": "api", "healthz": "healthz",
	} {
		respBody := s.api(400, "POST", "links", fmt.Sprintf(`{"alias": %q, "long_url": %q}`, alias, store))
		if !strings.Contains(fmt.Sprint(respBody["detail"]), reason) {
			t.Errorf("alias %q: got %v, want an error that mentions %s", alias, respBody, reason)
		}
	}

	s.create(200, store, `"alias": "big-sale_2"`)
	s.expectRedirect(get("big-sale_2"), store)
}

func TestServerNeverConnectsToTarget(t *testing.T) {
	var connections atomic.Int64
	target := httptest.NewUnstartedServer(http.NotFoundHandler())
	target.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			connections.Add(1)
		}
	}

	target.Start()
	defer target.Close()

	s := newShortener(t)
	code := s.create(200, target.URL+"/inside")
	s.expectRedirect(get(code), target.URL+"/inside")
	if w := s.send(get(code + "+")); w.Code != 200 || !strings.Contains(w.Body.String(), target.URL+"/inside") {
		t.Errorf("preview: got %d %s, want a page with the target", w.Code, w.Body)
	}

	r, err := target.Client().Get(target.URL) // earlier connections are accepted before this one
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()

	if n := connections.Load(); n != 1 {
		t.Errorf("the target got %d connections, want only the test's own connection", n)
	}
}

func TestPasswordIsCheckedBeforeRulesAndThrottledPerClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newShortener(t)
		hash, _ := bcrypt.GenerateFromPassword([]byte("open"), bcrypt.MinCost) // the usual cost would make the test slow

		code := s.create(200, store, fmt.Sprintf(`"imported": {"password_hash": %q}`, hash),
			`"rules": [{"device": "ios", "long_url": "https://apps.example/"}]`)
		if w := s.send(withHeader(get(code), "User-Agent", iPhone)); w.Header().Get("Location") != "" || !strings.Contains(w.Body.String(), "<form") {
			t.Errorf("got %v %s, want a form and no redirect", w.Header(), w.Body)
		}

		s.expectClicks(code, 0)
		s.expectRedirect(withHeader(visit("POST", code, "password=open"), "User-Agent", iPhone), "https://apps.example/")
		s.expectRedirect(visit("POST", code, "password=open"), store)

		for i := range 20 {
			if w := s.send(visit("POST", code, "password=guess")); w.Header().Get("Location") != "" || (w.Code == 429) != (i >= 10) {
				t.Errorf("guess %d: got %d, want no redirect, and 429 after 10 guesses", i+1, w.Code)
			}
		}

		other := visit("POST", code, "password=open")
		other.RemoteAddr = "198.51.100.9:4000"
		s.expectRedirect(other, store)
		s.expectClicks(code, 3)
	})
}

func TestHEADMatchesGETHeadersAndIsNotCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newShortener(t)
		code := s.create(200, store)
		var head *httptest.ResponseRecorder
		for range 3 {
			if head = s.send(visit("HEAD", code, "")); head.Code != 302 || head.Body.Len() > 0 {
				t.Errorf("HEAD: got %d %q, want 302 without a body", head.Code, head.Body)
			}
		}

		s.expectClicks(code, 0)
		head.Header().Del("Content-Length") // for GET, net/http adds it
		if w := s.send(get(code)); w.Code != 302 || !reflect.DeepEqual(w.Header(), head.Header()) {
			t.Errorf("GET: got %d %v, want 302 %v", w.Code, w.Header(), head.Header())
		}

		s.expectClicks(code, 1)
	})
}

func TestRenameToTakenCodeConflicts(t *testing.T) {
	s := newShortener(t)
	ann := s.create(200, store+"ann", `"user_id": "ann"`)
	bob := s.create(200, store+"bob", `"user_id": "bob"`)
	s.api(409, "PATCH", "links/"+ann, fmt.Sprintf(`{"alias": %q, "long_url": %q}`, bob, store))
	s.expectRedirect(get(ann), store+"ann")
	s.expectRedirect(get(bob), store+"bob")
}

func TestReuseIgnoresHostCaseButNotPathCase(t *testing.T) {
	s := newShortener(t)
	first := s.create(200, store+"cart", `"reuse": true`)
	for target, want := range map[string]bool{store + "cart": true, store + "CaRt": false, "HTTPS://STORE.example:443/cart": true} {
		if got := s.create(200, target, `"reuse": true`) == first; got != want {
			t.Errorf("%s: reused is %v, want %v", target, got, want)
		}
	}
}

func TestRulesMatchPreferredLanguage(t *testing.T) {
	s := newShortener(t)
	code := s.create(200, store, `"rules": [{"language": "fr", "long_url": "`+store+`fr"}, {"language": "pt-BR", "long_url": "`+store+`br"}]`)
	for accepted, want := range map[string]string{
		"fr-CA, pt;q=0.5": "fr", "pt-BR;q=0.4, fr;q=0.3": "br", "fr;q=0.3, pt-BR": "br", "pt-BR, fr": "br", "it, fr;q=0.1": "fr",
		"pt-BR": "br", "pt-PT": "", "pt": "", "*": "", "fr;q=0, it": "", "": "",
	} {
		s.expectRedirect(withHeader(get(code), "Accept-Language", accepted), store+want)
	}
}

func TestExplicitDefaultDomainEqualsOmittedDomain(t *testing.T) {
	s := newShortener(t)
	s.create(200, store, `"alias": "sale"`, `"domain": "sho.example"`)
	s.api(200, "GET", "links/sale", "")
	s.create(409, store, `"alias": "sale"`)
	s.create(200, store, `"alias": "sale"`, `"domain": "to.example"`)
}

func TestTargetOnOwnDomainIsRejected(t *testing.T) {
	s := newShortener(t)
	s.create(400, "https://SHO.example./loop", `"alias": "loop"`)
	s.create(200, store, `"alias": "loop"`)
	s.api(400, "PATCH", "links/loop", `{"long_url": "https://to.example/other"}`)
	s.expectRedirect(get("loop"), store)

	respBody := s.api(200, "POST", "links:batch", `{"links": [
		{"alias": "ring", "long_url": "https://to.example/ring", "imported": {}},
		{"alias": "fine", "long_url": "`+store+`", "imported": {}}]}`)
	if respBody["failed"] != 1.0 || !strings.Contains(fmt.Sprint(respBody["results"]), "leads back") {
		t.Errorf("import: got %v, want one link rejected as a redirect loop", respBody)
	}

	s.api(404, "GET", "links/ring", "")
	s.expectRedirect(get("fine"), store)
}
