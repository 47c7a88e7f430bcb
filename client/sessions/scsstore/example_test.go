package scsstore_test

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"

	"github.com/alexedwards/scs/v2"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/sessions/scsstore"
)

// A user is logged out on all other devices, for example after a change of the password.
func ExampleUse() {
	c, err := client.Dial(context.Background(), client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	manager := scs.New()
	scsstore.Use(manager, c.Sessions(), &scsstore.Options{Namespace: "shop", UserKey: "user_id"})

	mux := http.NewServeMux()
	mux.HandleFunc("/login", func(w http.ResponseWriter, r *http.Request) {
		if err := manager.RenewToken(r.Context()); err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
			return
		}
		manager.Put(r.Context(), "user_id", "heidi@scsstore")
	})
	mux.HandleFunc("/account", func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, cmp.Or(manager.GetString(r.Context(), "user_id"), "nobody"))
	})
	mux.HandleFunc("/logout-elsewhere", func(w http.ResponseWriter, r *http.Request) {
		here, err := scsstore.SessionID(r.Context(), manager)
		if err == nil {
			_, err = c.Sessions().RevokeUser(r.Context(), manager.GetString(r.Context(), "user_id"), &sessions.RevokeUserOptions{Except: here})
		}
		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
		}
	})

	server := httptest.NewServer(manager.LoadAndSave(mux))
	defer server.Close()
	var laptop, phone http.Client
	laptop.Jar, _ = cookiejar.New(nil)
	phone.Jar, _ = cookiejar.New(nil)
	get := func(browser *http.Client, path string) string {
		r, err := browser.Get(server.URL + path)
		if err != nil {
			log.Fatal(err)
		}
		defer r.Body.Close()
		text, _ := io.ReadAll(r.Body)
		return string(text)
	}
	get(&laptop, "/login")
	get(&phone, "/login")
	get(&laptop, "/logout-elsewhere")
	fmt.Println("laptop:", get(&laptop, "/account"))
	fmt.Println("phone:", get(&phone, "/account"))
	// Prints:
	// laptop: heidi@scsstore
	// phone: nobody
}
