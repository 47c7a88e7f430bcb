package redirect_test

import (
	"fmt"
	"strings"
	"testing"
)

func TestPrefetchIsRejectedAndNotCounted(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("once", `"max_clicks": 1`)
		for _, header := range []string{"Sec-Purpose", "Purpose", "X-Moz"} {
			s.expect("GET /once", 403, "", header, "prefetch;prerender")
		}
		s.expect("GET /once", 302, shop)
	})
}

func TestOtherMethodsRedirectOnlyWith307Or308(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("hook", `"redirect_status": 307`)
		s.create("page")
		s.create("locked", `"redirect_status": 308, "password": "x"`)

		for _, method := range []string{"PUT", "PATCH", "DELETE"} {
			s.expect(method+" /hook a=1", 307, shop)
			s.expect(method+" /page a=1", 405, "")
			s.expect(method+" /locked password=x", 405, "")
		}

		s.expect("POST /hook user=ann&password=x", 307, shop)
		s.expect("OPTIONS /hook", 405, "")
	})
}

func TestTrailingPunctuationIsStrippedOnlyOnMiss(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.create("docs")
		for _, end := range []string{".", ").", ",", "!", "%22", "%3E", "%E3%80%82", "%20", "%E2%80%8B", "/."} {
			s.expect("GET /docs"+end, 302, shop)
		}

		s.expect("GET /docs+.", 200, "")
		s.expect("GET /docs-", 404, "")
		s.create("docs.", `"imported": {}, "active": false`)
		s.expect("GET /docs.", 410, "")
		s.expect("GET /docs.)", 410, "")
	})
}

func TestOnlyTargetsUnderBaseURLCountAsLoops(t *testing.T) {
	run(t, settings{}, func(_ *testing.T, s *site) {
		s.api("POST", "link-domains", `{"name": "shop.example", "base_url": "https://shop.example/go", "root_url": "https://shop.example/"}`, 200)
		s.create("docs", `"domain": "shop.example"`)
		s.expect("GET https://shop.example/docs", 302, shop)
		s.expect("GET https://shop.example/go/docs", 302, shop)

		for path, want := range map[string]int{"gone": 200, "?go/": 200, "go": 400, "go/docs": 400, "go?a": 400, "%67o/docs": 400, "/go/docs": 400} {
			s.api("POST", "links", `{"long_url": "`+shop+path+`"}`, want)
		}
	})
}

func TestPastExpiryReturnsWarning(t *testing.T) {
	run(t, settings{}, func(t *testing.T, s *site) {
		for year, want := range map[string]bool{"1999": true, "2100": false} {
			expiry := `"expires_at": "` + year + `-01-01T00:00:00Z"`
			created := s.api("POST", "links", `{"long_url": "https://example.org/", "alias": "in-`+year+`", `+expiry+`}`, 200)
			changed := s.api("PATCH", "links/in-"+year, `{`+expiry+`}`, 200)
			for _, respBody := range []map[string]any{created, changed} {
				if got := fmt.Sprint(respBody["warnings"]); strings.Contains(got, "has passed") != want {
					t.Errorf("%s: got the warnings %s, want one: %t", year, got, want)
				}
			}
		}
	})
}

func TestAddDomainWarnsAboutBlockedLinks(t *testing.T) {
	run(t, settings{}, func(t *testing.T, s *site) {
		s.create("docs")
		s.api("POST", "links", `{"long_url": "https://shop.example.org/"}`, 200)
		if got := fmt.Sprint(s.api("POST", "link-domains", `{"name": "shop.example"}`, 200)["warnings"]); !strings.Contains(got, `found 1, such as "docs"`) {
			t.Errorf("got the warnings %s, want one about docs", got)
		}

		s.expect("GET /docs", 410, "")
		if got := s.api("GET", "links/docs", "", 200)["blocked"]; got == "" {
			t.Error("the link is not shown as blocked")
		}
	})
}
