package console

import (
	"encoding/json"
	"fmt"
	"image"
	"image/jpeg"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	// xssPayload is malicious text that is stored wherever the API accepts it.
	xssPayload = `<img src=x onerror=alert(1)>`
	// longName is a long name that browsers cannot wrap, for testing the layout.
	longName = "quarterly_revenue_recognition_export_for_all_subsidiaries_v2"

	plainFlag = `{"state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": %s, "description": %s}`
)

// seed stores the data of a small shop.
func (c *cluster) seed(t *testing.T) {
	c.seedLimits(t)
	c.seedSessions(t)
	c.seedFlags(t)
	c.seedQueues(t)
	c.seedLinks(t)
	c.seedCounters(t)
	c.seedKV(t)
	c.seedNotifications(t)
	c.seedFiles(t)
	c.seedActivity(t)
	c.seedMetrics(t)
	c.seedSuggest(t)
	c.seedAccess(t)

	for round := range 4 {
		c.traffic(t, round)
	}
}

func (c *cluster) seedLimits(t *testing.T) {
	for _, p := range []struct{ name, settings, client string }{
		{"api-free", `"algorithm": "token_bucket", "rate_limit": 20, "time_window": 60, "description": "The free plan"`, "*"},
		{"api-pro", `"algorithm": "token_bucket", "rate_limit": 6000, "time_window": 60, "priority": 10`, "acme"},
		{"login", `"algorithm": "fixed_window", "rate_limit": 5, "time_window": 300, "resource": "/login"`, "*"},
		{longName, `"algorithm": "token_bucket", "rate_limit": 2, "time_window": 3600, "shadow": true, "description": "` + xssPayload + `"`, xssPayload},
	} {
		c.call(t, "POST policies", `{"name": %s, `+p.settings+`}`, p.name)
		c.call(t, "PUT policies/"+p.name+"/clients", `{"client_ids": [%s]}`, p.client)
	}

	c.call(t, "PATCH policies/api-free", `{"rate_limit": 30}`)
}

func (c *cluster) seedSessions(t *testing.T) {
	c.call(t, "PUT session-policies/web", `{"max_sessions": 10, "idle_timeout": 7200, "on_network_change": "flag", "on_device_change": "flag"}`)
	c.call(t, "PUT logout-receivers/chat", `{"url": "http://127.0.0.1:1/logout"}`)

	for i, s := range []struct{ user, kind, device string }{
		{"ann", "web", "Firefox on Linux"},
		{"ann", "mobile", "Pixel 9"},
		{"ann", "web", "Safari on macOS"},
		{"bob", "web", "Edge on Windows"},
		{xssPayload, "web", xssPayload},
	} {
		token := decode[struct{ Token string }](t, c.call(t, "POST sessions",
			`{"user_id": %s, "type": %s, "ip": "192.0.2.7", "device": {"fingerprint": %[3]s, "name": %[3]s}, "attributes": {"plan": "pro", "note": %s}}`,
			s.user, s.kind, s.device, xssPayload)).Token

		switch i {
		case 0, 4:
			c.call(t, "POST sessions/validate", `{"token": %s, "ip": "203.0.113.9", "device": {"fingerprint": "another"}}`, token)
		case 2:
			c.call(t, "POST sessions/logout", `{"token": %s}`, token)
		}
	}
}

