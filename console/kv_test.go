package console_test

import "testing"

func TestKVEntryIsSetShownOnRequestAndDeleted(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		list := c.get("kv").status(200).has("no entries yet", "20 GiB")
		list.submit("kv-set", "key", "@99/x").status(400).has(`value="@99/x"`)
		list.submit("kv-set", "key", "sess:1", "value", "secret"+imageTag, "ttl", "1h").has("Saved the entry", "--ttl=1h0m0s", "sess:1").lacks("secret&")
		c.get("kv").submit("kv-show").has("secret&").lacks(imageTag)
		c.get("search?q=sess").lacks("sess:1")

		c.get("kv?prefix=x").has("No entry matches")
		c.as("read:kv:other*").get("kv").status(200).lacks("sess:1", "Quota")
		c.as("read:kv").get("kv").has("sess:1", "kv-show").lacks("kv-delete", "kv-set", "kv-quota")

		stale := c.get("kv")
		stale.submit("kv-delete").has("sess:1").submit("kv-delete").has("Deleted the entry").lacks("sess:1")
		list.submit("kv-set", "key", "sess:12", "value", "other")
		stale.submit("kv-show").status(404).has("has expired or was deleted")
	})
}

func TestKVQuotaIsChanged(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.get("kv").submit("kv-quota", "quota", "much").status(400).has(`value="much"`)
		c.get("kv").submit("kv-quota", "quota", "3GiB").has("holdfast kv quota 3GiB", "3 GiB")
	})
}
