package httplimit_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/httplimit"
)

// Limit the requests to a handler by API key.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "http-api", limits.PolicyConfig{Limit: 1, Window: time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "http-api", []string{"http-key"}, nil); err != nil {
		log.Fatal(err)
	}

	hello := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "hello") })
	limited := httplimit.New(c.Limits(), httplimit.ByHeader("X-Api-Key"), nil).Wrap(hello)

	server := httptest.NewServer(limited)
	defer server.Close()
	for range 2 {
		req, err := http.NewRequest(http.MethodGet, server.URL, nil)
		if err != nil {
			log.Fatal(err)
		}

		req.Header.Set("X-Api-Key", "http-key")
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			log.Fatal(err)
		}

		_ = resp.Body.Close()
		fmt.Println(resp.Status, "- has Retry-After:", resp.Header.Get("Retry-After") != "")
	}
	// Prints:
	// 200 OK - has Retry-After: false
	// 429 Too Many Requests - has Retry-After: true
}

// Reject requests while the cluster is unavailable. By default they are allowed.
func ExampleLimiter() {
	c, err := client.Dial(context.Background(), client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	l := httplimit.New(c.Limits(), func(r *http.Request) (limits.Request, bool) {
		return limits.Request{Client: r.Header.Get("X-Tenant"), Resource: r.URL.Path}, r.URL.Path != "/healthz"
	}, &httplimit.Options{FailClosed: true})
	limited := l.Wrap(http.NotFoundHandler())

	_ = c.Close() // now no limit can be checked
	for _, path := range []string{"/orders", "/healthz"} {
		w := httptest.NewRecorder()
		limited.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		fmt.Println(path, w.Code)
	}
	// Prints:
	// /orders 503
	// /healthz 404
}