func (c *cluster) seedFlags(t *testing.T) {
	for _, keys := range [][]string{{"ann"}, {"ann", "bob", xssPayload}} {
		c.call(t, "PUT segments/shop/testers", `{"keys": %s}`, keys)
	}

	for _, variant := range []string{"off", "on"} {
		c.call(t, "PUT flags/shop/dark-mode", plainFlag, variant, "A dark theme for the shop")
	}

	c.call(t, "PUT flags/shop/dark-mode?env=staging", plainFlag, "on", "A dark theme for the shop")
	for _, share := range []int{10, 50} {
		c.call(t, "PUT flags/shop/checkout", `{"reason": "more users", "state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": "off",
			"description": "Checkout on one page", "owners": ["payments"], "targeting": {"if": [
				{"$ref": "testers"}, "on", {"in": [{"var": "country"}, ["CH", "NO"]]}, "off", {"fractional": [["on", %s], ["off", %s]]}]}}`, share, 100-share)
	}

	c.call(t, "PUT flags/shop/instant-search", `{"state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": "off",
		"prerequisites": [{"flag": "dark-mode", "variant": "on"}],
		"rollout": {"variant": "on", "mode": "linear", "steps": [{"at": %s, "percent": 1}, {"at": %s, "percent": 100}]}}`,
		time.Now().AddDate(0, 0, -2).Truncate(time.Hour), time.Now().AddDate(0, 0, 5).Truncate(time.Hour))

	c.call(t, "PUT flags/shop/"+longName, `{"reason": %[1]s, "state": "ENABLED", "variants": {"a": %[1]s, "off": ""},
		"defaultVariant": "a", "description": %[1]s, "targeting": {"if": [{"==": [{"var": "name"}, %[1]s]}, "off"]}}`, xssPayload)
	c.call(t, "PUT flags/shop/"+url.PathEscape(xssPayload), plainFlag, "off", "")
	c.call(t, "PUT flags/shop/recommendations", plainFlag, "on", "Products that others bought")
	c.call(t, "POST flags/shop/recommendations/kill", `{"reason": "the model is slow"}`)
	c.call(t, "PUT flag-webhooks/shop/chat", `{"url": "http://127.0.0.1:1/flags"}`)
	c.call(t, "PUT experiments/shop/checkout", `{"control": "off", "metrics": ["paid"]}`)

	for i := range 12 {
		unit := fmt.Sprint("user-", i)
		c.call(t, "POST experiments/shop/checkout/exposures", `{"unit": %s, "variant": %s}`, unit, []string{"on", "off"}[i%2])
		if i%4 != 1 {
			c.call(t, "POST experiments/shop/checkout/conversions", `{"unit": %s, "metric": "paid"}`, unit)
		}
	}
}

func (c *cluster) seedCounters(t *testing.T) {
	c.call(t, "PUT counters/stock/lamp", `{"value": "9007199254740993"}`)
	c.call(t, "POST counters/"+longName+"/add", `{"ttl": 86400}`)
	c.call(t, "POST counters/"+url.PathEscape(xssPayload)+"/add", `{"delta": -1}`)
}

func (c *cluster) seedKV(t *testing.T) {
	c.call(t, "PUT kv/"+longName, `{"value": "1", "ttl": 86400}`)
	c.call(t, "PUT kv/"+url.PathEscape(xssPayload), `{"value": %s}`, xssPayload)
	c.call(t, "PUT kv/@1/logo~FF", `{"binary_value": "AP8="}`)
}

func (c *cluster) seedNotifications(t *testing.T) {
	for _, id := range []string{"welcome", longName, xssPayload} {
		c.call(t, "PUT templates/"+url.PathEscape(id), `{"channels": ["in_app", "email"], "content": [{"title": %s}], "variants": [{"name": "a"}, {"name": "b"}]}`, xssPayload)
		c.call(t, "POST notifications/send", `{"template_id": %s, "user_ids": ["ann", %s]}`, id, xssPayload)
		c.call(t, "POST notifications/send", `{"template_id": %s, "user_ids": ["ann"], "cron": "@yearly"}`, id)
	}
	c.call(t, "POST notification-suppressions", `{"suppressions": [{"address": "old@example.com", "detail": %s}]}`, xssPayload)
}

func (c *cluster) seedFiles(t *testing.T) {
	var thumbnail strings.Builder
	check(t, jpeg.Encode(&thumbnail, image.NewGray(image.Rect(0, 0, 64, 48)), nil))

	for _, space := range []string{"photos", longName, xssPayload} {
		path := "spaces/" + url.PathEscape(space)
		c.call(t, "PUT "+path, `{"steps": ["text"]}`)
		resp := c.call(t, "POST "+path+"/files?name="+url.QueryEscape(xssPayload)+"&owner="+url.QueryEscape(longName), "some text")
		file := "files/" + decode[map[string]any](t, resp)["file_id"].(string)
		c.call(t, "PUT "+file+"/derived/thumbnail.jpg", strings.ReplaceAll(thumbnail.String(), "%", "%%"))
		c.call(t, "PATCH "+file, `{"tags": ["paid"], "metadata": {"note": %s}}`, xssPayload)
		c.call(t, "POST "+file+"/steps/text", `{"state": "failed", "reason": %s}`, xssPayload)
	}
}

