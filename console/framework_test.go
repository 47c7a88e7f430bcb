package console_test

import (
	"bufio"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"testing/fstest"
	"time"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/console"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const toyTemplate = `{{define "toy"}}[{{.Data}}]{{.Result}}
<form method="post" action="toy-add">{{.Form}}<input name="url" value="{{.Input "toy-add" "url"}}"></form>
{{template "button" .Button "Drop" "toy-drop" "name" "<b>/../%"}}{{end}}`

// withToy adds a minimal section for testing routing, layout and refreshes. Its live pages show how many times they have been loaded.
func withToy(cfg *process.Config) {
	var loads atomic.Int64
	count := func(r *page.Request) (any, error) {
		switch r.Get("call") {
		case "audited":
			must(linkspb.NewLinksClient(r.Conn).Search(r.Context(), &linkspb.SearchRequest{}))
		case "denied":
			_, _ = keyspb.NewKeysClient(r.Conn).ListKeys(r.Context(), &keyspb.ListKeysRequest{})
		}
		return loads.Add(1), nil
	}

	cfg.Console.Extra = []page.Section{{
		Title: "Toy", Area: access.Links, Templates: fstest.MapFS{"toy.html": {Data: []byte(toyTemplate)}},
		Views: []page.View{
			{Path: "toy", Title: "Toy", Template: "toy", Live: page.EverySecond, Load: count},
			{Path: "toy-shared", Template: "toy", Live: page.EverySecond, Shared: true, Load: count},
			{Path: "toy-slow", Template: "toy", Live: page.Catalog, Load: toySlow},
		},
		Actions: toyActions(),
		Search: func(_ *page.Request, text string) ([]page.Hit, error) {
			return []page.Hit{{Kind: "Toy", Title: "found " + text, URL: page.URL("toy", "name", text)}}, nil
		},
	}}
}

// toySlow loads a page with two optional parts that time out and one that panics.
func toySlow(r *page.Request) (any, error) {
	for _, name := range []string{"one", "two"} {
		r.Go(name, func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		})
	}

	r.Go("three", func(context.Context) error { panic("broken") })
	return "the rest", r.Wait()
}

func toyActions() []page.Action {
	return []page.Action{
		{Path: "toy-add", Do: func(r *page.Request) (page.Done, error) {
			_, err := linkspb.NewLinksClient(r.Conn).Create(r.Context(), &linkspb.CreateRequest{LongUrl: r.Get("url")})
			if r.Get("lose") != "" {
				err = serve.Errorf(serve.OutcomeUnknown, "the answer was lost")
			}
			return page.Done{Message: "Added", Command: page.Command("add", r.Get("url")), Undo: &page.Form{Path: "toy-secret"}}, err
		}},
		{Path: "toy-secret", Do: func(*page.Request) (page.Done, error) { return page.Done{Secret: "s3cret"}, nil }},
		{Path: "toy-public", Public: true, Do: func(*page.Request) (page.Done, error) { return page.Done{}, errors.New("no") }},
		{
			Path: "toy-drop",
			Plan: func(r *page.Request) (page.Plan, error) {
				return page.Plan{Title: "Drop", Steps: []string{"It goes."}, Before: "a\nb", After: "a\nc", Name: r.Get("name"), Values: url.Values{"version": {"7"}}}, nil
			},
			Do: func(r *page.Request) (page.Done, error) {
				return page.Done{Message: "Dropped version " + r.Get("version")}, nil
			},
		},
	}
}

func TestPageRendersPartialResultsOnTimeout(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		start := time.Now()
		c.get("toy-slow").status(200).has("[the rest]", "one: no response", "two: no response", "three: internal error", `data-live="numbers"`)
		if took := time.Since(start); took > 600*time.Millisecond {
			t.Errorf("the page took %v, want at most 600ms", took)
		}
	}, withToy)
}

func TestFormResubmissionIsIdempotent(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		first := c.get("toy")
		for _, form := range []*reply{first, first, c.get("toy")} {
			form.submit("toy-add", "url", "https://example.com/").status(200).has("Added")
		}

		lost := []string{"url", "https://example.com/", "lose", "yes"}
		c.get("toy").submit("toy-add", lost...).status(504).submit("toy-add", lost...)
		if got := must(linkspb.NewLinksClient(c.conn).Search(t.Context(), &linkspb.SearchRequest{})).Links; len(got) != 3 {
			t.Errorf("three distinct forms created %d links, want 3", len(got))
		}
	}, withToy)
}

func TestActionOutcomeIsShownOnceOnFormPage(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		form := c.get("toy?q=a%2Fb")
		form.submit("toy-add", "url", "<img src=x>").status(400).has(`value="<img src=x>"`).lacks("<img", "data-live")
		form.submit("toy-add", "url", "https://example.com/"+strings.Repeat("&", 1000)).status(200).has("Added", "Undo")

		done := form.submit("toy-add", "url", "https://example.com/?a").has("holdfast add 'https://example.com/?a'")
		if done.url != form.url {
			t.Errorf("the action redirected to %s, want %s", done.url, form.url)
		}

		if cookie := done.submit("toy-secret").has("s3cret").header.Get("Set-Cookie"); cookie != "" {
			t.Errorf("the response with the secret set the cookie %s", cookie)
		}

		c.get("toy").lacks("Added", "s3cret")
	}, withToy)
}

func TestFlashCookieIsValidOnAllNodesForItsViewerOnly(t *testing.T) {
	runNodes(t, 3, func(_ *testing.T, c *site) {
		ann := c.as("read")
		bob := c.as("read")
		ann.client.Jar = nil
		ann.client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
		cookie, _, _ := strings.Cut(ann.post("toy-drop", "_confirmed", "1").status(303).header.Get("Set-Cookie"), ";")
		ann.with("Cookie", cookie).get("http://" + c.nodes[1].HTTPAddr() + "/console/toy").status(200).has("Dropped")
		bob.with("Cookie", cookie).get("toy").status(200).lacks("Dropped")

		forged := "holdfast-done=" + base64.RawURLEncoding.EncodeToString([]byte(`{"Message":"Forged"}`))
		_, signature, _ := strings.Cut(cookie, ".")
		for _, value := range []string{forged, forged + "." + signature} {
			ann.with("Cookie", value).get("toy").status(200).lacks("Forged")
		}
	}, withToy, func(cfg *process.Config) { cfg.Node.JoinSecret = "" }) // the nodes receive the secret when they join
}

func TestDangerousActionRequiresTypedName(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		plan := c.get("toy").submit("toy-drop").status(200).golden("plan")
		c.post("toy-drop", "name", "x", "_confirmed", "1").status(400).lacks("Dropped")
		plan.submit("toy-drop", "_name", "other").status(400).lacks("Dropped").
			submit("toy-drop", "_name", "<b>/../%").status(200).has("Dropped version 7")
		c.post("toy-drop", "name", "x", "version", "6", "_confirmed", "1").status(400).submit("toy-drop", "_name", "x").has("Dropped version 6")
	}, withToy)
}

func TestBadRequestsAreRejected(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.with("Sec-Fetch-Site", "cross-site").post("toy-secret").status(403)
		c.with("Host", "evil.example").get("toy").status(421)
		c.as("read").post("toy-add", "url", "https://example.com/").status(403)
		c.get("toy-secret").lacks("s3cret")
		c.post("toy-public", "_back", "toy").lacks("toy-add")
		c.post("toy-public", "text", strings.Repeat("x", 40<<10)).status(400)
		c.get("toy?q=%ff").status(400)
		c.post("toy").status(405)

		h := c.get("nothing").status(404).header
		if !strings.HasPrefix(h.Get("Content-Security-Policy"), "default-src 'none'") || h.Get("Cache-Control") != "no-store" {
			t.Errorf("got the headers %v, want a strict policy and no-store", h)
		}
	}, withToy)
}

func TestRefreshCacheSharesOnlyEquivalentUnauditedPages(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		live := c.with("Holdfast-Live", "1")
		ann := live.as("read:links")
		bob := live.as("read:links")
		eve := live.as("read:links:a*")
		for _, viewer := range []*site{ann, bob, eve} {
			viewer.get("toy")
		}

		for _, test := range []struct {
			name, path string
			second     *site
			after      time.Duration
			shared     bool
		}{
			{"same viewer", "toy", ann, 0, true},
			{"same grants, shared view", "toy-shared", bob, 0, true},
			{"same grants", "toy", bob, 0, false},
			{"other grants", "toy-shared", eve, 0, false},
			{"other host", "toy-shared", bob.with("X-Forwarded-Host", "evil.example"), 0, false},
			{"a second later", "toy", ann, time.Second, false},
			{"not a refresh", "toy", ann.with("Holdfast-Live", ""), 0, false},
			{"audited", "toy?call=audited", ann, 0, false},
			{"denied", "toy?call=denied", ann, 0, false},
		} {
			shared := false
			for range 3 { // retry, because a catalog change between the two requests invalidates the cache
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
				first := ann.get(test.path).status(200).main()
				time.Sleep(test.after)
				shared = shared || first == test.second.get(test.path).status(200).main()
			}

			if shared != test.shared {
				t.Errorf("%s: shared is %v, want %v", test.name, shared, test.shared)
			}
		}

		ann.get("toy?call=denied").has(`data-pause="30000"`)
	}, withToy)
}

func TestIdenticalRefreshesShareAuditRecord(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		live := c.with("Holdfast-Live", "1")
		before := 0

		ann := live.as("read")
		bob := live.as("read")
		for _, test := range []struct {
			name, path string
			viewer     *site
			after      time.Duration
			want       int
		}{
			{"first refreshes", "links", ann, 0, 1},
			{"later refreshes", "links", ann, 2 * time.Second, 0},
			{"other request", "links?user_id=x", ann, 0, 1},
			{"other viewer", "links", bob, 0, 1},
			{"not refreshes", "links", ann.with("Holdfast-Live", ""), 0, 3},
			{"next period", "links", ann, 5 * time.Minute, 1},
		} {
			time.Sleep(test.after)
			for range 3 {
				test.viewer.get(test.path).status(200).has(`data-pause="0"`)
			}

			time.Sleep(3 * time.Second) // reads are written to the audit log in batches
			all := len(must(auditpb.NewAuditClient(c.conn).ListRecords(t.Context(), &auditpb.ListRecordsRequest{Area: "links"})).Records)
			if got := all - before; got != test.want {
				t.Errorf("%s: got %d records, want %d", test.name, got, test.want)
			}
			before = all
		}
	})
}

func TestEventStreamReportsChangesUntilKeyIsRevoked(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		keys := keyspb.NewKeysClient(c.conn)
		key := must(keys.CreateKey(t.Context(), &keyspb.CreateKeyRequest{Name: "viewer", Grants: []string{"read"}}))
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()

		req := must(http.NewRequestWithContext(ctx, http.MethodGet, c.base+"live", nil))
		req.Header.Set("X-Api-Key", key.Secret)
		resp, err := c.client.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()

		stream := bufio.NewReader(resp.Body)
		versionAfter := func(events int) (catalog int) {
			for range events {
				must(fmt.Fscanf(stream, "event: changed\ndata: {\"catalog\":%d,\"numbers\":%d}\n\n", &catalog, new(int)))
			}
			return catalog
		}

		before := versionAfter(65) // at one event per second, this outlasts the server's timeouts
		c.as("read")
		if after := versionAfter(2); after <= before {
			t.Errorf("catalog version after a change = %d, want more than %d", after, before)
		}

		must(keys.RevokeKey(ctx, &keyspb.RevokeKeyRequest{Name: "viewer"}))
		revoked := time.Now()
		if rest := string(must(io.ReadAll(stream))); !strings.Contains(rest, "event: ended") || time.Since(revoked) > time.Second {
			t.Errorf("the stream closed after %v with %q, want an 'ended' event within a second", time.Since(revoked), rest)
		}

		c.with("X-Api-Key", key.Secret).with("Holdfast-Live", "1").get("live").status(401)
	})
}

func TestSearchSkipsSectionsViewerCannotRead(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.get("search?q=TOY").status(200).has(`<li><a href="toy">`, `href="toy?name=TOY"`)
		c.get("search?q=%3Cimg%3E").has("found <img>").lacks("<img")
		c.as("read:flags").get("search?q=toy").status(200).lacks(`href="toy`)
	}, withToy)
}

