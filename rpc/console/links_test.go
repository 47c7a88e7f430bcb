package console_test

import "testing"

func TestLinksAreCreatedListedAndDeleted(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		list := c.get("links").status(200).has("no links yet")
		list.submit("link-create", "url", "ftp:x").status(400).has(`value="ftp:x"`)
		c.as("read").post("link-create", "url", "https://example.com/").status(403)
		list = list.submit("link-create", "url", "https://example.com/", "alias", "docs").status(200).golden("links")
		list.submit("link-delete").submit("link-delete", "_name", "docs").has("Deleted docs", "no links yet")
	})
}