func (c *cluster) seedActivity(t *testing.T) {
	lines := []string{"no event"}
	for i := range 40 {
		at := time.Now().Add(-time.Duration(i*i) * 5 * time.Minute).Format(time.RFC3339)
		user := []string{"ann", longName, xssPayload}[i%3]
		lines = append(lines,
			fmt.Sprintf(`{"type": "page", "anonymousId": "d%d", "timestamp": %q, "properties": {"path": "/pricing"}}`, i, at),
			fmt.Sprintf(`{"type": "identify", "anonymousId": "d%d", "userId": %q, "timestamp": %q, "traits": {"note": %q}}`, i/2, user, at, xssPayload))
	}

	body, err := json.Marshal(map[string]any{"lines": lines})
	check(t, err)

	for _, project := range []string{"shop", longName, xssPayload} {
		path := "activity/" + url.PathEscape(project)
		c.call(t, "PUT "+path, `{"drop_properties": ["email"]}`)
		c.call(t, "POST "+path+"/import", strings.ReplaceAll(string(body), "%", "%%"))
	}
}

func (c *cluster) seedSuggest(t *testing.T) {
	c.call(t, "PUT suggest/shop/settings", `{"profiles": [{"name": "usual"}, {"name": "calm", "trending": 0}]}`)
	c.call(t, "POST suggest/shop/phrases", `{"phrases": [{"text": "MacBook Air", "weight": 90, "category": "laptops"}, {"text": "Macaroni"}, {"text": %s}]}`, xssPayload)
	for i := range 30 {
		c.call(t, "POST suggest/shop/events", `{"events": [{"type": "clicked", "text": "Macaroni", "user": "u%s", "position": 2}, {"type": "searched", "text": %s}]}`, i, xssPayload)
	}
	c.call(t, "PUT suggest/shop/rules/launch", `{"action": "pin", "prefix": "mac", "text": %s}`, xssPayload)
}

func (c *cluster) seedMetrics(t *testing.T) {
	var lines strings.Builder
	for minute := range 60 {
		for i, room := range []string{"kitchen", longName, xssPayload} {
			fmt.Fprintf(&lines, "heat{room=%q} %d %d\n", room, 20+10*i+minute%7, time.Now().Add(-time.Duration(minute)*time.Minute).UnixMilli())
		}
	}

	c.call(t, "POST import/prometheus", strings.ReplaceAll(lines.String(), "%", "%%"))
	const rules = `[{alert: Hot, expr: 'last_over_time(heat[1d]) > 25', annotations: {summary: 'It is hot in {{ $labels.room }}'}}, {record: warmest, expr: max(heat)}]`
	c.call(t, "PUT metric-rules/house", `{"yaml": "groups: [{name: rooms, rules: `+rules+`}]"}`)
}

func (c *cluster) seedQueues(t *testing.T) {
	c.processTask(t, "mail", "fail", `, "error": "550 mailbox unavailable: `+xssPayload+`", "permanent": true`)
	c.processTask(t, "mail", "fail", `, "error": "dial tcp 192.0.2.25:587: i/o timeout", "retry_after": 3600`)
	c.processTask(t, "mail", "complete", `, "result": {"message_id": 9007199254740993}`)
	c.processTask(t, "mail", "extend", `, "lease_seconds": 3600`)
	c.call(t, "POST queues/mail/tasks:batch", `{"tasks": [{"type": "receipt", "priority": 1}, {"type": "welcome"}, {"type": "digest", "delay": 7200}]}`)
	c.call(t, "POST queues/"+longName+"/tasks", `{"type": "export"}`)
	c.call(t, "POST queues/"+longName+"/pause", `{}`)
	c.call(t, "POST workflows", `{"workflow_id": "order-17", "tasks": [{"name": "charge", "queue": "billing", "payload": {"cents": 1999}},
		{"name": "pack", "queue": "warehouse"}, {"name": "ship", "queue": "warehouse", "depends_on": ["charge", "pack"]}]}`)

	for _, name := range []string{"nightly-report", "cleanup"} {
		c.call(t, "PUT schedules/"+name, `{"cron": "30 2 * * *", "zone": "Europe/Berlin", "queue": "reports", "payload": %s}`, xssPayload)
	}

	c.call(t, "POST schedules/cleanup/pause", `{}`)
}