// pathProxy simulates a reverse proxy that maps /outside/ to the console's path.
type pathProxy struct{ next http.RoundTripper }

func (p pathProxy) RoundTrip(req *http.Request) (*http.Response, error) {
	rest, ok := strings.CutPrefix(req.URL.Path, "/outside/")
	if !ok {
		return nil, errors.New("the link leaves the path of the proxy")
	}

	req = req.Clone(req.Context())
	req.URL.Path = "/ops/holdfast/" + rest
	return p.next.RoundTrip(req)
}

func TestConsoleWorksUnderAnyPathPrefix(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.get("/console/").status(404)
		c.get("/ops/holdfast").status(200)
		c.client.Transport, c.base = pathProxy{c.client.Transport}, strings.Replace(c.base, "ops/holdfast", "outside", 1)
		c.get("toy").submit("toy-add", "url", "https://example.com/").has("Added")

		for _, m := range regexp.MustCompile(`(?:href|src)="([^":]*)"`).FindAllStringSubmatch(c.get("search").body, -1) {
			c.get(m[1]).status(200).lacks(`href="/`, `action="/`, `src="/`, ` style=`)
		}
	}, withToy, func(cfg *process.Config) { cfg.Console.Path = "/ops/holdfast/" })
}

func TestEmptyPathDisablesConsole(t *testing.T) {
	run(t, func(_ *testing.T, c *site) { c.get("/console/").status(404) }, func(cfg *process.Config) { cfg.Console.Path = "" })
}

