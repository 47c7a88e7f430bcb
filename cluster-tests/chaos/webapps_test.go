package chaos_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/url"
	"sync"
	"testing"
	"time"

	"github.com/alexedwards/scs/v2"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
	"github.com/holdfastdb/holdfast/cluster-tests/chaos"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// webApps returns a rate-limited handler with three applications, which use scs, gorilla/sessions and httpsession.
// /APP/login?user=… logs a user in, /APP/logout logs the user out, and /APP/me prints the current user.
func webApps(t *testing.T, c *client.Client) http.Handler {
	check := func(err error) {
		if err != nil {
			t.Error(err)
		}
	}
	mux := http.NewServeMux()
	sessionsAPI := c.Sessions()

	manager := scs.New()
	scsstore.Use(manager, sessionsAPI, &scsstore.Options{UserKey: "user"})
	mux.Handle("/scs/{do}", manager.LoadAndSave(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.PathValue("do") {
		case "login":
			check(manager.RenewToken(r.Context()))
			manager.Put(r.Context(), "user", r.FormValue("user"))
		case "logout":
			check(manager.Destroy(r.Context()))
		default:
			fmt.Fprint(w, manager.GetString(r.Context(), "user"))
		}
	})))

	store := gorillastore.New(sessionsAPI, [][]byte{[]byte("signing key")}, &gorillastore.Options{UserKey: "user"})
	mux.HandleFunc("/gorilla/{do}", func(w http.ResponseWriter, r *http.Request) {
		session, err := store.Get(r, "session")
		check(err)

		switch r.PathValue("do") {
		case "login":
			session.Values["user"] = r.FormValue("user")
			check(store.Renew(r, w, session))
		case "logout":
			session.Options.MaxAge = -1
			check(session.Save(r, w))
		default:
			fmt.Fprint(w, session.Values["user"])
		}
	})

	guard := httpsession.New(sessionsAPI, nil)
	mux.HandleFunc("/plain/login", func(w http.ResponseWriter, r *http.Request) {
		tokens, err := sessionsAPI.Create(r.Context(), r.FormValue("user"), nil)
		check(err)
		guard.SetCookie(w, tokens)
	})
	mux.HandleFunc("/plain/logout", func(w http.ResponseWriter, r *http.Request) { check(guard.Logout(w, r, nil)) })
	mux.Handle("/plain/me", guard.Wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		session, _ := httpsession.FromContext(r.Context())
		fmt.Fprint(w, session.UserID)
	})))

	return httplimit.New(c.Limits(), func(r *http.Request) (limits.Request, bool) {
		return limits.Request{Client: r.FormValue("user")}, true
	}, nil).Wrap(mux)
}

// Browsers log in and out in parallel while the node that leads most shards gets SIGKILL. No request fails, a cookie
// copied before a logout is invalid after it, and the rate limit counts every request once.
func TestWebApplicationsSurviveKilledNode(t *testing.T) {
	testenv.Slow(t)
	const rounds, requestsPerRound = 6, 4
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	nodes, err := chaos.Start(t, chaos.Options{Nodes: 3})
	must(err)
	c, err := nodes.Dial(time.Minute)
	must(err)
	defer c.Close()
	policies := limitspb.NewPoliciesClient(c.Conn())
	quota := &limitspb.CreatePolicyRequest{Name: "web", Algorithm: "token_bucket", RateLimit: 1, TimeWindow: 86400, BurstCapacity: rounds * requestsPerRound}
	_, err = policies.CreatePolicy(t.Context(), quota)
	must(err)
	_, err = policies.AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: "web", ClientIds: []string{"*"}})
	must(err)
	leaders, err := nodes.Leaders(t.Context())
	must(err)
	victim := nodes.Nodes[0]
	for n, shards := range leaders {
		if len(shards) > len(leaders[victim]) {
			victim = n
		}
	}
	kill := sync.OnceFunc(victim.Kill)
	server := httptest.NewTLSServer(webApps(t, c))
	defer server.Close()
	site, err := url.Parse(server.URL)
	must(err)

	var browsers sync.WaitGroup
	for i := range 12 {
		app, user := []string{"scs", "gorilla", "plain"}[i%3], fmt.Sprint("user", i)
		jar, err := cookiejar.New(nil)
		must(err)

		browser := &http.Client{Transport: server.Client().Transport, Jar: jar}
		visit := func(page string, want int) string {
			status, body := fetch(t, browser, server.URL+"/"+app+"/"+page+"?user="+user)
			if status != want {
				t.Errorf("%s/%s of %s: got %d %q, want %d", app, page, user, status, body, want)
			}
			return body
		}

		loggedOut := http.StatusOK
		if app == "plain" {
			loggedOut = http.StatusUnauthorized
		}

		browsers.Go(func() {
			for round := range rounds {
				visit("login", http.StatusOK)
				if round == rounds/2 {
					kill()
				}

				if got := visit("me", http.StatusOK); got != user {
					t.Errorf("%s: got user %q, want %q", app, got, user)
				}

				copied := jar.Cookies(site)
				visit("logout", http.StatusOK)
				jar.SetCookies(site, copied)
				if visit("me", loggedOut) == user {
					t.Errorf("%s: %s is logged in after a logout", app, user)
				}
			}

			visit("me", http.StatusTooManyRequests)
		})
	}
	browsers.Wait()
}

// fetch returns the status and the body of a page, or 0 and an error message.
func fetch(t *testing.T, browser *http.Client, address string) (int, string) {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, address, nil)
	if err != nil {
		return 0, err.Error()
	}

	resp, err := browser.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err.Error()
	}
	return resp.StatusCode, string(body)
}