// processTask enqueues a task in a queue that has no ready tasks, leases it, and calls verb (such as "fail") on it. fields is
// appended to the JSON body of that call.
func (c *cluster) processTask(t *testing.T, queue, verb, fields string) {
	c.call(t, "POST queues/"+queue+"/tasks", `{"type": "send", "payload": {"order": 9007199254740993, "name": %s}}`, xssPayload)
	leased := c.call(t, "POST queues/"+queue+"/lease", `{"worker_id": "worker-1", "lease_seconds": 3600}`)
	for _, task := range decode[struct{ Tasks []map[string]any }](t, leased).Tasks {
		c.call(t, fmt.Sprintf("POST tasks/%s/%s", task["task_id"], verb), `{"lease_token": %s`+fields+`}`, task["lease_token"])
	}
}

// addDeadTasks creates n dead tasks: it enqueues tasks with a single attempt and lets their leases expire. n must be a multiple
// of 500.
func (c *cluster) addDeadTasks(t *testing.T, queue, taskType string, n int) {
	const batch = 500
	for range n / batch {
		c.call(t, "POST queues/"+queue+"/tasks:batch", `{"tasks": %s}`, slices.Repeat([]map[string]any{{"type": taskType, "max_attempts": 1}}, batch))
	}

	for c.queue(t, queue).Depth.Ready > 0 {
		c.call(t, "POST queues/"+queue+"/lease", `{"max": %s, "lease_seconds": 1}`, batch)
	}
}

func (c *cluster) seedLinks(t *testing.T) {
	c.call(t, "POST links", `{"alias": "sale", "long_url": "https://shop.example.com/sale", "title": "Spring sale", "tags": ["spring"], "user_id": "ann"}`)
	c.call(t, "POST links", `{"alias": "report", "long_url": %s, "title": %[2]s, "user_id": %[2]s}`, "https://example.com/"+longName+"?q="+xssPayload, xssPayload)
	c.call(t, "POST links", `{"alias": "winter", "long_url": "https://shop.example.com/winter", "active": false, "max_clicks": 1000}`)
	c.call(t, "POST links", `{"alias": "prize", "long_url": "https://prize.example.net/"}`)
	c.call(t, "POST links/prize/takedown", `{"reason": "phishing"}`)
	c.call(t, "POST link-domains", `{"name": "go.example.com"}`)
}

func (c *cluster) seedAccess(t *testing.T) {
	c.newKey(t, "storefront", "", "write:sessions", "read:flags:shop/*")
	bob := &cluster{n1: c.n1, key: c.newKey(t, "bob-laptop", "bob", "admin")}
	c.call(t, "POST protections", `{"kind": "policy", "pattern": "login"}`)
	bob.try(t, "PATCH policies/login", `{"rate_limit": 50}`) // creates a pending approval request
}

// traffic makes some calls of each data type, for charts and rankings.
func (c *cluster) traffic(t *testing.T, round int) {
	for _, client := range []string{"acme", "crawler-7", "crawler-7", xssPayload} {
		c.try(t, "POST ratelimit/check", withJSON(`{"client_id": %s, "weight": 20}`, []any{client}))
	}

	c.call(t, "POST sessions", `{"user_id": %s, "type": "mobile"}`, fmt.Sprint("user-", round%5))
	c.call(t, "POST flag-sets/shop/usage", `{"served": [{"key": "checkout", "variant": "on", "count": 120}, {"key": "checkout", "variant": "off", "count": 95}]}`)
	c.processTask(t, "thumbnails", "complete", "")

	agents := []string{
		"Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
		"Mozilla/5.0 (iPhone; CPU iPhone OS 18_0 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/18.0 Mobile/15E148 Safari/604.1",
	}

	for i, referrer := range []string{"https://news.example.org/today", xssPayload, "https://mail.example.net/" + xssPayload} {
		_, err := c.send("GET", "/sale", "", "Referer", referrer, "User-Agent", agents[i%2])
		check(t, err)
	}
}