func TestFirstPageLoadStaysWithinSizeBudget(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		time.Sleep(30 * time.Second) // until the charts have points
		paths := []string{"./"}
		size := 0

		for _, m := range regexp.MustCompile(`(?:<link [^>]*href|src)="([^":]*)"`).FindAllStringSubmatch(c.get("./").body, -1) {
			paths = append(paths, m[1])
		}

		for _, path := range paths {
			size += len(c.with("Accept-Encoding", "gzip").get(path).status(200).body)
		}

		if len(paths) != 3 || size > 60_000 {
			t.Errorf("the first view needs %q with %d bytes, want 3 requests and at most 60 KB", paths, size)
		}
	})

	if size := len(must(os.ReadFile("assets/console.css"))); size > 20_000 {
		t.Errorf("the stylesheet has %d bytes, want at most 20 KB", size)
	}
	if lines := strings.Count(string(must(os.ReadFile("assets/console.js"))), "\n"); lines > 600 {
		t.Errorf("the script has %d lines, want at most 600", lines)
	}
}

func TestEmptyInputCausesNoServerError(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		check := func(r *reply) {
			if r.code >= 500 {
				t.Errorf("%s: got status %d:\n%s", r.url, r.code, r.main())
			}
		}

		viewer := c.as("read")
		for _, s := range console.Sections() {
			for _, v := range s.Views {
				check(c.get(v.Path))
			}
			for _, a := range s.Actions {
				check(viewer.post(a.Path))
			}
		}
	})
}
