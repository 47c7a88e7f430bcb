package load

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const (
	hookURL     = `"http://hooks.example/hook"`
	newProvider = `PUT notification-providers/hook {"kind":"webhook","url":` + hookURL + `}`
	newTemplate = `PUT templates/note {"channels":["webhook"],"content":[{"body":"{{.text}}"}]}`
)

// credential describes a kind of signed URL or ticket that a cluster issues to browsers.
type credential struct {
	// prepare creates the resource that the credential grants access to. Its result is passed to issue.
	prepare func(cluster) string
	// issue returns a URL with a new credential.
	issue func(c cluster, prepared string) string
}

func credentials() map[string]credential {
	withFile := func(c cluster) string {
		c.rest(newSpace, ok)
		return c.upload("hello")
	}

	return map[string]credential{
		"file ticket": {withFile, func(c cluster, file string) string {
			return "/api/v1/files/" + file + "/content?ticket=" + c.field(`POST spaces/docs/tickets {"user_id":"ann"}`, "ticket")
		}},
		"inbox ticket": {
			func(c cluster) string { return c.rest(newTemplate, ok) },
			func(c cluster, _ string) string {
				return "/api/v1/users/ann/inbox?ticket=" + c.field(`POST users/ann/inbox/ticket {}`, "ticket")
			},
		},
		"suggest ticket": {
			func(c cluster) string { return c.rest(`PUT suggest/en/settings {}`, ok) },
			func(c cluster, _ string) string {
				return "/api/v1/suggest/en?q=a&ticket=" + c.field(`POST suggest/en/users/ann/ticket {}`, "ticket")
			},
		},
	}
}

func (c cluster) accepts(link string) bool {
	parsed, err := url.Parse(link)
	must(c.t, err)
	return rawRequest(c.t, c.Server.Routes, "GET", parsed.RequestURI(), "").Code == http.StatusOK
}

func TestSourceClusterRejectsTicketsSignedByRestoredCopy(t *testing.T) {
	for name, kind := range credentials() {
		t.Run(name, func(t *testing.T) {
			withEnv(t, func(t *testing.T, w *testEnv) {
				production := w.start("", nil)
				prepared := kind.prepare(production)
				fromProduction := kind.issue(production, prepared)
				c := w.copyOf(production, "", nil)
				fromCopy := kind.issue(c, prepared)

				if !c.accepts(fromProduction) || !c.accepts(fromCopy) {
					t.Error("the copy rejects its own credential, or one from before the backup")
				}
				if !production.accepts(fromProduction) || production.accepts(fromCopy) {
					t.Error("the original rejects its own credential, or accepts that of the copy")
				}
			})
		})
	}
}

func TestEarlierSigningKeysAreValidUntilTheyAreRevoked(t *testing.T) {
	kinds := credentials()
	kinds["share link"] = credential{kinds["file ticket"].prepare, func(c cluster, file string) string {
		return c.field("POST files/"+file+"/shares {}", "url")
	}}
	kinds["export"] = credential{
		func(c cluster) string { return c.rest("PUT activity/web {}", ok) },
		func(c cluster, _ string) string { return c.field("POST activity/web/export {}", "files.0.url") },
	}

	for name, kind := range kinds {
		t.Run(name, func(t *testing.T) {
			withEnv(t, func(t *testing.T, w *testEnv) {
				c := w.start("", nil)
				prepared := kind.prepare(c)
				first := kind.issue(c, prepared)
				leaked := w.copyOf(c, "", nil)

				c.rest("POST signing-keys/rotate {}", ok)
				second := kind.issue(c, prepared)
				if !c.accepts(first) || !c.accepts(second) || leaked.accepts(second) {
					t.Error("after a rotation, a credential is rejected, or the new one has a key from the backup")
				}

				c.rest(`POST signing-keys/rotate {"revoke_previous":true}`, ok)
				if c.accepts(first) || c.accepts(second) || !c.accepts(kind.issue(c, prepared)) {
					t.Error("after a revocation, an earlier credential is accepted, or a new one is rejected")
				}
			})
		})
	}
}

func TestRotatingSigningKeysRequiresGlobalAdmin(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		c := w.start("", nil)
		if code, _ := c.As(servetest.Principal(t, "keys", "admin:keys")).REST("POST", "/api/v1/signing-keys/rotate", "{}"); code != http.StatusForbidden {
			t.Errorf("got status %d, want 403", code)
		}
		c.rest(`POST signing-keys/rotate {"types":["links"]}`, "has no signing key")
	})
}

// notificationRequest returns a request that schedules a notification with the given text for users, due after delay.
func notificationRequest(text string, delay time.Duration, users string) string {
	at := time.Now().Add(delay).UTC().Format(time.RFC3339)
	return fmt.Sprintf(`POST notifications/send {"template_id":"note","user_ids":[%s],"variables":{"text":%q},"scheduled_at":%q}`, users, text, at)
}

