package redirect_test

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
	"github.com/holdfastdb/holdfast/rpc/types/links"
	"github.com/holdfastdb/holdfast/rpc/types/links/redirect"
)

const shop = "https://shop.example/"

// network wraps a node so that tests can make its queries and broadcasts fail.
type network struct {
	serve.Node
	noQueries, noBroadcasts atomic.Bool
	afterQuery              atomic.Pointer[func()] // called once
}

func (n *network) Query(ctx context.Context, shard uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if n.noQueries.Load() {
		return nil, fsm.Applied{}, fsm.ErrNotLeader
	}
	if f := n.afterQuery.Swap(nil); f != nil {
		defer (*f)()
	}
	return n.Node.Query(ctx, shard, calls)
}

func (n *network) Broadcast(ctx context.Context, topic string, request []byte) bool {
	return !n.noBroadcasts.Load() && n.Node.Broadcast(ctx, topic, request)
}

type site struct {
	*servetest.Cluster
	t       *testing.T
	net     network
	handler http.Handler
}

// settings are the node options that a test overrides.
type settings struct {
	Misses           int
	BlockList, GeoIP string
	Listeners        []string
}

func run(t *testing.T, given settings, f func(*testing.T, *site)) {
	o := links.NewOptions()
	o.Misses = cmp.Or(given.Misses, o.Misses)
	o.BlockList = given.BlockList
	visitors, err := visitor.Open(given.GeoIP)
	if err != nil {
		t.Fatal(err)
	}

	proxies := []netip.Prefix{netip.MustParsePrefix("192.0.2.1/32")} // httptest uses this address
	synctest.Test(t, func(t *testing.T) {
		s := &site{t: t}
		typ := links.Type
		typ.Open = func(env serve.Env) (*serve.Service, error) {
			s.net.Node, env.Node, env.Options = env.Node, &s.net, []serve.Options{o}
			env.Web = serve.Web{TrustedProxies: proxies, Visitors: visitors, Addresses: given.Listeners}
			return links.Type.Open(env)
		}

		s.Cluster = servetest.New(t, nil, typ)
		defer s.Close()
		s.handler = s.Server.Public
		f(t, s)
	})
}

func (s *site) api(method, path, body string, want int) map[string]any {
	s.t.Helper()
	got, respBody := s.REST(method, "/api/v1/"+path, body)
	if got != want {
		s.t.Fatalf("%s %s %s: got %d %v, want %d", method, path, body, got, respBody, want)
	}
	return respBody
}

// create creates a link to the shop URL. fields are additional "name": value pairs for the JSON request.
func (s *site) create(alias string, fields ...string) {
	s.t.Helper()
	s.api("POST", "links", fmt.Sprintf(`{"alias": %q, %s}`, alias, strings.Join(append(fields, `"long_url": "`+shop+`"`), ",")), 200)
}

// expect sends a request, written as "METHOD URL [FORM]", and checks its status and location.
func (s *site) expect(request string, status int, location string, headers ...string) *httptest.ResponseRecorder {
	s.t.Helper()
	parts := append(strings.Fields(request), "")
	req := httptest.NewRequest(parts[0], parts[1], strings.NewReader(parts[2]))
	w := httptest.NewRecorder()
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")

	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}

	s.handler.ServeHTTP(w, req)
	synctest.Wait()
	if got := w.Header().Get("Location"); w.Code != status || got != location {
		s.t.Errorf("%s %q: got %d %q, want %d %q", request, headers, w.Code, got, status, location)
	}
	return w
}

// warm visits a link twice, so that it is cached and its shard has confirmed the cached copy.
func (s *site) warm(code string) {
	s.t.Helper()
	for range 2 {
		s.expect("GET /"+code, 302, shop)
	}
}

func (s *site) expectClicks(code string, want float64) {
	s.t.Helper()
	time.Sleep(time.Second)
	if got := s.api("GET", "links/"+code, "", 200)["clicks"]; got != want {
		s.t.Errorf("%s: got %v clicks, want %v", code, got, want)
	}
}

