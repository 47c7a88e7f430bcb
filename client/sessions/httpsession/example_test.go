package httpsession_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/httpsession"
)

// A server with a login, a page for logged-in users, and a logout.
func Example() {
	c, err := client.Dial(context.Background(), client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	guard := httpsession.New(c.Sessions(), &httpsession.Options{
		Device: func(r *http.Request) map[string]any { return map[string]any{"user_agent": r.UserAgent()} },
	})

	mux := http.NewServeMux()
	mux.HandleFunc("/login", func(w http.ResponseWriter, r *http.Request) {
		login := &sessions.CreateOptions{RememberMe: r.FormValue("remember") != ""}
		login.IP, login.Device = guard.Origin(r)
		tokens, err := c.Sessions().Create(r.Context(), "grace@httpsession", login)
		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
			return
		}

		guard.SetCookie(w, tokens)
	})
	mux.Handle("/account", guard.Wrap(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s, _ := httpsession.FromContext(r.Context())
		_, _ = io.WriteString(w, s.UserID)
	})))
	mux.HandleFunc("/logout", func(w http.ResponseWriter, r *http.Request) {
		if err := guard.Logout(w, r, nil); err != nil {
			http.Error(w, "you may still be logged in", http.StatusServiceUnavailable)
		}
	})

	server := httptest.NewTLSServer(mux) // browsers send the cookie over TLS only
	defer server.Close()
	browser := server.Client()
	browser.Jar, _ = cookiejar.New(nil)
	for _, path := range []string{"/account", "/login", "/account", "/logout", "/account"} {
		a, err := browser.Get(server.URL + path)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(path, a.StatusCode)
		_ = a.Body.Close()
	}
	// Prints:
	// /account 401
	// /login 200
	// /account 200
	// /logout 200
	// /account 401
}
