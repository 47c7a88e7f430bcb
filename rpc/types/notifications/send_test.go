package notifications

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestInvalidRequestsAreRejectedWithSpecificErrors(t *testing.T) {
	withInbox(t, func(n *node) {
		const send = `{"template_id": "note", "user_ids": ["ann"], "variables": {"text": "x"}, `
		for body, text := range map[string]string{
			`{"template_id": "note", "user_ids": ["ann"]}`:                                           `no variable "text"`,
			`{"template_id": "note", "user_ids": ["ann"], "variables": {"text": null}}`:              `no variable "text"`,
			`{"template_id": "note", "user_ids": ["ann"], "variables": {"text": 12345678901234567}}`: "would be rounded",
			`{"template_id": "note", "user_ids": [""], "variables": {"text": "x"}}`:                  "no valid entry",
			send + `"cron": "@daily", "local_time": "2000-01-02T09:00"}`:                             "only one of",
			send + `"local_time": "1999-01-02T09:00"}`:                                               "still in the future",
			send + `"zone": "Europe/Berlin"}`:                                                        "only for cron",
			send + `"cron": "@daily", "zone": "Local"}`:                                              "IANA",
			send + `"channels": ["fax"]}`:                                                            "use push",
		} {
			n.wantError(400, text, "POST", "/notifications/send", body)
		}

		for _, segment := range []string{`{}`, `{"filter_type": "user_list"}`, `{"filter_type": "all_users", "user_list": ["ann"]}`, `{"filter_type": "criteria", "criteria": {"plan": []}}`} {
			n.wantError(400, "", "POST", "/notifications/bulk", `{"template_id": "note", "variables": {"text": "x"}, "user_segment": `+segment+`}`)
		}

		n.wantError(400, "content[0].body:2", "PUT", "/templates/t", `{"channels": ["in_app"], "content": [{"body": "Hello\n{{nope .x}}"}]}`)
		n.wantError(400, "must not contain *", "POST", "/users/a*/inbox/ticket", "{}")
	})
}

func TestSendSkipsInvalidRecipientAndDeliversToOthers(t *testing.T) {
	withMail(t, func(n *node, relay *mailServer) {
		resp := n.call("POST", "/notifications/send", `{"template_id": "mail", "user_ids": ["ann", "", "stranger", "ann"], "variables": {"text": "x"}}`)
		n.settle()
		status := n.status(resp["job_id"].(string))
		n.want("rejected", at(resp, "rejected.0.index"), 1)
		n.want("recipients, sent and skipped", []any{status["total_recipients"], at(status, "deliveries.0.sent"), at(status, "deliveries.0.skipped")}, "[2 1 1]")
		n.want("mails", len(relay.mails.all()), 1)
	})
}

func TestReusedKeyHasTheSameOutcomeForAllUsers(t *testing.T) {
	withInbox(t, func(n *node) {
		send := func(user, text string) (int, object) {
			body := `{"template_id": "note", "user_ids": ["` + user + `"], "variables": {"text": "` + text + `"}}`
			return n.REST("POST", "/api/v1/notifications/send", body, "Idempotency-Key", "k", "Idempotency-TTL", "60")
		}

		send("ann", "x")
		for _, user := range []string{"ann", "bob"} {
			status, _ := send(user, "y")
			n.want("the status for "+user+" while the key lasts", status, 409)
		}

		for _, user := range []string{"ann", "bob", "ann"} {
			n.advance(time.Hour)
			status, _ := send(user, "y")
			n.want("the status for "+user+" after the key has expired", status, 200)
		}

		n.settle()
		n.want("the inbox of ann", n.inbox("ann"), "[x y]")
		n.want("the inbox of bob", n.inbox("bob"), "[y]")
	})
}