func TestTakedownIsEffectiveOnReturn(t *testing.T) {
	for lost, wait := range map[bool]time.Duration{false: 0, true: redirect.DefaultStaleness} {
		run(t, settings{}, func(t *testing.T, s *site) {
			s.create("docs")
			s.warm("docs")
			s.net.noBroadcasts.Store(lost)

			begun := time.Now()
			s.api("POST", "links/docs/takedown", "{}", 200)
			s.expect("GET /docs", 410, "")
			if got := time.Since(begun); got != wait {
				t.Errorf("broadcast lost %t: took %v, want %v", lost, got, wait)
			}
		})
	}
}

func TestTakedownAfterSplitIsEffectiveOnReturn(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("docs")
		s.warm("docs")
		s.SplitAt(s.ShardForKey("docs").ID, routing.Slot("docs"))
		s.api("POST", "links/docs/takedown", "{}", 200)
		s.SetTopology(s.InitialTopology)
		s.expect("GET /docs", 410, "")
		s.expectClicks("docs", 2)
	})
}

func TestTakedownAppliesDuringPasswordCheck(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("docs", `"password": "x"`)
		s.net.afterQuery.Store(new(func() { s.api("POST", "links/docs/takedown", "{}", 200) }))
		s.expect("POST /docs password=x", 410, "")
	})
}

func TestRenameInvalidatesCachedCodeAndKeepsClicks(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("code0")
		for i := range 6 {
			code := fmt.Sprint("code", i)
			s.warm(code)
			s.api("PATCH", "links/"+code, fmt.Sprintf(`{"alias": "code%d"}`, i+1), 200)
			s.expect("GET /"+code, 404, "")
			s.expect("GET /"+code, 404, "") // after the refresh
		}

		s.expectClicks("code6", 12)
	})
}

func TestPartitionedNodeStopsRedirecting(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("docs")
		s.warm("docs")
		s.net.noQueries.Store(true)
		s.expect("GET /docs", 302, shop)
		time.Sleep(redirect.DefaultStaleness)
		s.expect("GET /docs", 503, "")
		s.net.noQueries.Store(false)
		s.expect("GET /docs", 302, shop)
	})
}

func TestClickLimitIncludesEarlierAndUnacknowledgedClicks(t *testing.T) {
	run(t, settings{}, func(t *testing.T, s *site) {
		s.create("docs")
		s.warm("docs")
		s.api("PATCH", "links/docs", `{"max_clicks": 4}`, 200)
		s.ShardForKey("docs").Fault = servetest.ResponseLost
		s.expect("GET /docs", 503, "")
		s.expect("GET /docs", 302, shop)
		s.expectClicks("docs", 4)

		entries := s.ShardForKey("docs").Entries
		s.expect("GET /docs", 410, "")
		s.expect("HEAD /docs", 410, "")
		if n := s.ShardForKey("docs").Entries - entries; n != 0 {
			t.Errorf("rejected visitors caused %d writes", n)
		}
	})
}

func TestPreviewAndHEADAreNotCountedAndHideProtectedTargets(t *testing.T) {
	run(t, settings{}, func(t *testing.T, s *site) {
		s.create("open", `"forward_query": true`)
		s.create("once", `"max_clicks": 1`)
		s.create("locked", `"password": "x"`)
		s.expect("HEAD /open", 302, shop)
		s.expect("HEAD /once", 200, "")
		s.expect("HEAD /locked", 200, "")

		for code, shown := range map[string]bool{"open": true, "once": false, "locked": false} {
			page := s.expect("GET /"+code+`+?"><script>`, 200, "").Body.String()
			if strings.Contains(page, shop) != shown || strings.Contains(page, "<script>") {
				t.Errorf("%s: want target shown %t and no script, got %s", code, shown, page)
			}
			s.expectClicks(code, 0)
		}
	})
}

