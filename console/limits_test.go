package console_test

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"mime/multipart"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
)

func TestLimitPolicyCreateEditDelete(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("limits").status(200).has("no policies yet")
		c.get("limit-edit").submit("limit-create", "name", "api", "rate_limit", "4294967297").status(400).has(`value="4294967297"`)
		created := c.get("limit-edit").submit("limit-create", "name", "api", "rate_limit", "10", "time_window", "60", "description", imageTag).
			status(200).has("policy create --name=api --rate=10 --window=60", "No client is assigned", imageTag).lacks("<img")
		created.submit("limit-assign").status(200).lacks("No client is assigned")

		editor := c.get("limit-edit?policy=api").golden("limit-edit")
		saved := editor.submit("limit-save", "rate_limit", "20", "burst_capacity", "10").has("- Rate: 10", "+ Rate: 20").submit("limit-save").status(200)
		if p := must(limitspb.NewPoliciesClient(c.conn).GetPolicy(t.Context(), &limitspb.GetPolicyRequest{PolicyId: "api"})); p.BurstCapacity != 20 {
			t.Errorf("BurstCapacity = %d, want the new rate, 20", p.BurstCapacity)
		}
		editor.submit("limit-save", "rate_limit", "30").status(409).has(`value="30"`).submit("limit-save", "rate_limit", "30").status(409)
		saved.has("20 per 1m").submit("limit-set").has("10 per 1m") // undo
		c.get("limit?policy=api").submit("limit-set").has("policy update api --shadow=true", "Enforce")
		c.post("limit-set", "policy", "api", "rollout_percent", "0").has("0% of clients")
		c.get("limit-history?policy=api").status(200).has("- Shadow: false", "+ Shadow: true", "Restore").lacks("<img")
		c.post("limit-set", "policy", "api", "algorithm", "fixed_window", "calendar", "day", "time_window", "").has("10 per calendar day")

		viewer := c.as("read")
		viewer.get("limit?policy=api").status(200).lacks("limit-set")
		for _, action := range strings.Fields("create save set delete assign unassign reset try") {
			viewer.post("limit-"+action, "policy", "api", "client_id", "a", "take", "1", "_confirmed", "1", "_name", "api").status(403)
		}
		c.as("admin:limits:acme/*").get("limits").status(200).lacks("policy=api")
		c.get("search?q=ap").has("limit?policy=api")
		c.get("limit?policy=api").submit("limit-delete").submit("limit-delete", "_name", "api").has("no policies yet")
	})
}

func TestDeniedClientIsListedAndCanBeReset(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.post("limit-create", "name", "api", "rate_limit", "1", "time_window", "86400", "resource", "/a/*").status(200)
		c.post("limit-assign", "policy", "api", "clients", "*").status(200)
		request := []string{"client_id", imageTag, "resource", "/a/b"}
		c.get("limit-check").submit("limit-try", request...).status(200).has(">Allowed<", "--peek")

		for range 50 {
			must(limitspb.NewLimitsClient(c.conn).Check(t.Context(), &limitspb.CheckRequest{ClientId: imageTag, Resource: "/a/b"}))
			time.Sleep(time.Second)
		}

		list := c.get("limits").status(200).has(imageTag, ">49<").lacks("<img")
		if !regexp.MustCompile(`num bad">(1|1\.0\d|0\.9\d*)<`).MatchString(list.body) {
			t.Errorf("want about one denial per second:\n%s", list.main())
		}

		c.get("limit-denied?q=%3C").has(">49<")
		c.get("limit-denied?q=z").has("No denials")
		c.get("limit-check").submit("limit-try", request...).has(">Denied<").lacks("<img")
		c.get("limit-client").status(200)
		c.get("limit-subject?policy=api&client="+url.QueryEscape(imageTag)).has(">denies<").lacks("<img").golden("limit-client").
			submit("limit-reset").has("Limits reset: 1", ">allows<")
	}, withMetricsHistory)
}

func TestLimitAssignmentsAreFilteredAcrossPages(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.post("limit-create", "name", "api", "rate_limit", "1", "time_window", "1")
		var ids strings.Builder
		for i := range 1000 {
			fmt.Fprintf(&ids, "c%03d\r\n", i)
		}

		list := c.get("limit-clients?policy=api").submit("limit-assign", "clients", ids.String()).has("1,000", "cursor=c049")
		list.submit("limit-assign", "clients", "-x\nz", "blocked", "true").has("policy assign --block=true -- api -x z")
		c.get("limit-clients?policy=api&q=c9").has("cursor=c949").lacks("c950")
		c.get("limit-clients?policy=api&only=blocked").has(">-x<", ">z<").lacks("c000").submit("limit-unassign").has(">z<").lacks(">-x<")
	})
}

func TestLogReplayEnforcesUploadLimits(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		upload := func(c *site, name, log string) *reply {
			var body bytes.Buffer
			w := multipart.NewWriter(&body)
			must(io.WriteString(must(w.CreateFormFile("log", name)), log))
			must(0, w.Close())
			return c.with("Content-Type", w.FormDataContentType()).
				do("POST", "limit-replay?_back=limit-draft&algorithm=fixed_window&rate_limit=2&time_window=60&key=user-agent", body.String())
		}

		zipped := func(text string, times int) string {
			var b bytes.Buffer
			w := gzip.NewWriter(&b)
			must(io.WriteString(w, text))
			must(0, w.Close())
			return strings.Repeat(b.String(), times)
		}

		line := `192.0.2.1 - - [17/May/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 1 "-" "` + imageTag + "\"\n"
		upload(c, "a.log", strings.Repeat(line, 5)+"junk").status(200).has("3 <small>60%", imageTag).lacks("<img").golden("limit-replay")
		upload(c, "a.gz", zipped(strings.Repeat(line, 1000), 101)).status(400).has("more than 100,000 requests")
		upload(c, "a.gz", zipped(strings.Repeat("x", 1<<18)+"\n", 200)).status(400).has("more than 32 MiB")
		upload(c, "a.gz", zipped(strings.Repeat("x\n", 1000), 201)).status(400).has("more than 200,000 lines")
		upload(c, "a.log", "junk").status(400).has("Combined Log Format")
		upload(c.as("read:links"), "a.log", line).status(403)
	})
}