func TestInterruptedPutProviderReturnsTheStoredSecret(t *testing.T) {
	for lastFrame := 1; lastFrame <= 3; lastFrame++ {
		withInbox(t, func(n *node) {
			put := func(ctx context.Context, key string) (*pb.Provider, error) {
				ctx = metadata.NewIncomingContext(ctx, metadata.Pairs("idempotency-key", key))
				req := &pb.Provider{Name: "hook", Kind: "webhook", Url: "https://example.com/"}
				resp, err := n.Conn.Call(ctx, pb.Notifications_PutProvider_FullMethodName, req)
				provider, _ := resp.(*pb.Provider)
				return provider, err
			}

			frames := 0
			crash := func(_ *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
				if frames++; frames > lastFrame {
					return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
				}
				return propose()
			}
			_, err := put(servetest.Intercept(n.t.Context(), crash), "create")
			n.want("whether the first attempt failed", err != nil, true)

			created, err := put(n.t.Context(), "create")
			n.want("the error of the retry", err, nil)
			n.want("whether the retry returned a secret", created.GetSecret() != "", true)

			updated, err := put(n.t.Context(), "update")
			n.want("the error of an update", err, nil)
			n.want("the secret in the response to an update", updated.GetSecret(), "")
		})
	}
}

func TestAKeyFindsItsJobAfterTheTemplateHasChanged(t *testing.T) {
	withInbox(t, func(n *node) {
		send := func(text string) (int, object) {
			return n.REST("POST", "/api/v1/notifications/send", `{"template_id": "note", "user_ids": ["ann"], "variables": {"text": "`+text+`"}}`, "Idempotency-Key", "k")
		}

		_, first := send("x")
		status, _ := send("y")
		n.want("the status of another request with the key", status, 409)
		n.call("DELETE", "/templates/note", "")
		n.advance(48 * time.Hour)

		_, again := send("x")
		n.want("the response two days later", again, first)
		n.want("the inbox", n.inbox("ann"), "[x]")
	})
}

func TestClosestLanguageIsUsed(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/templates/t", `{"channels": ["in_app"], "content": [{"language": "en", "body": "Hello"}, {"language": "de", "body": "Hallo"}]}`)
		for language, want := range map[string]string{"de-AT": "[Hallo]", "fr": "[Hello]", "en-GB": "[Hello]"} {
			n.profile(language, fmt.Sprintf(`"language": %q`, language))
			n.send("t", language, "")
			n.settle()
			n.want(language, n.inbox(language), want)
		}
	})
}

func TestSegmentSelectsOnlyTenantsMatchingUsersDuringSplit(t *testing.T) {
	withNode(t, func(n *node) {
		n.template("shop%2Fnote", `"channels": ["in_app"]`)
		for i := range 1500 {
			n.profile(fmt.Sprint([]string{"shop", "bank"}[i%2], "%2F", i), fmt.Sprintf(`"attributes": {"plan": "%d"}`, i%3))
		}

		shop := n.As(servetest.Principal(n.t, "shop", "write:notifications:shop/*"))
		const bulk = `{"template_id": "shop/note", "variables": {"text": "x"}, "user_segment": {"filter_type": "criteria", "criteria": {"plan": ["0", "1"]}}}`
		_, resp := shop.REST("POST", "/api/v1/notifications/bulk", bulk)
		n.SplitBefore(5)
		n.advance(time.Second)
		n.PublishTopology() // the job itself may have moved to the new shard
		n.advance(5 * time.Second)

		status := n.status(resp["job_id"].(string))
		n.want("estimate, recipients, sent and status", []any{resp["estimated_users"], status["total_recipients"], at(status, "deliveries.0.sent"), status["status"]}, "[500 500 500 completed]")
		n.want("the inboxes", [][]string{n.inbox("shop%2F0"), n.inbox("shop%2F2"), n.inbox("bank%2F1")}, "[[x] [] []]")
	})
}

