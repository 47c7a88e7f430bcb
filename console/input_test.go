package console_test

import (
	"net/url"
	"testing"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
)

func TestSearchFindsLinkByShortURL(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.post("link-create", "url", "https://example.com/plain", "alias", "docs").status(200)
		c.post("domain-add", "name", "go.example.org").status(200)
		c.post("link-create", "url", "https://example.com/branded", "alias", "docs", "domain", "go.example.org").status(200)

		plain := must(linkspb.NewLinksClient(c.conn).Resolve(t.Context(), &linkspb.ResolveRequest{ShortCode: "docs"}))
		for _, view := range []string{"links?q=", "search?q="} {
			for _, text := range []string{plain.ShortUrl, "/docs"} {
				c.get(view + url.QueryEscape(text)).has("example.com/plain").lacks("branded")
			}

			for _, text := range []string{"go.example.org/docs", "https://GO.example.org/docs?utm_source=mail#top"} {
				c.get(view + url.QueryEscape(text)).has("branded").lacks("example.com/plain")
			}

			for _, text := range []string{"https://other.example/docs", "go.example.org/a/docs", "%/docs"} {
				c.get(view+url.QueryEscape(text)).status(200).lacks("link?code=", "short URL:")
			}
			c.as("read:links:bob").get(view + "/docs").lacks("link?code=")
		}

		c.get("links?q=/docs&tag=other").lacks("link?code=")
	})
}

func TestDurationInputsAcceptDays(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		policy := c.get("session-policy?type=web")
		policy.submit("session-policy-save", "refresh_timeout", "20d").status(200).has("--refresh-timeout=480h")
		for _, bad := range []string{"d", "-1d", "999999d"} {
			policy.submit("session-policy-save", "refresh_timeout", bad).status(400)
		}
		c.get("session-search?created_before=7d").has("No active session")
	})
}

func TestSubstringFiltersIgnoreCase(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.post("limit-create", "name", "api", "rate_limit", "1", "time_window", "60").status(200)
		c.post("limit-assign", "policy", "api", "clients", "Mallory").status(200)
		c.get("limits?q=API").has("limit?policy=api")
		c.get("limit-clients?policy=api&q=mAL").has("Mallory")
		c.get("cluster?q=N1").has("node?name=n1")
	})
}

func TestSessionPageWarnsOfSpacesAroundUserID(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.get("session-user?user=ann+").clickOn("try it without").has("Sessions of ann").lacks("with a space")
	})
}
