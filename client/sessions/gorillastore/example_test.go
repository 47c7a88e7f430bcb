package gorillastore_test

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions/gorillastore"
)

// A login that appears in the list of the user's sessions.
func ExampleStore_Renew() {
	c, err := client.Dial(context.Background(), client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	signingKey := []byte("a random key of at least 32 bytes")
	store := gorillastore.New(c.Sessions(), [][]byte{signingKey}, &gorillastore.Options{Namespace: "blog", UserKey: "user_id"})

	login := func(w http.ResponseWriter, r *http.Request) {
		session, err := store.Get(r, "session")
		if err == nil {
			session.Values["user_id"] = "ivan@gorillastore"
			err = store.Renew(r, w, session)
		}

		if err != nil {
			http.Error(w, "try again later", http.StatusServiceUnavailable)
		}
	}

	login(httptest.NewRecorder(), httptest.NewRequest(http.MethodPost, "/login", nil))
	for s, err := range c.Sessions().List(context.Background(), "ivan@gorillastore") {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(s.UserID, s.Service)
	}
	// Prints:
	// ivan@gorillastore blog
}
