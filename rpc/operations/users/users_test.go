package users_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// cluster has a space, a project and an index for each of the tenants shop and bank.
type cluster struct {
	*servetest.Cluster
	t *testing.T
}

var containers = []string{"shop%2Fa", "bank%2Fa"}

// everything is the number of records in each type after store.
var everything = map[string]int{"sessions": 1, "links": 1, "notifications": 1, "files": 2, "activity": 2, "suggest": 2}

func withCluster(t *testing.T, test func(*cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{servetest.New(t, nil, all.Types...), t}
		defer c.Close()

		for _, name := range containers {
			c.must("PUT", "spaces/"+name, "{}")
			c.must("PUT", "activity/"+name, `{"partitions": 2}`)
			c.must("PUT", "suggest/"+name+"/settings", "{}")
		}
		test(c)
	})
}

func (c *cluster) must(method, path, body string, headers ...string) map[string]any {
	c.t.Helper()
	status, resp := c.REST(method, "/api/v1/"+path, body, headers...)
	if status >= http.StatusBadRequest {
		c.t.Fatalf("%s %s: got %d %v, want success", method, path, status, resp)
	}
	return resp
}

func quote(v any) string {
	text, _ := json.Marshal(v)
	return string(text)
}

// writes returns the method, path and body of requests that store one record of a user in each type and container.
func writes(user string) [][3]string {
	list := [][3]string{
		{"POST", "sessions", `{"user_id": ` + quote(user) + `}`},
		{"POST", "links", `{"long_url": "https://a.example", "password": "open sesame", "user_id": ` + quote(user) + `}`},
		{"PUT", "users/" + url.PathEscape(user) + "/profile", `{"email": "someone@example.com"}`},
	}

	for _, name := range containers {
		event := `{"type": "track", "event": "Paid", "messageId": "m1", "userId": ` + quote(user) + `}`
		list = append(list,
			[3]string{"POST", "spaces/" + name + "/files?owner=" + url.QueryEscape(user), "content"},
			[3]string{"POST", "activity/" + name + "/import", `{"lines": [` + quote(event) + `]}`},
			[3]string{"PUT", "suggest/" + name + "/users/" + url.PathEscape(user), `{"categories": ["books"]}`},
		)
	}
	return list
}

func (c *cluster) store(user string) {
	c.t.Helper()
	for _, w := range writes(user) {
		c.must(w[0], w[1], w[2])
	}
}

// wantRecords checks the number of a user's records in each type that has any.
func (c *cluster) wantRecords(user string, want map[string]int) {
	c.t.Helper()
	got := make(map[string]int)
	for _, entry := range c.must("GET", "users/"+url.PathEscape(user), "")["types"].([]any) {
		if typ := entry.(map[string]any); typ["records"] != 0.0 {
			got[typ["type"].(string)] = int(typ["records"].(float64))
		}
	}

	if !maps.Equal(got, want) {
		c.t.Errorf("%q has the records %v, want %v", user, got, want)
	}
}

// export returns the data of all of a user's records.
func (c *cluster) export(user string) (data []any) {
	c.t.Helper()
	for token := ""; ; {
		page := c.must("GET", "users/"+user+"/export?page_token="+token, "")
		for _, record := range page["records"].([]any) {
			data = append(data, record.(map[string]any)["data"])
		}

		if token = page["next_page_token"].(string); token == "" {
			return data
		}
	}
}

func TestExportHasTheAttributesOfEverySession(t *testing.T) {
	withCluster(t, func(c *cluster) {
		const count = 40 // several pages of sessions
		for i := range count {
			c.must("POST", "sessions", fmt.Sprintf(`{"user_id": "ann", "attributes": {"cart": "item-%d"}}`, i))
		}

		text := quote(c.export("ann"))
		for i := range count {
			if n := strings.Count(text, fmt.Sprintf(`"item-%d"`, i)); n != 1 {
				c.t.Errorf("the export has the attributes of session %d %d times, want once", i, n)
			}
		}
	})
}

func TestExportHasOnlyTheVariablesThatAreForTheUserAlone(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.must("PUT", "templates/note", `{"channels": ["in_app"], "content": [{"body": "{{.text}}"}]}`)
		for _, when := range []string{`"cron": "@yearly"`, `"scheduled_at": "2000-02-01T00:00:00Z"`} {
			for users, text := range map[string]string{`["ann"]`: "personal", `["ann", "bob"]`: "shared", `["eve"]`: "foreign"} {
				const send = `{"template_id": "note", "user_ids": %s, "variables": {"text": %q}, %s}`
				c.must("POST", "notifications/send", fmt.Sprintf(send, users, text, when))
			}
		}

		c.wantRecords("ann", map[string]int{"notifications": 4})
		text := quote(c.export("ann"))
		if strings.Count(text, `"personal"`) != 2 || strings.Contains(text, "shared") || strings.Contains(text, "foreign") {
			c.t.Errorf("got %s, want only the variables of the two jobs for ann alone", text)
		}

		c.must("DELETE", "users/ann?types=notifications", "")
		c.wantRecords("ann", nil)
		c.wantRecords("bob", map[string]int{"notifications": 2})
	})
}