func TestClicksAreCountedAndVariantsAreCompared(t *testing.T) {
	withNode(t, func(n *node) {
		hook := n.webhook("a", "")
		n.call("PUT", "/templates/offer", `{"channels": ["webhook"], "content": [{"title": "a", "body": "{{track \"https://shop.example/?x=1\"}}"}], "variants": [
			{"name": "now"}, {"name": "later", "delay_seconds": 60, "content": [{"title": "b", "body": "no link"}]}]}`)
		n.sendMany("offer", 200, "")
		n.advance(59 * time.Second)

		early := hook.requests.all()
		for _, r := range early {
			for range 2 {
				w := n.publicRequest("GET", at(r.json(), "body"), "")
				n.want("the redirect", fmt.Sprint(w.Code, " ", w.Header().Get("Location")), "302 https://shop.example/?x=1")
			}
		}

		n.advance(2 * time.Second)
		stats := n.call("GET", "/templates/offer/stats", "")
		n.want("the first variant", []string{at(stats, "variants.0.sent"), at(stats, "variants.0.read"), at(stats, "variants.0.clicked")}, slices.Repeat([]int{len(early)}, 3))

		n.want("the day", at(stats, "days.0.date")+" "+at(stats, "days.0.deliveries.0.sent"), "2000-01-01 200")
		if p, err := strconv.ParseFloat(at(stats, "variants.1.p_value"), 64); err != nil || p > 0.001 || len(early) < 80 || len(early) > 120 {
			n.t.Errorf("got %d users in the first variant and the p-value %v (%v), want about 100 and nearly 0", len(early), p, err)
		}
	})
}

func TestEraseLeavesNoRowsWithUserData(t *testing.T) {
	withInbox(t, func(n *node) {
		const user = "canary-user"
		n.call("PUT", "/templates/likes", `{"channels": ["in_app"], "digest_seconds": 60, "content": [{"body": "{{len .items}}"}]}`)
		n.profile(user, `"email": "canary@example.com"`)
		n.device(user, "phone", "ios", "canary-token")

		for range 1100 {
			n.send("note", user, "canary")
		}

		for range 2 { // the members of a digest expire at different times
			n.send("likes", user, "canary")
			time.Sleep(time.Second)
		}

		n.send("note", user, "canary", `"cron": "@yearly"`)

		n.settle()
		n.call("DELETE", "/users/"+user+"/notifications", "")

		for _, shard := range n.Shards {
			view, _ := shard.View()
			fsm.ScanBackup(view, nil, func(key, value []byte) bool {
				if id, _, _ := fsm.OwnerOf(key); id == pb.TypeID && strings.Contains(string(key)+string(value), "canary") {
					n.t.Errorf("row %q still contains the user's data after erasure", key)
				}
				return !n.t.Failed()
			})
			view.Close()
		}
	})
}

func TestTenantCannotCancelOtherTenantsJobWithSharedTemplate(t *testing.T) {
	withInbox(t, func(n *node) {
		tenant := func(name string) servetest.Client {
			grant := func(pattern string) access.Grant {
				return access.Grant{Role: access.Write, Area: Area, Pattern: pattern}
			}
			return n.As(&access.Principal{Name: "key:" + name, Grants: []access.Grant{grant("note"), grant(name + "/*")}})
		}

		for _, users := range []string{`["a/ann"]`, `["a/ann", "a/bob"]`} {
			_, job := tenant("a").REST("POST", "/api/v1/notifications/send",
				`{"template_id": "note", "variables": {"text": "x"}, "scheduled_at": "2000-01-02T00:00:00Z", "user_ids": `+users+`}`)
			other, _ := tenant("b").REST("POST", "/api/v1/notifications/"+at(job, "job_id")+"/cancel", "{}")
			own, _ := tenant("a").REST("POST", "/api/v1/notifications/"+at(job, "job_id")+"/cancel", "{}")
			n.want("the statuses of the cancellations for "+users, []int{other, own}, "[403 200]")
		}
	})
}

func TestErasedUserGetsNothingFromEarlierJobs(t *testing.T) {
	withInbox(t, func(n *node) {
		const toBoth = `{"template_id": "note", "user_ids": ["ann", "bob"], "variables": {"text": %q}%s}`
		n.call("POST", "/notifications/send", toBoth, "recurring", `, "cron": "@every 10m"`)
		n.call("POST", "/notifications/send", toBoth, "scheduled", `, "scheduled_at": "2000-01-01T00:15:00Z"`)
		alone := n.send("note", "ann", "alone", `"cron": "@every 10m"`)

		n.call("DELETE", "/users/ann/notifications", "")
		n.want("the job without recipients", at(n.call("GET", "/notifications/"+alone+"/status", ""), "status"), "cancelled")
		n.call("POST", "/notifications/send", toBoth, "later", "")
		n.advance(21 * time.Minute)

		n.want("ann's inbox", n.inbox("ann"), []string{"later"})
		n.want("bob's inbox", n.inbox("bob"), []string{"later", "recurring", "scheduled", "recurring"})
	})
}

