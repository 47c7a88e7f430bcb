package notifications

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits"
)

const publicURL = "https://notify.example"

// node is an in-memory cluster that runs in virtual time, with an in-memory network for fake providers.
type node struct {
	*servetest.Cluster
	t       *testing.T
	service *serve.Service

	mu        sync.Mutex
	listeners map[string]*memnet.Listener // by address
}

func startNode(t *testing.T) *node {
	n := &node{t: t, listeners: make(map[string]*memnet.Listener)}
	typ := Type
	typ.Open = func(env serve.Env) (*serve.Service, error) {
		env.Dial = n.dial
		env.Web.PublicURL = publicURL
		env.Web.PublicURLGiven = true
		var err error
		n.service, err = open(env)
		return n.service, err
	}

	n.Cluster = servetest.New(t, nil, limits.Type, typ)
	return n
}

func withNode(t *testing.T, test func(n *node)) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t)
		defer n.Close()
		test(n)
	})
}

func (n *node) dial(ctx context.Context, _, address string) (net.Conn, error) {
	n.mu.Lock()
	l := n.listeners[address]
	n.mu.Unlock()

	if l == nil {
		return nil, errors.New("connection refused")
	}
	return l.DialContext(ctx)
}

func (n *node) listen(address string) net.Listener {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.listeners[address] = memnet.Listen(1 << 20)
	return n.listeners[address]
}

// advance advances virtual time by d, and waits until the node is idle.
func (*node) advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// settle advances time far enough for the sender to process everything that is due.
func (n *node) settle() { n.advance(500 * time.Millisecond) }

// settleRejection is like settle, and also waits until a provider's permanent error is confirmed.
func (n *node) settleRejection() { n.advance(2500 * time.Millisecond) }

// advanceTo advances virtual time to an RFC 3339 timestamp.
func (n *node) advanceTo(moment string) {
	at, err := time.Parse(time.RFC3339, moment)
	if err != nil {
		n.t.Fatal(err)
	}
	n.advance(time.Until(at))
}

// object is decoded JSON.
type object = map[string]any

// call makes a REST call to /api/v1 + path, and fails the test unless it succeeds. body is a format string for args.
func (n *node) call(method, path, body string, args ...any) object {
	n.t.Helper()
	status, resp := n.REST(method, "/api/v1"+path, fmt.Sprintf(body, args...))
	if status != http.StatusOK {
		n.t.Fatalf("%s %s: got status %d: %v", method, path, status, resp)
	}
	return resp
}

// wantError checks that a REST call fails with the given status and an error detail that contains text.
func (n *node) wantError(status int, text, method, path, body string) {
	n.t.Helper()
	got, resp := n.REST(method, "/api/v1"+path, body)
	if got != status || !strings.Contains(fmt.Sprint(resp["detail"]), text) {
		n.t.Errorf("%s %s %.200s: got status %d and %v, want %d and %q", method, path, body, got, resp["detail"], status, text)
	}
}

// template stores a template whose title is "T" and whose body is {{.text}}. fields are additional JSON members.
func (n *node) template(id, fields string) {
	n.t.Helper()
	n.call("PUT", "/templates/"+id, `{"content": [{"title": "T", "body": "{{.text}}"}], %s}`, fields)
}

func (n *node) profile(user, fields string) {
	n.t.Helper()
	n.call("PUT", "/users/"+user+"/profile", "{%s}", fields)
}

func (n *node) putPreference(user, preference string) {
	n.t.Helper()
	n.call("PUT", "/users/"+user+"/preferences", `{"preferences": [%s]}`, preference)
}

// send sends text to a user and returns the job id. fields are additional JSON members.
func (n *node) send(template, user, text string, fields ...string) string {
	n.t.Helper()
	members := append(fields, fmt.Sprintf(`"template_id": %q, "user_ids": [%q], "variables": {"text": %q}`, template, user, text))
	return n.call("POST", "/notifications/send", "{%s}", strings.Join(members, ", "))["job_id"].(string)
}

func (n *node) event(job, user, channel, kind string) {
	n.t.Helper()
	n.call("POST", "/notifications/"+job+"/events", `{"user_id": %q, "channel": %q, "type": %q}`, user, channel, kind)
}

// at returns the JSON value at a path such as "deliveries.0.sent", formatted as a string. "count" selects the length of an array.
func at(value any, path string) string {
	for name := range strings.SplitSeq(path, ".") {
		switch v := value.(type) {
		case object:
			value = v[name]
		case []any:
			value = nil
			if i, err := strconv.Atoi(name); err == nil && i < len(v) {
				value = v[i]
			} else if name == "count" {
				value = len(v)
			}
		}
	}

	return fmt.Sprint(value)
}

// want reports an error unless got and want print the same.
func (n *node) want(what string, got, want any) {
	n.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		n.t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// wantStates checks the deliveries in a user's notification log, oldest first. Each element of want has the form "CHANNEL STATE REASON".
func (n *node) wantStates(user string, want ...string) {
	n.t.Helper()
	var got []string
	for _, notification := range slices.Backward(n.call("GET", "/users/"+user+"/notifications", "")["notifications"].([]any)) {
		for _, d := range notification.(object)["deliveries"].([]any) {
			got = append(got, strings.TrimSpace(at(d, "channel")+" "+at(d, "state")+" "+at(d, "reason")))
		}
	}

	if !slices.Equal(got, want) {
		n.t.Errorf("the log of %s: got %q, want %q", user, got, want)
	}
}

func (n *node) status(job string) object {
	n.t.Helper()
	return n.call("GET", "/notifications/"+job+"/status", "")
}

// inbox returns the bodies of the items in a user's inbox, oldest first.
func (n *node) inbox(user string) (bodies []string) {
	n.t.Helper()
	for _, item := range slices.Backward(n.call("GET", "/users/"+user+"/inbox?page_size=1000", "")["items"].([]any)) {
		bodies = append(bodies, at(item, "body"))
	}
	return bodies
}

// publicRequest makes a request to the public listener, without a credential.
func (n *node) publicRequest(method, link, body string, headers ...string) *httptest.ResponseRecorder {
	r := httptest.NewRequestWithContext(n.t.Context(), method, link, strings.NewReader(body))
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	n.Server.Routes.ServeHTTP(w, r)
	return w
}

// syncList is a list that is safe for concurrent use by a test and its fake servers.
type syncList[T any] struct {
	mu   sync.Mutex
	list []T
}

func (r *syncList[T]) add(item T) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.list = append(r.list, item)
}

func (r *syncList[T]) all() []T {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.list)
}

// take removes and returns the first item, or returns the zero value.
func (r *syncList[T]) take() (item T) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if len(r.list) > 0 {
		item = r.list[0]
		r.list = r.list[1:]
	}
	return item
}