func (c cluster) withNotifications() cluster {
	c.rest(newProvider, ok)
	c.rest(newTemplate, ok)
	return c
}

func TestRestorePausesDeliveriesOnlyOfRestoredTypes(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("", nil)
		old.rest(`PUT spaces/docs {"webhook_url":`+hookURL+`}`, ok)
		c := w.start("", nil).withNotifications()
		must(t, c.restore(old.backup(nil), "files"))
		c.rest("GET restore", `"held_types":["files"]`)

		c.upload("hello")
		c.rest(notificationRequest("your code", time.Second, `"ann"`), ok)
		w.expectWebhooks("your code")

		must(t, ResumeDeliveries(t.Context(), c.Conn, &pb.ResumeDeliveriesRequest{Types: []string{"notifications"}}))
		w.expectWebhooks()
		must(t, ResumeDeliveries(t.Context(), c.Conn, &pb.ResumeDeliveriesRequest{Types: []string{"files"}}))
		c.sweep()
		w.expectWebhooks("file.ready")
	})
}

func TestResumeCanDropNotificationsSentBySourceCluster(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("", nil).withNotifications()
		single := old.field(notificationRequest("early", time.Minute, `"ann"`), "job_id")
		bulk := old.field(notificationRequest("early", time.Minute, `"bob","eve"`), "job_id")
		old.rest(notificationRequest("late", time.Hour, `"ann"`), ok)
		old.rest(notificationRequest("later", time.Hour, `"bob","eve"`), ok)
		c := w.copyOf(old, "", nil)

		time.Sleep(2 * time.Minute)
		w.expectWebhooks("early", "early", "early")
		old.stop()
		stopped := timestamppb.Now()
		c.rest("GET restore?list=true", single)
		c.rest("GET restore?list=true", bulk)
		c.rest("GET restore?list=true", `"waiting":6`)

		time.Sleep(2 * time.Hour)
		c.rest(`POST restore/resume {"drop_due_before":"2100-01-01T00:00:00Z"}`, "is in the future")
		must(t, ResumeDeliveries(t.Context(), c.Conn, &pb.ResumeDeliveriesRequest{DropDueBefore: stopped}))
		w.expectWebhooks("late", "later", "later")
		c.rest("GET users/ann/notifications", `"reason":"dropped"`)
		c.rest("GET restore?list=true", `"held":[]`)
	})
}

func TestResumeCanDropWebhookCallsAndLogouts(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("", nil)
		old.rest(`PUT flag-webhooks/shop/chat {"url":`+hookURL+`}`, ok)
		old.rest(`PUT logout-receivers/app {"url":`+hookURL+`}`, ok)
		old.rest(`PUT spaces/docs {"webhook_url":`+hookURL+`}`, ok)
		c := w.copyOf(old, "", nil)
		work := func(name string) (file string) {
			c.rest(`PUT flags/shop/`+name+` {"definition":{"state":"ENABLED","variants":{"on":true},"defaultVariant":"on"}}`, ok)
			c.rest(fmt.Sprintf(`POST sessions/logout {"token":%q}`, c.field(`POST sessions {"user_id":"`+name+`"}`, "token")), ok)
			return c.upload(name)
		}

		work("early")
		time.Sleep(time.Second)
		cutoff := timestamppb.Now()
		file := work("late")
		c.rest("GET restore?list=true", `"kind":"logout receiver","name":"app","waiting":2`)
		c.rest("GET restore?list=true", `"kind":"webhook","name":"shop/chat","waiting":2`)

		must(t, ResumeDeliveries(t.Context(), c.Conn, &pb.ResumeDeliveriesRequest{DropDueBefore: cutoff}))
		c.sweep()
		w.expectWebhooks(`"user_id":"late"`, `"late"`, file)
	})
}

