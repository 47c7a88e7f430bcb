package console_test

import (
	"net/http"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// visitLink requests a short URL without following its redirect.
func (c *site) visitLink(code string) *reply {
	visitor := c.with("User-Agent", "Mozilla/5.0 (iPhone; CPU iPhone OS 17_0 like Mac OS X) AppleWebKit/605.1.15 Version/17.0 Mobile/15E148 Safari/604.1")
	visitor.client = &http.Client{Transport: c.client.Transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	return visitor.get("/" + code)
}

func TestLinkCreateSearchDisableDelete(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		list := c.get("links").status(200).has("no links yet")
		list.submit("link-create", "url", "ftp:x").status(400).has(`value="ftp:x"`)
		link := list.submit("link-create", "url", "https://example.com/", "alias", "docs", "title", imageTag, "tags", "a\r\nb", "user_id", "ann")
		link.status(200).has(imageTag, "--tag=a --tag=b", "No clicks").lacks(imageTag)
		c.get("links?tag=b").golden("links")
		c.get("links?user_id=bob").has("No link matches")
		c.get("search?q=example.com").has("link?code=docs")
		c.get("search?q=ann").has("Links of ann")
		c.as("read:links:bob").get(link.url).status(404)

		off := link.submit("link-switch").has("link update docs --active=false")
		c.visitLink("docs").status(410)
		off.submit("link-switch")
		c.visitLink("docs").status(302)
		down := link.clickOn("Settings").submit("link-takedown", "reason", imageTag).submit("link-takedown").has("Taken down:").lacks(imageTag)
		c.visitLink("docs").status(410)
		down.submit("link-takedown").submit("link-takedown")
		c.visitLink("docs").status(302)
		down.submit("link-delete").submit("link-delete", "_name", "docs").has("Deleted docs", "no links yet")
	})
}

func TestLinkPageShowsClicksAndQRCode(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.post("link-create", "url", "https://example.com/", "alias", "docs")
		for _, referrer := range []string{"https://news.example/a", "https://news.example/b", imageTag} {
			c.with("Referer", referrer).visitLink("docs").status(302)
		}

		c.awaitText("link?code=docs", "Clicks by hour, newest; clicks 3; visitors 1")
		link := c.get("link?code=docs").has("news.example", "Countries", "mobile", `data-pause="0"`).lacks(imageTag)
		link.clickOn("30 days").has("Clicks by day, newest; clicks 3")
		link.clickOn("Save CSV").has("news.example")
		link.clickOn("Save PNG").has("\x89PNG")
		c.get("link-qr?code=docs").status(200).has("<svg").lacks("<main")
		c.get("link-qr?code=none").status(404)
		c.get("link-traffic").status(200).has("Visits per second")
	}, withMetricsHistory)
}

func TestLinkEditPreservesUnchangedFields(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		const action, rule = "link-update", "device=ios,long_url=https://example.com/?a=1,2"
		client := pb.NewLinksClient(c.conn)
		must(client.Create(t.Context(), &pb.CreateRequest{
			LongUrl: "https://example.com/", Alias: "docs", Title: "old", Tags: []string{"a"}, MaxClicks: new(uint32(5)), Utm: &pb.UTM{Source: "poster"},
		}))

		old := c.get("link-edit?code=docs")
		old.submit(action, "title", "old").status(400).has("no changes")
		old.submit(action, "rules", "planet=mars").status(400).has("planet=mars")
		old.submit(action, "title", "new", "rules", rule, "expires_at", "2030-01-02T03:04", "password", "sesame").status(200).
			has("--expires-in=2030-01-02T03:04:00Z").lacks("sesame").clickOn("Settings").has(rule, `value="2030-01-02T03:04"`)
		old.submit(action, "title", "mine").status(409)
		old.submit(action, "title", "old", "tags", "", "max_clicks", "", "utm.medium", "print", "alias", "guide").status(200)

		l := must(client.Resolve(t.Context(), &pb.ResolveRequest{ShortCode: "guide"}))
		if l.Title != "new" || len(l.Tags) > 0 || l.MaxClicks != nil || l.Utm.Source != "poster" || l.Utm.Medium != "print" || !l.HasPassword || len(l.Rules) != 1 {
			t.Errorf("got %v, want the changes of both editors", l)
		}

		c.get("link-edit?code=guide").submit(action, "utm.source", "", "utm.medium", "", "no_password", "on", "expires_at", "", "rules", "").status(200).
			has("update guide --clear=expires_at --clear=rules --clear=utm --clear=password<")
	})
}

func TestDomainsAreAddedChangedAndDeleted(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		const name = "go.example.com"
		list := c.get("domains").has("no domains yet")
		list.submit("domain-add", "name", "s.example.org", "use", "claim").status(200).has("TXT record")
		domain := list.submit("domain-add", "name", name).submit("domain-update", "not_found_page", "</textarea>"+imageTag, "code_length", "9")
		domain.status(200).has(imageTag, `value="9"`).lacks(imageTag)
		c.post("link-create", "url", "https://example.com/", "alias", "docs", "domain", name).status(200)
		link := domain.clickOn("Links of this domain").clickOn(name + "/docs")

		viewer := c.as("read")
		for _, action := range strings.Fields("link-create link-update link-switch link-takedown link-delete") {
			viewer.post(action, "code", "docs", "domain", name, "title", "x", "_confirmed", "1", "_name", "docs").status(403)
		}
		for _, action := range strings.Fields("domain-add domain-verify domain-update domain-delete") {
			viewer.post(action, "name", name, "_confirmed", "1", "_name", name).status(403)
		}
		link.clickOn("Settings").submit("link-delete").has("--domain="+name).submit("link-delete", "_name", "docs").status(200)
		domain.submit("domain-delete").submit("domain-delete", "_name", name).status(200).has("1 in total", "not verified")
	})
}
