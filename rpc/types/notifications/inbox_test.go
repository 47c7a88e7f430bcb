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

func TestTicketAllowsOnlyOwnInboxPreferencesAndEventsUntilExpiry(t *testing.T) {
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
			{"POST", "/users/ann/inbox/archive", `{"ids": ["1"]}`, 200},
			{"POST", "/users/ann/inbox/unarchive", `{"ids": ["1"]}`, 200},
			{"POST", "/users/ann/inbox/delete", `{"ids": ["1"]}`, 200},
			{"GET", "/users/ann/preferences", "", 200},
			{"GET", "/users/bob/inbox", "", 403},
			{"POST", "/users/bob/inbox/delete", `{"ids": ["1"]}`, 403},
			{"GET", "/users/bob/preferences", "", 403},
			{"PUT", "/users/bob/preferences", `{"preferences": [{"category": "*", "channel": "*", "enabled": false}]}`, 403},
			{"POST", "/notifications/" + job + "/resend", "{}", 404},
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
					if data, ok := strings.CutPrefix(lines.Text(), "data: "); ok && json.Unmarshal([]byte(data), &item) == nil && item["id"] != nil {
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

// fillInbox sends ann an item for each body, and returns the ids of the items by body.
func (n *node) fillInbox(bodies ...string) map[string]string {
	for _, body := range bodies {
		n.send("note", "ann", body)
		n.settle()
	}

	ids := make(map[string]string)
	for _, item := range n.call("GET", "/users/ann/inbox", "")["items"].([]any) {
		ids[at(item, "body")] = at(item, "id")
	}
	return ids
}

// editItems reads, archives, unarchives or deletes items of ann, and returns the unread count.
func (n *node) editItems(verb string, ids ...string) any {
	n.t.Helper()
	unread := n.call("POST", "/users/ann/inbox/"+verb, `{"ids": %s}`, jsonOf(ids))["unread"]
	n.settle()
	return unread
}

// filteredInbox returns the bodies of ann's items, newest first, read in pages of one.
func (n *node) filteredInbox(filter string) (bodies []string) {
	n.t.Helper()
	for token := ""; ; {
		page := n.call("GET", "/users/ann/inbox?page_size=1&page_token="+token+filter, "")
		for _, item := range page["items"].([]any) {
			bodies = append(bodies, at(item, "body"))
		}

		if token = at(page, "next_page_token"); token == "" {
			return bodies
		}
	}
}

func TestArchivedAndDeletedItemsLeaveTheInboxAndTheUnreadCount(t *testing.T) {
	withInbox(t, func(n *node) {
		id := n.fillInbox("a", "b", "c", "d", "e")
		n.want("after reading", n.editItems("read", id["a"]), 4)
		n.want("after archiving", n.editItems("archive", id["a"], id["b"], id["b"]), 3)
		n.want("after deleting", n.editItems("delete", id["d"], id["d"]), 2)
		n.want("after reading a deleted item", n.editItems("read", id["d"]), 2)

		n.want("the inbox", n.filteredInbox(""), "[e c]")
		n.want("the archive", n.filteredInbox("&archived=true"), "[b a]")
		n.want("unread in the archive", n.filteredInbox("&archived=true&unread=true"), "[b]")

		n.want("after unarchiving", n.editItems("unarchive", id["a"], id["b"], id["c"]), 3)
		n.want("unread in the inbox", n.filteredInbox("&unread=true"), "[e c b]")

		n.editItems("archive", id["c"])
		n.advance(29 * 24 * time.Hour)
		n.fillInbox("f")
		n.advance(2 * 24 * time.Hour)
		n.want("after the expiry", []any{n.filteredInbox(""), n.call("GET", "/users/ann/inbox", "")["unread"]}, "[[f] 1]")
	})
}

// followInbox opens ann's stream, and returns a list that receives each item's body and each announced unread count.
func (n *node) followInbox(query string) *syncList[string] {
	ticket := at(n.call("POST", "/users/ann/inbox/ticket", `{"read_only": true}`), "ticket")
	req, _ := http.NewRequestWithContext(n.t.Context(), http.MethodGet, "http://public/api/v1/users/ann/inbox/stream?ticket="+ticket+query, nil)
	r, err := (&http.Transport{DialContext: n.dial, DisableKeepAlives: true}).RoundTrip(req) //nolint:bodyclose // the goroutine closes it
	if err != nil {
		n.t.Fatal(err)
	}

	events := new(syncList[string])
	go func() {
		defer r.Body.Close()
		field := "body"
		for lines := bufio.NewScanner(r.Body); lines.Scan(); {
			var value object
			switch name, text, _ := strings.Cut(lines.Text(), ": "); {
			case name == "event":
				field = map[string]string{"message": "body", "changed": "unread"}[text]
			case name == "data" && json.Unmarshal([]byte(text), &value) == nil:
				events.add(at(value, field))
			}
		}
	}()

	n.settle()
	return events
}

func TestInboxStreamAnnouncesEveryChangeAndResumesByParameter(t *testing.T) {
	withInbox(t, func(n *node) {
		server := &http.Server{Handler: n.Server.Routes}
		go server.Serve(n.listen("public:80"))
		defer server.Close()

		events := n.followInbox("")
		id := n.fillInbox("a", "b", "c")
		n.editItems("read", id["a"])
		n.SplitAll()
		n.editItems("archive", id["a"]) // leaves the count as it is
		n.editItems("delete", id["b"])
		n.advance(time.Minute)
		n.want("the stream", events.all(), "[0 a 1 b 2 c 3 2 2 1]")
		n.want("a stream that resumes", n.followInbox("&lastEventId="+id["a"]).all(), "[1 c]")

		n.call("DELETE", "/users/ann/notifications", "")
		n.settle()
		n.want("the stream after an erasure", events.all(), "[0 a 1 b 2 c 3 2 2 1 0]")
	})
}

// putWithTicket changes preferences of ann with a ticket, and returns the HTTP status.
func (n *node) putWithTicket(ticket string, preferences ...string) int {
	body := `{"preferences": [` + strings.Join(preferences, ",") + `]}`
	return n.publicRequest("PUT", "/api/v1/users/ann/preferences", body, "Authorization", "Bearer "+ticket).Code
}

func TestTicketChangesPreferencesButNotCapsOrMandatoryMessages(t *testing.T) {
	withInbox(t, func(n *node) {
		n.template("alert", `"channels": ["in_app"], "mandatory": true`)
		n.putPreference("ann", `{"category": "*", "channel": "*", "settings": {"frequency_cap": 1}}`)
		ticket := at(n.call("POST", "/users/ann/inbox/ticket", "{}"), "ticket")
		readOnly := at(n.call("POST", "/users/ann/inbox/ticket", `{"read_only": true}`), "ticket")
		const optOut = `{"category": "*", "channel": "*", "enabled": false}`

		n.want("a read-only ticket", n.putWithTicket(readOnly, optOut), 403)
		n.want("raising the cap", n.putWithTicket(ticket, `{"category": "*", "channel": "*", "settings": {"frequency_cap": 9}}`), 409)
		n.want("a more specific cap", n.putWithTicket(ticket, `{"category": "general", "channel": "*", "settings": {"frequency_cap": 1}}`), 409)
		n.want("repeating the cap", n.putWithTicket(ticket, `{"category": "*", "channel": "*", "settings": {"frequency_cap": 1}}`), 200)
		n.want("removing the preference", n.putWithTicket(ticket, `{"category": "*", "channel": "*"}`), 200)
		n.fillInbox("first", "over the cap")

		n.want("opting out", n.putWithTicket(ticket, optOut), 200)
		n.fillInbox("unwanted")
		n.send("alert", "ann", "mandatory")
		n.settle()
		n.wantStates("ann", "in_app delivered", "in_app skipped capped", "in_app skipped opted_out", "in_app delivered")

		preflight := n.publicRequest("OPTIONS", "/api/v1/users/ann/preferences", "", "Origin", "https://app.example", "Access-Control-Request-Method", "PUT")
		n.want("browsers may use PUT", strings.Contains(preflight.Header().Get("Access-Control-Allow-Methods"), "PUT"), true)
	})
}

func TestTicketLeavesRoomForTheOperatorsPreferences(t *testing.T) {
	withInbox(t, func(n *node) {
		ticket := at(n.call("POST", "/users/ann/inbox/ticket", "{}"), "ticket")
		var many []string
		for i := range 101 {
			many = append(many, fmt.Sprintf(`{"category": "c%d", "channel": "*", "enabled": false}`, i))
		}

		n.want("100 preferences", n.putWithTicket(ticket, many[:100]...), 200)
		n.want("one more", n.putWithTicket(ticket, many[100]), 409)
		n.putPreference("ann", many[100])
	})
}

func TestTicketCannotRecreateErasedUser(t *testing.T) {
	withInbox(t, func(n *node) {
		ticket := at(n.call("POST", "/users/ann/inbox/ticket", "{}"), "ticket")
		n.call("DELETE", "/users/ann/notifications", "")

		n.want("opting in", n.putWithTicket(ticket, `{"category": "*", "channel": "*", "enabled": true}`), 409)
		n.want("opting out", n.putWithTicket(ticket, `{"category": "*", "channel": "*", "enabled": false}`), 200)
		n.wantError(404, "no profile", "GET", "/users/ann/profile", "")
	})
}