func TestErasureCoversAllTypesAndContainersOfOneUser(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.store("ann")
		c.store("anna")
		c.wantRecords("ann", everything)

		c.must("DELETE", "users/ann?types=sessions,autocomplete&types=links", "")
		c.wantRecords("ann", map[string]int{"notifications": 1, "files": 2, "activity": 2})

		if resp := c.must("DELETE", "users/ann?types=all", ""); len(resp["types"].([]any)) != len(everything) {
			c.t.Errorf("got %v, want a result for each type", resp)
		}
		c.wantRecords("ann", nil)
		c.wantRecords("anna", everything)
	})
}

func TestRejectedErasureErasesNothing(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.store("ann")
		for _, test := range []struct {
			grants, query string
			want          int
		}{
			{"admin", "", 400},
			{"admin", "?types=", 400},
			{"admin", "?types=sessions,", 400},
			{"admin", "?types=all,flags", 400},
			{"read", "?types=all", 403},
			{"write:sessions", "?types=all", 403},
			{"write:sessions read:files", "?types=sessions,files", 403},
			{"admin:*:shop/*", "?types=files,links", 403},
		} {
			client := c.As(servetest.Principal(c.t, "key", strings.Fields(test.grants)...))
			if status, resp := client.REST("DELETE", "/api/v1/users/ann"+test.query, ""); status != test.want {
				c.t.Errorf("%+v: got %d %v", test, status, resp)
			}
		}
		c.wantRecords("ann", everything)
	})
}

func TestTenantReachesOnlyItsOwnContainers(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.store("shop/ann")
		shop := c.As(servetest.Principal(c.t, "shop", "write:*:shop/*"))
		for _, call := range [][2]string{{"GET", ""}, {"GET", "/export"}, {"DELETE", "?types=all"}} {
			status, resp := shop.REST(call[0], "/api/v1/users/shop%2Fann"+call[1], "")
			text := quote(resp)
			saysRestricted := strings.Count(text, `"restricted":true`) == 3 || strings.Contains(text, `["files","activity","suggest"]`)
			if status != http.StatusOK || strings.Contains(text, "bank") || !saysRestricted {
				c.t.Errorf("%v: got %d %s, want three restricted types and nothing of the bank", call, status, text)
			}
		}
		c.wantRecords("shop/ann", map[string]int{"files": 1, "activity": 1, "suggest": 1})
	})
}

func TestRetainedFileFailsTheErasureAfterTheRestIsErased(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.store("ann")
		id := c.must("POST", "spaces/shop%2Fa/files?owner=ann", "invoice")["file_id"].(string)
		c.must("PATCH", "files/"+id, `{"retain_until": "2010-01-01T00:00:00Z"}`)

		status, resp := c.REST("DELETE", "/api/v1/users/ann?types=all", "")
		detail := fmt.Sprint(resp["detail"])
		if status != http.StatusConflict || !strings.Contains(detail, "files: not erased") || !strings.Contains(detail, "links: erased") {
			c.t.Errorf("got %d %v, want 409 with the result of each type", status, resp)
		}
		c.wantRecords("ann", map[string]int{"files": 1})
	})
}

func TestErasureRemovesTheUserFromTheReadersOfOtherFiles(t *testing.T) {
	withCluster(t, func(c *cluster) {
		id := c.must("POST", "spaces/shop%2Fa/files?owner=bob", "plan")["file_id"].(string)
		c.must("PATCH", "files/"+id, `{"readers": ["ann", "eve"]}`)
		c.wantRecords("ann", map[string]int{"files": 1})
		if got, want := quote(c.export("ann")), `[{"file_id":"`+id+`","space":"shop/a"}]`; got != want {
			c.t.Errorf("the export has %s, want %s", got, want)
		}

		c.must("DELETE", "users/ann?types=files", "")
		if got := quote(c.must("GET", "files/"+id, "")["readers"]); got != `["eve"]` {
			c.t.Errorf("the readers are %s, want only eve", got)
		}
	})
}

