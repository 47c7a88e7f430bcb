package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// receiver is an HTTP server for webhooks. It rejects all requests until open is called.
type receiver struct {
	url   string
	close func()

	mu     sync.Mutex
	isOpen bool
	bodies []string
}

// newReceiver starts a receiver in the simulated network. The caller must call close.
func newReceiver(s restShop) *receiver {
	host := s.net.Host(sinkIP)
	r := &receiver{url: "http://" + host.Addr(httpPort)}
	server := &http.Server{Handler: r, ReadHeaderTimeout: time.Minute}
	listener := mustValue(host.Listen(httpPort))(s.t)

	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(listener) })
	r.close = func() {
		_ = server.Close()
		serving.Wait()
	}
	return r
}

func (r *receiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	body, err := io.ReadAll(req.Body)
	r.mu.Lock()
	defer r.mu.Unlock()

	if err != nil || !r.isOpen {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}

	r.bodies = append(r.bodies, string(body))
}

func (r *receiver) open() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isOpen = true
}

// accepted returns the bodies of the accepted requests, in order.
func (r *receiver) accepted() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.bodies)
}

func TestFlagWebhooksSurviveCatalogLeaderChange(t *testing.T) {
	withREST(t, func(ctx context.Context, s restShop) {
		audit := newReceiver(s)
		defer audit.close()

		f := s.sdk.Flags().Set("shop", nil)
		mustValue(s.sdk.Flags().PutWebhook(ctx, "shop", "audit", flags.WebhookConfig{URL: audit.url}))(s.t)
		for _, key := range []string{"a", "b"} {
			mustValue(f.Put(ctx, key, flags.Boolean(true), nil))(s.t)
		}
		time.Sleep(5 * time.Second)
		if list := mustValue(client.Collect(s.sdk.Flags().ListWebhooks(ctx, "shop")))(s.t); len(list) != 1 || list[0].Backlog != 2 || list[0].Error == "" {
			s.t.Fatalf("got %v, want a backlog of 2 and an error", list)
		}

		mustValue(0, s.leader(serve.CatalogGroup).stop())(s.t)
		audit.open()
		time.Sleep(30 * time.Second)
		var revisions []uint32
		for _, body := range audit.accepted() {
			var event struct{ Data struct{ Revision uint32 } }
			mustValue(0, json.Unmarshal([]byte(body), &event))(s.t)
			revisions = append(revisions, event.Data.Revision)
		}
		s.expect("revisions", revisions, []uint32{1, 2})
	})
}

func TestBackChannelLogoutsSurviveLeaderChange(t *testing.T) {
	const issuer, users = "https://id.example.com", 20
	withREST(t, func(ctx context.Context, s restShop) {
		wiki := newReceiver(s)
		defer wiki.close()

		logins := s.sdk.Sessions()
		mustValue(logins.PutReceiver(ctx, &sessionspb.PutReceiverRequest{Name: "wiki", Url: wiki.url, Protocol: "oidc", Issuer: issuer, Audience: "wiki"}))(s.t)
		ended := make(map[string]string) // users by session
		for i := range users {
			user := fmt.Sprint("user-", i)
			login := mustValue(logins.Create(ctx, user, nil))(s.t)
			mustValue(logins.Logout(ctx, login.Token, nil))(s.t)
			ended[login.SessionID] = user
		}
		time.Sleep(5 * time.Second)
		if list := mustValue(client.Collect(logins.ListReceivers(ctx)))(s.t); len(list) != 1 || list[0].Backlog != users || list[0].LastError == "" {
			s.t.Fatalf("got %v, want a backlog of %d and an error", list, users)
		}

		shard, _ := s.list()[0].running().Node.ShardOf("user-0")
		mustValue(0, s.leader(shard).stop())(s.t)
		wiki.open()
		time.Sleep(30 * time.Second)
		keys := oidc.NewRemoteKeySet(oidc.ClientContext(ctx, s.http), s.leader(shard).url("/.well-known/jwks.json"))
		verifier := oidc.NewVerifier(issuer, keys, &oidc.Config{ClientID: "wiki", SupportedSigningAlgs: []string{oidc.RS256, oidc.ES256}})
		notified := make(map[string]string)
		for _, body := range wiki.accepted() {
			form := mustValue(url.ParseQuery(body))(s.t)
			token := mustValue(verifier.VerifyLogout(ctx, form.Get("logout_token")))(s.t)
			notified[token.SessionID] = token.Subject
		}
		s.expect("users by session", notified, ended)
	})
}