func TestWrongPasswordsAreLimitedForEachClient(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("docs", `"password": "x", "max_clicks": 2`)
		s.expect("GET /docs?password=x", 200, "")

		for range 10 {
			s.expect("POST /docs password=%00", 403, "") // rejected without the cost of bcrypt
		}

		s.expect("POST /docs password=x", 429, "")
		s.expect("POST /docs password=y", 403, "", "X-Forwarded-For", "203.0.113.1")
		s.expect("POST /docs password=x", 303, shop, "X-Forwarded-For", "203.0.113.1")
		time.Sleep(time.Minute)
		s.expect("POST /docs password=x", 303, shop)
		s.expect("GET /docs", 410, "")
	})
}

func TestPasswordIsNotForwardedToTarget(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("hook", `"redirect_status": 307`)
		s.expect("POST /hook event=1", 307, shop)
		s.expect("POST /hook password=x", 303, shop)
	})
}

func TestOnlyPlainPermanentRedirectsAreCached(t *testing.T) {
	run(t, settings{}, func(t *testing.T, s *site) {
		for field, want := range map[string]string{
			`"title": "a"`: "private, max-age=30", `"max_clicks": 5`: "no-store", `"expires_at": "2100-01-01T00:00:00Z"`: "no-store",
			`"rules": [{"device": "ios", "long_url": "https://ios.example/"}]`: "no-store",
		} {
			s.create("docs", `"redirect_status": 301`, field)
			if got := s.expect("GET /docs", 301, shop).Header().Get("Cache-Control"); got != want {
				t.Errorf("%s: got %q, want %q", field, got, want)
			}
			s.api("DELETE", "links/docs", "", 200)
		}
	})
}

func TestRulesRequireAllConditionsAndAppendQuery(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		const iPhone = "Mozilla/5.0 (iPhone; CPU iPhone OS 17_0 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/17.0 Mobile/15E148 Safari/604.1"
		s.create("docs", `"forward_query": true, "utm": {"source": "a&b"}`,
			`"rules": [{"device": "ios", "language": "es", "long_url": "https://es.example/?utm_source=old#top"}]`)
		s.expect("GET /docs?x", 302, "https://es.example/?utm_source=a%26b&x#top", "User-Agent", iPhone, "Accept-Language", "de, ES-ar;q=0.1")
		s.expect("GET /docs", 302, shop+"?utm_source=a%26b", "User-Agent", iPhone, "Accept-Language", "est, es;q=0.0, *")
		s.expect("GET /docs?utm_source=mine", 302, shop+"?utm_source=mine", "Accept-Language", "es")
	})
}

func TestCountryUsesAddressFromTrustedProxy(t *testing.T) {
	dir := os.Getenv("HOLDFAST_TESTDATA")
	if dir == "" {
		t.Skip("HOLDFAST_TESTDATA is not set")
	}

	run(t, settings{GeoIP: filepath.Join(dir, "GeoLite2-City-Test.mmdb")}, func(_ *testing.T, s *site) {
		s.create("docs", `"rules": [{"country": "GB", "long_url": "https://gb.example/"}]`)
		s.expect("GET /docs", 302, "https://gb.example/", "X-Forwarded-For", "81.2.69.142")
		s.expect("GET /docs", 302, shop, "X-Forwarded-For", "81.2.69.142, 203.0.113.1")
	})
}

func TestEnumerationIsLimitedButPollingIsNot(t *testing.T) {
	run(t, settings{Misses: 3}, func(_ *testing.T, s *site) {
		s.create("docs")
		for range 10 {
			s.expect("GET /same", 404, "")
		}

		for i := range 3 {
			s.expect(fmt.Sprint("GET /guess", i), 404, "", "X-Forwarded-For", fmt.Sprint("2001:db8::", i))
		}

		s.expect("GET /docs", 429, "", "X-Forwarded-For", "2001:db8::9")
		s.expect("GET /docs", 302, shop)
		time.Sleep(20 * time.Second)
		s.expect("GET /docs", 302, shop, "X-Forwarded-For", "2001:db8::9")
		s.handler = s.Server.HTTP

		for i := range 10 {
			s.expect(fmt.Sprint("GET /guess", i), 404, "", "X-Forwarded-For", "127.0.0.1")
		}
	})
}

