package main

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/queues"
)

const (
	ann      = "ann@example.com"
	bob      = "bob@example.com"
	password = "correct horse"

	// margin is how far a test stays short of a deadline that must not pass yet, because real time keeps passing too.
	margin = 5 * time.Minute
)

func TestIdleSessionExpires(t *testing.T) {
	f := start(t)
	f.post("/signup", ann, password, http.StatusCreated)
	cookies := f.post("/login", ann, password, http.StatusNoContent).Result().Cookies()

	// Each request restarts the idle timeout.
	for range 2 {
		f.cluster.Advance(idleTimeout - margin)
		if got := f.getMe(cookies, http.StatusOK).Body.String(); got != ann+"\n" {
			t.Fatalf("GET /me = %q, want %q", got, ann+"\n")
		}
	}

	f.cluster.Advance(idleTimeout + margin)
	f.getMe(cookies, http.StatusUnauthorized)
}

func TestLoginLimitRefills(t *testing.T) {
	f := start(t)
	f.post("/signup", ann, password, http.StatusCreated)

	for range loginLimit {
		f.post("/login", ann, "wrong", http.StatusUnauthorized)
	}
	f.post("/login", ann, password, http.StatusTooManyRequests)

	// Each account has its own limit, and an empty address does not bypass it.
	f.post("/login", bob, password, http.StatusUnauthorized)
	f.post("/login", "", password, http.StatusBadRequest)

	// The token bucket refills one attempt at a time.
	f.cluster.Advance(loginWindow / loginLimit)
	f.post("/login", ann, password, http.StatusNoContent)
	f.post("/login", ann, password, http.StatusTooManyRequests)
}

func TestFlagClosesSignup(t *testing.T) {
	f := start(t)
	f.post("/signup", ann, password, http.StatusCreated)

	set := f.client.Flags().Set(project, nil)
	flag, err := set.Off(t.Context(), openFlag, nil)
	if err != nil {
		t.Fatal(err)
	}

	// Off waits for evaluations to see the change, but only for two seconds.
	if err := set.WaitFor(t.Context(), flag.Revision); err != nil {
		t.Fatal(err)
	}

	// A restart of the service does not open signup again.
	if err := setUp(t.Context(), f.client); err != nil {
		t.Fatal(err)
	}

	f.post("/signup", bob, password, http.StatusForbidden)
	f.cluster.RequireNotEnqueued(t, mailQueue, welcomeTask, &holdfasttest.TaskOptions{JSON: welcome{To: bob}})
}

func TestWelcomeMailIsRetried(t *testing.T) {
	f := start(t)
	m := &fakeMailer{err: errors.New("the mail server is down")}
	worker := newWorker(f.client, m)

	f.post("/signup", ann, password, http.StatusCreated)
	f.post("/signup", ann, password, http.StatusConflict)
	f.cluster.RequireEnqueued(t, mailQueue, welcomeTask, &holdfasttest.TaskOptions{JSON: welcome{To: ann}})

	task := f.cluster.WorkOne(t, worker)
	if task.State != queues.Retrying || task.Error != m.err.Error() {
		t.Fatalf("first attempt: state %s, error %q, want %s, %q", task.State, task.Error, queues.Retrying, m.err)
	}

	// The mail server recovers, but the task waits for its backoff.
	m.err = nil
	f.cluster.Advance(firstBackoff - margin)
	early, err := worker.RunOne(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if early != nil {
		t.Fatal("the task ran before the end of its backoff")
	}

	// Jitter adds up to a fifth of the backoff, which the second margin covers.
	f.cluster.Advance(2 * margin)
	task = f.cluster.WorkOne(t, worker)
	if task.State != queues.Completed || task.Attempt != 2 {
		t.Fatalf("retry: state %s, attempt %d, want %s, 2", task.State, task.Attempt, queues.Completed)
	}
	if want := []string{ann}; !slices.Equal(m.sent, want) {
		t.Fatalf("sent mail to %q, want %q", m.sent, want)
	}
}

// fakeMailer fails while err is set, and otherwise records the recipients.
type fakeMailer struct {
	err  error
	sent []string
}

func (m *fakeMailer) Send(_ context.Context, to, _ string) error {
	if m.err != nil {
		return m.err
	}
	m.sent = append(m.sent, to)
	return nil
}

// fixture is the service with a cluster of its own.
type fixture struct {
	t       *testing.T
	cluster *holdfasttest.Cluster
	client  *client.Client
	handler http.Handler
}

func start(t *testing.T) *fixture {
	t.Helper()
	t.Parallel()

	cluster := holdfasttest.Start(t, 1)
	c := cluster.Client()
	if err := setUp(t.Context(), c); err != nil {
		t.Fatal(err)
	}

	// Evaluations wait only two seconds for the first rules, which may be too short on a busy machine.
	if err := c.Flags().Set(project, nil).WaitFor(t.Context(), 1); err != nil {
		t.Fatal(err)
	}

	// One iteration keeps password hashing fast.
	return &fixture{t: t, cluster: cluster, client: c, handler: newHandler(c, newAccounts(1))}
}

func (f *fixture) post(path, email, password string, wantStatus int) *httptest.ResponseRecorder {
	f.t.Helper()

	form := url.Values{"email": {email}, "password": {password}}
	r := httptest.NewRequestWithContext(f.t.Context(), http.MethodPost, path, strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	return f.serve(r, wantStatus)
}

func (f *fixture) getMe(cookies []*http.Cookie, wantStatus int) *httptest.ResponseRecorder {
	f.t.Helper()

	r := httptest.NewRequestWithContext(f.t.Context(), http.MethodGet, "/me", nil)
	for _, cookie := range cookies {
		r.AddCookie(cookie)
	}
	return f.serve(r, wantStatus)
}

func (f *fixture) serve(r *http.Request, wantStatus int) *httptest.ResponseRecorder {
	f.t.Helper()

	w := httptest.NewRecorder()
	f.handler.ServeHTTP(w, r)
	if w.Code != wantStatus {
		f.t.Fatalf("%s %s: status %d, want %d: %s", r.Method, r.URL, w.Code, wantStatus, w.Body)
	}
	return w
}