func TestErasureAtAnyStepOfFanOutIsFinal(t *testing.T) {
	const request = `{"template_id": "note", "variables": {"text": %q}, "scheduled_at": %q, "user_segment": %s}`
	for _, segment := range []string{`{"filter_type": "user_list", "user_list": ["ann", "bob"]}`, `{"filter_type": "all_users"}`} {
		for step, reached := 1, true; reached; step++ {
			withInbox(t, func(n *node) {
				sendInOneSecond := func(text string) {
					n.call("POST", "/notifications/bulk", request, text, time.Now().Add(time.Second).Format(time.RFC3339Nano), segment)
				}

				n.profile("ann", `"language": "en"`)
				n.profile("bob", `"language": "en"`)
				sendInOneSecond("before")
				n.settle()

				fired := n.BeforeStep(step, func(uint32) {
					status, _ := n.REST("DELETE", "/api/v1/users/ann/notifications", "")
					n.want("the status of the erasure", status, 200)
				})
				n.advance(2 * time.Second)
				if reached = fired(); !reached {
					n.BeforeStep(0, nil)
					n.want("the fan-out has steps", step > 3, true)
					return
				}
				n.wantStates("ann")

				n.profile("ann", `"language": "en"`)
				sendInOneSecond("after")
				n.advance(2 * time.Second)
				n.want(fmt.Sprintf("ann's inbox with %s and an erasure before step %d", segment, step), n.inbox("ann"), []string{"after"})
				n.want("bob's inbox", n.inbox("bob"), []string{"before", "after"})
			})
		}
	}
}

func TestErasureReadsAllPagesOfRecipientLists(t *testing.T) {
	withInbox(t, func(n *node) {
		// Lists are sorted by hash slot, so the user with the highest one is on the last of 600 pages.
		users := make([]string, 30_000)
		last := "user0"
		for i := range users {
			users[i] = "user" + strconv.Itoa(i)
			if routing.Slot(users[i]) > routing.Slot(last) {
				last = users[i]
			}
		}

		const send = `{"template_id": "note", "user_ids": ["%s"], "variables": {"text": "x"}, "cron": "@every 10m"}`
		n.call("POST", "/notifications/send", send, strings.Join(users, `","`))
		n.call("DELETE", "/users/"+last+"/notifications", "")

		var listed []string
		for _, shard := range n.Shards {
			view, _ := shard.View()
			fsm.ScanBackup(view, nil, func(key, value []byte) bool {
				var page state.Page
				if id, _, _ := fsm.OwnerOf(key); id == pb.TypeID && page.UnmarshalVT(value) == nil {
					listed = append(listed, page.Users...)
				}
				return true
			})
			view.Close()
		}
		n.want("the erased user is listed", slices.Contains(listed, last), false)
		n.want("another user is listed", slices.Contains(listed, "user0"), true)
	})
}

func TestErasedUserIsNotRecreatedByRetryOrOptOut(t *testing.T) {
	withInbox(t, func(n *node) {
		n.profile("ann", `"language": "en"`)
		send := func() {
			n.REST("POST", "/api/v1/notifications/send", `{"template_id": "note", "user_ids": ["ann"], "variables": {"text": "x"}}`, "Idempotency-Key", "k")
			n.settle()
		}

		send()
		n.wantStates("ann", "in_app delivered")
		n.call("DELETE", "/users/ann/notifications", "")
		send()
		n.putPreference("ann", `{"category": "offers", "channel": "email", "enabled": false}`) // as an unsubscribe link in an old mail would
		n.call("POST", "/notifications/bulk", `{"template_id": "note", "variables": {"text": "x"}, "user_segment": {"filter_type": "all_users"}}`)
		n.settle()
		n.wantStates("ann")
		n.wantError(404, "no profile", "GET", "/users/ann/profile", "")
	})
}

func TestOversizedSendNamesTheLimit(t *testing.T) {
	withInbox(t, func(n *node) {
		ids := slices.Repeat([]string{strings.Repeat("u", 250)}, 20_000)
		n.wantError(413, "the limit is 4194304 bytes", "POST", "/notifications/send", `{"template_id": "note", "user_ids": `+jsonOf(ids)+`}`)
	})
}
