package console_test

import "testing"

func TestCounterChangeSearchDelete(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		list := c.get("counters").status(200).has("no counters yet")
		list.submit("counter-change", "key", "stock", "number", "many").status(400).has(`value="many"`)
		list.submit("counter-change", "key", "stock", "how", "set", "number", "-9223372036854775807").has("is now -9,223,372,036,854,775,807")
		list.submit("counter-change", "key", "stock", "number", "-2").status(409).has("64 bits")
		list.submit("counter-change", "key", imageTag, "number", "1", "ttl", "1h").has("is now 1", "--ttl=1h0m0s --delta=1").lacks(imageTag)

		list.submit("counter-change", "key", "stock", "how", "create", "number", "5").has("already exists", "--if-absent")
		list.submit("counter-expire", "key", "stock", "ttl", "1h").has("stock expires in 1 h")
		list.submit("counter-expire", "key", "stock").has("stock does not expire", "--persist")
		list.submit("counter-expire", "key", "missing").status(400).has("does not exist")

		list.submit("counter-change", "key", "likes/1", "how", "keep", "number", "5").has("is now 5", "--keep-ttl")
		c.get("counters?prefix=likes").submit("counter-delete-prefix").has("other pages").submit("counter-delete-prefix").has("Counters deleted: 1")

		c.get("search?q=sto").has("counters?prefix=stock")
		c.get("counters?prefix=x").has("No counter matches")
		c.as("read:counters:other*").get("counters").status(200).lacks("stock")
		c.as("read:counters").get("counters").has("stock").lacks("counter-delete", "counter-change")
		c.get("counters?prefix=stock").submit("counter-delete").has("0 afterwards").submit("counter-delete").has("Deleted stock", "No counter matches")
	})
}