func TestInterruptedErasureCanBeRepeated(t *testing.T) {
	for _, headers := range [][]string{nil, {"Idempotency-Key", "once"}} {
		withCluster(t, func(c *cluster) {
			c.store("ann")

			// The first step of a request with a key only records the key.
			c.BeforeStep(2, func(shard uint32) { c.Shard(shard).FailNext(servetest.ResponseLost) })
			status, resp := c.REST("DELETE", "/api/v1/users/ann?types=activity", "", headers...)
			if status != http.StatusGatewayTimeout || !strings.Contains(fmt.Sprint(resp["detail"]), "activity: not erased") {
				c.t.Fatalf("got %d %v, want an unknown outcome that names the type", status, resp)
			}

			c.must("DELETE", "users/ann?types=activity", "", headers...)
			c.wantRecords("ann", map[string]int{"sessions": 1, "links": 1, "notifications": 1, "files": 2, "suggest": 2})
		})
	}
}

func TestRetryWithTheSameKeyDoesNotEraseNewData(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.store("ann")
		c.must("DELETE", "users/ann?types=all", "", "Idempotency-Key", "once")
		c.wantRecords("ann", nil)

		c.must("POST", "sessions", `{"user_id": "ann"}`)
		c.must("DELETE", "users/ann?types=all", "", "Idempotency-Key", "once")
		c.wantRecords("ann", map[string]int{"sessions": 1})
	})
}

func TestIDIsNeverAnAnonymousID(t *testing.T) {
	withCluster(t, func(c *cluster) {
		lines := []string{`{"type": "page", "anonymousId": "phone"}`, `{"type": "identify", "anonymousId": "phone", "userId": "ann"}`}
		c.must("POST", "activity/shop%2Fa/import", `{"lines": `+quote(lines)+"}")
		c.wantRecords("phone", nil)

		c.must("DELETE", "users/phone?types=all", "")
		c.wantRecords("ann", map[string]int{"activity": 3}) // two events and the device
	})
}

func TestExportHasEveryRecordOnceAcrossPages(t *testing.T) {
	withCluster(t, func(c *cluster) {
		c.store("ann")
		const events = 2500
		var lines []string
		for i := range events {
			lines = append(lines, fmt.Sprintf(`{"type": "page", "userId": "ann", "messageId": "e%d", "properties": {"text": "%0200d"}}`, i, i))
			if len(lines) == 500 {
				c.must("POST", "activity/bank%2Fa/import", `{"lines": `+quote(lines)+"}")
				lines = nil
			}
		}

		seen := make(map[string]bool)
		records, pages := 0, 0
		for token := ""; pages == 0 || token != ""; pages++ {
			page := c.must("GET", "users/ann/export?page_token="+token, "")
			for _, record := range page["records"].([]any) {
				seen[quote(record)] = true
				records++
			}
			token = page["next_page_token"].(string)
		}

		if want := events + 9; records != want || len(seen) != want || pages < 3 {
			c.t.Errorf("got %d records, %d of them distinct, on %d pages; want %d on at least 3 pages", records, len(seen), pages, want)
		}
		if status, _ := c.REST("GET", "/api/v1/users/ann/export?page_token=wrong", ""); status != http.StatusBadRequest {
			c.t.Errorf("a malformed page token got %d, want 400", status)
		}
	})
}

func TestAllTypesAcceptTheSameNewIDs(t *testing.T) {
	withCluster(t, func(c *cluster) {
		for _, user := range []string{"a/export", "a.b@example.com", "Ü %2F?&#:", strings.Repeat("x", 256)} {
			c.store(user)
			c.wantRecords(user, everything)
			c.must("DELETE", "users/"+url.PathEscape(user)+"?types=all", "")
			c.wantRecords(user, nil)
		}

		for _, user := range []string{"a*", "a\tb", "a\x00b", strings.Repeat("x", 257)} {
			for _, w := range writes(user) {
				c.REST(w[0], "/api/v1/"+w[1], w[2])
			}
			c.wantRecords(user, nil)
		}
	})
}

func TestIDsThatPredateTheRuleStayErasable(t *testing.T) {
	withCluster(t, func(c *cluster) {
		for _, user := range []string{"..", "a*", "a\nb", strings.Repeat("x", 512)} {
			create := &sessions.CreateRequest{User: sessions.NewUserKey(routing.Slot(user), user), Kind: sessions.Web, AccessTTL: 3600_000}
			call := fsm.Call{Type: sessions.TypeID, Op: sessions.OpCreate, Body: create.Append(nil)}
			if _, err := c.Do(c.t.Context(), c.ShardForKey(user).ID, []fsm.Call{call}); err != nil {
				c.t.Fatal(err)
			}

			path := "users/" + strings.ReplaceAll(url.PathEscape(user), ".", "%2E")
			before := len(c.must("GET", path+"/export", "")["records"].([]any))
			c.must("DELETE", path+"?types=all", "")
			if after := len(c.must("GET", path+"/export", "")["records"].([]any)); before != 1 || after != 0 {
				c.t.Errorf("%q has %d records before the erasure and %d after it, want 1 and 0", user, before, after)
			}
		}
	})
}