func TestLinkDomainsHaveTheirOwnPagesAndNoAPI(t *testing.T) {
	run(t, settings{}, func(t *testing.T, s *site) {
		s.api("POST", "link-domains", `{"name": "go.example", "root_url": "https://home.example/", "not_found_page": "<p>Sorry"}`, 200)
		s.create("docs")
		s.create("a/ü", `"domain": "go.example", "imported": {}`)
		s.expect("GET http://other.example/docs", 302, shop)
		s.handler = s.Server.HTTP
		s.expect("GET http://other.example/docs", 421, "")
		s.expect("GET http://go.example/api/v1/links", 421, "")
		s.expect("GET http://go.example/x/../metrics", 404, "")
		s.expect("GET http://GO.example.:7480/a/%C3%BC", 302, shop)
		s.expect("GET /a/%C3%BC%00go.example", 404, "")
		s.expect("GET http://go.example/", 302, "https://home.example/")

		w := s.expect("GET http://go.example/docs", 404, "")
		if policy := w.Header().Get("Content-Security-Policy"); w.Body.String() != "<p>Sorry" || !strings.Contains(policy, "sandbox") {
			t.Errorf("got %q with policy %q, want the domain's page in a sandbox", w.Body, policy)
		}

		s.api("PATCH", "link-domains/go.example", `{"not_found_url": "https://home.example/404"}`, 200)
		s.expect("GET http://go.example/docs", 302, "https://home.example/404")
	})
}

func TestRedirectLoopsAreBlocked(t *testing.T) {
	run(t, settings{Listeners: []string{"[::]:8080"}}, func(_ *testing.T, s *site) {
		s.api("POST", "links", `{"long_url": "http://localhost:8080/x"}`, 400)
		s.api("POST", "links", `{"long_url": "http://localhost:8081/x"}`, 200)
		s.create("docs", `"rules": [{"language": "es", "long_url": "https://es.example/"}]`)
		s.warm("docs")
		s.expect("GET http://shop.example:80/docs", 410, "")
		s.api("POST", "link-domains", `{"name": "es.example"}`, 200)
		s.expect("GET /docs", 410, "", "Accept-Language", "es")
	})
}

func TestBlockListIsReloadedUnlessItIsInvalid(t *testing.T) {
	file := filepath.Join(t.TempDir(), "blocked")
	if err := os.WriteFile(file, []byte("evil.example\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	run(t, settings{BlockList: file}, func(t *testing.T, s *site) {
		write := func(text string) {
			if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second)
			synctest.Wait()
		}

		s.api("POST", "links", `{"long_url": "https://www.EVIL.example./"}`, 400)
		s.create("docs", `"max_clicks": 1`)
		write("shop.example")
		s.expect("GET /docs", 410, "")
		write("not/valid")
		s.expect("GET /docs", 410, "")
		write("")
		s.expect("GET /docs", 302, shop)
	})
}

func TestNamesOfRoutesAreReserved(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		for _, alias := range []string{"api/x", "healthz", "readyz", "metrics", "openapi.json", "debug", "ofrep", "console"} {
			s.api("POST", "links", fmt.Sprintf(`{"long_url": %q, "alias": %q, "imported": {}}`, shop, alias), 400)
		}
	})
}

func TestRedirectFromMemoryDoesNotAllocate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &site{Cluster: servetest.New(t, nil, links.Type), t: t}
		defer s.Close()

		s.handler = s.Server.Public
		s.create("docs")
		s.warm("docs")

		req := httptest.NewRequest(http.MethodGet, "/docs", nil)
		w := httptest.NewRecorder()
		if got := testing.AllocsPerRun(1000, func() { s.handler.ServeHTTP(w, req) }); got != 0 || w.Code != http.StatusFound {
			t.Errorf("got %v allocations and status %d, want 0 and 302", got, w.Code)
		}
	})
}
