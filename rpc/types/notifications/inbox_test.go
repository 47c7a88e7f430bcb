package notifications

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func TestConcurrentMarkReadCountsEachItemOnce(t *testing.T) {
	withInbox(t, func(n *node) {
		var job string
		for range 100 {
			job = n.send("note", "ann", "x")
		}

		n.settle()
		var ids []string
		for _, item := range n.call("GET", "/users/ann/inbox", "")["items"].([]any) {
			ids = append(ids, at(item, "id"))
		}

		var reading sync.WaitGroup
		for range 2 {
			reading.Go(func() {
				_, resp := n.REST("POST", "/api/v1/users/ann/inbox/read", `{"ids": `+jsonOf(ids)+`}`)
				n.want("unread", resp["unread"], 0)
			})
		}
		reading.Wait()
		n.want("read in the job and in the statistics", at(n.status(job), "deliveries.0.read")+" "+at(n.call("GET", "/templates/note/stats", ""), "days.0.deliveries.0.read"), "1 100")
	})
}

func TestLargeInboxSupportsPaginationAndMarkAllRead(t *testing.T) {
	withInbox(t, func(n *node) {
		for range 1200 {
			n.send("note", "ann", "x")
		}

		n.settle()
		first := n.call("GET", "/users/ann/inbox?page_size=1000", "")
		rest := n.call("GET", "/users/ann/inbox?page_size=1000&page_token="+at(first, "next_page_token"), "")
		n.want("the second page", []any{at(rest, "items.count"), rest["unread"], rest["next_page_token"]}, "[200 1200 ]")
		n.want("unread", n.call("POST", "/users/ann/inbox/read", `{"all": true}`)["unread"], 0)
	})
}

func TestTicketAllowsOnlyOwnInboxAndEventsUntilExpiry(t *testing.T) {
	withInbox(t, func(n *node) {
		job := n.send("note", "ann", "x")
		n.settle()

		ticket := n.call("POST", "/users/ann/inbox/ticket", "{}")["ticket"].(string)
		event := func(user string) string { return `{"user_id": "` + user + `", "channel": "in_app", "type": "read"}` }
		for _, c := range []struct {
			method, path, body string
			status             int
		}{
			{"GET", "/users/ann/inbox", "", 200},
			{"POST", "/users/ann/inbox/read", `{"all": true}`, 200},
			{"POST", "/notifications/" + job + "/events", event("ann"), 200},
			{"GET", "/users/bob/inbox", "", 403},
			{"GET", "/users/bob/inbox/stream", "", 403},
			{"POST", "/notifications/" + job + "/events", event("bob"), 403},
			{"POST", "/notifications/" + job + "/events", `{"user_id": "ann", "channel": "email", "type": "bounced"}`, 403},
			{"GET", "/users/ann/profile", "", 404},
			{"POST", "/users/ann/inbox/ticket", "{}", 404},
			{"DELETE", "/users/ann/notifications", "", 404},
		} {
			w := n.publicRequest(c.method, "/api/v1"+c.path, c.body, "Authorization", "Bearer "+ticket, "Origin", "https://app.example")
			n.want(c.method+" "+c.path, w.Code, c.status)
		}

		preflight := n.publicRequest("OPTIONS", "/api/v1/users/ann/inbox/read", "", "Origin", "https://app.example", "Access-Control-Request-Method", "POST")
		n.want("the preflight", fmt.Sprint(preflight.Code, " ", preflight.Header().Get("Access-Control-Allow-Origin")), "204 *")
		n.want("without a ticket", n.publicRequest("GET", "/api/v1/users/ann/inbox", "").Code, 401)
		n.call("GET", "/users/ann/inbox?ticket="+ticket, "")
		n.advance(time.Hour)
		n.wantError(401, "expired", "GET", "/users/ann/inbox?ticket="+ticket, "")
	})
}

func TestReadOnlyTicketAndTicketInURLCannotMarkItems(t *testing.T) {
	withInbox(t, func(n *node) {
		const inbox = "/api/v1/users/ann/inbox"
		full := n.call("POST", "/users/ann/inbox/ticket", "{}")["ticket"].(string)
		readOnly := n.call("POST", "/users/ann/inbox/ticket", `{"read_only": true}`)["ticket"].(string)

		n.want("reading", n.publicRequest("GET", inbox+"?ticket="+readOnly, "").Code, 200)
		n.want("a read-only ticket", n.publicRequest("POST", inbox+"/read", `{"all": true}`, "Authorization", "Bearer "+readOnly).Code, 403)
		n.want("a ticket in the URL", n.publicRequest("POST", inbox+"/read?ticket="+full, `{"all": true}`).Code, 403)
	})
}

func TestInboxStreamDeliversNewItemsAndResumes(t *testing.T) {
	withInbox(t, func(n *node) {
		server := &http.Server{Handler: n.Server.Routes}
		go server.Serve(n.listen("public:80"))
		defer server.Close()

		ticket := n.call("POST", "/users/ann/inbox/ticket", "{}")["ticket"].(string)
		follow := func(lastID string) (bodies, ids *syncList[string], ended *atomic.Bool) {
			req, _ := http.NewRequestWithContext(n.t.Context(), http.MethodGet, "http://public/api/v1/users/ann/inbox/stream?ticket="+ticket, nil)
			req.Header.Set("Last-Event-ID", lastID)
			r, err := (&http.Transport{DialContext: n.dial, DisableKeepAlives: true}).RoundTrip(req) //nolint:bodyclose // the goroutine closes it
			if err != nil {
				n.t.Fatal(err)
			}

			bodies = new(syncList[string])
			ids = new(syncList[string])
			ended = new(atomic.Bool)
			go func() {
				defer r.Body.Close()
				for lines := bufio.NewScanner(r.Body); lines.Scan(); {
					var item object
					if data, ok := strings.CutPrefix(lines.Text(), "data: "); ok && json.Unmarshal([]byte(data), &item) == nil {
						bodies.add(at(item, "body"))
						ids.add(at(item, "id"))
					}
				}

				ended.Store(true)
			}()

			return bodies, ids, ended
		}

		send := func(text string) {
			n.send("note", "ann", text)
			n.settle()
		}

		send("old")
		bodies, ids, ended := follow("")
		send("one\ntwo")
		n.advance(time.Minute)
		n.SplitAll()
		send("three")
		n.want("the stream", bodies.all(), "[one\ntwo three]")

		resumed, _, _ := follow(ids.take())
		n.settle()
		n.want("the resumed stream", resumed.all(), "[three]")
		n.advance(time.Hour)
		n.want("the stream has ended with its ticket", ended.Load(), true)
	})
}

func TestInboxStreamMakesEventSourceReconnectDuringOutage(t *testing.T) {
	withInbox(t, func(n *node) {
		link := "/api/v1/users/ann/inbox/stream?ticket=" + n.call("POST", "/users/ann/inbox/ticket", "{}")["ticket"].(string)
		n.ShardForKey("ann").Unreadable.Store(true)
		w := n.publicRequest("GET", link, "", "Accept", "text/event-stream")
		n.want("the response to an EventSource", []any{w.Code, strings.TrimSpace(w.Body.String())}, "[200 retry: 2000]")
		n.want("the status for other callers", n.publicRequest("GET", link, "").Code, http.StatusServiceUnavailable)
	})
}