func TestPausingAPIKeyEffectsStopsEveryListedEffect(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		c := w.start("", nil)
		c.rest(newTemplate, ok)
		c.rest(`POST keys {"name":"leaked","grants":["admin:notifications","admin:files","admin:metrics"]}`, ok)
		leaked := c.As(servetest.Principal(t, "leaked", "admin"))
		for _, request := range []string{
			newProvider, notificationRequest("one", time.Hour, `"ann"`), notificationRequest("two", time.Hour, `"ann","bob"`),
			`POST notifications/send {"template_id":"note","user_ids":["ann"],"variables":{"text":"three"},"cron":"@every 1h"}`,
			`PUT spaces/docs {"webhook_url":` + hookURL + `}`,
			`PUT metric-receivers/pager {"kind":"webhook","url":` + hookURL + `}`,
		} {
			parts := strings.SplitN(request, " ", 3)
			if code, resp := leaked.REST(parts[0], "/api/v1/"+parts[1], parts[2]); code != http.StatusOK {
				t.Fatalf("%s: got status %d, %v", request, code, resp)
			}
		}

		effects := c.field(`POST keys/leaked/effects:stop {"pause":true}`, `{total,incomplete,"paused":list.#(paused==true)#|#,"cancelled":list.#(cancelled==true)#|#}`)
		if want := `{"total":6,"incomplete":false,"paused":6,"cancelled":3}`; effects != want {
			t.Errorf("got the effects %s, want %s", effects, want)
		}
		c.rest("GET metric-receivers/pager", `"paused":true`)

		// Sending a pause back keeps it, and keeps the author.
		c.rest(`PUT spaces/docs {"webhook_paused":true,"webhook_url":`+hookURL+`}`, `"webhook_paused":true`)
		c.rest(`PUT metric-receivers/pager {"paused":true,"kind":"webhook","url":`+hookURL+`}`, `"paused":true`)
		c.rest(strings.Replace(newProvider, "{", `{"paused":true,`, 1), `"paused":true`)
		for _, name := range []string{"docs", "pager"} {
			c.rest("GET keys/leaked/effects", `"name":"`+name+`"`)
		}

		// The paused provider no longer receives messages sent with other keys either.
		c.upload("hello")
		c.rest(notificationRequest("of another key", time.Second, `"eve"`), ok)
		time.Sleep(2 * time.Hour)
		w.expectWebhooks()

		c.rest(newProvider, "now resumed")
		time.Sleep(10 * time.Minute)
		w.expectWebhooks("of another key")
	})
}

func TestResumeWithCutoffKeepsInboxMessagesAndNewSends(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("", nil).withNotifications()
		old.rest(`PUT templates/note {"channels":["in_app","webhook"],"content":[{"title":"note","body":"{{.text}}"}]}`, ok)
		old.rest(notificationRequest("early", time.Minute, `"ann"`), ok)
		old.rest(notificationRequest("early", time.Minute, `"bob","eve"`), ok)
		c := w.copyOf(old, "", nil)
		old.stop()

		time.Sleep(time.Hour)
		past := time.Now().Add(-time.Minute).UTC().Format("2006-01-02T15:04")
		must(t, ResumeDeliveries(t.Context(), c.Conn, &pb.ResumeDeliveriesRequest{DropDueBefore: timestamppb.Now()}))
		w.expectWebhooks()
		c.rest("GET users/ann/inbox", "early")
		c.rest("GET users/bob/inbox", "early")

		for _, users := range []string{`"ann"`, `"bob","eve"`} {
			c.rest(`POST notifications/send {"template_id":"note","user_ids":[`+users+`],"variables":{"text":"new"},"local_time":"`+past+`"}`, ok)
		}
		w.expectWebhooks("new", "new", "new")
	})
}

func TestExportFromBeforeUpgradeIsValidUntilItsKeyIsRevoked(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		c := w.start("", nil)
		upgraded := c.Topology()
		c.setLevel(fsm.IsolationLevel - 1)
		c.rest("PUT activity/web {}", ok)
		link := c.field("POST activity/web/export {}", "files.0.url")

		c.SetTopology(upgraded)
		c.rest("POST signing-keys/rotate {}", ok)
		if !c.accepts(link) {
			t.Error("the URL is rejected after a rotation")
		}
		c.rest(`POST signing-keys/rotate {"revoke_previous":true}`, ok)
		if c.accepts(link) {
			t.Error("the URL is accepted after a revocation")
		}
	})
}

func TestDueBeforeMatchesRunningTaskButNotPendingRetry(t *testing.T) {
	withEnv(t, func(t *testing.T, w *testEnv) {
		old := w.start("", nil)
		lease := func() (id, token string) {
			id = old.field(`POST queues/mail/tasks {"type":"send"}`, "task_id")
			return id, old.field(`POST lease {"queues":["mail"]}`, "tasks.0.lease_token")
		}
		running, _ := lease()
		waiting, token := lease()
		old.rest(fmt.Sprintf(`POST tasks/%s/fail {"lease_token":%q,"retry_after":86400}`, waiting, token), ok)
		c := w.copyOf(old, "", nil)

		cutoff := time.Now().Add(time.Second).UTC().Format(time.RFC3339)
		c.sweep() // the lease expires, and the next attempt is due after the cutoff
		c.rest(`POST queues/mail/jobs {"action":"cancel","due_before":"`+cutoff+`"}`, ok)
		c.sweep()
		c.rest("GET tasks/"+running, `"state":"cancelled"`)
		c.rest("GET tasks/"+waiting, `"state":"retrying"`)
	})
}
