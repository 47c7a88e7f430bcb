package sdk_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/coreos/go-oidc/v3/oidc"

	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// The receiver verifies tokens with go-oidc, as a relying party does.
func TestLogoutTokensVerifyWithGeneratedOrConfiguredKey(t *testing.T) {
	const issuer = "https://id.example.com"
	var (
		verifier atomic.Pointer[oidc.IDTokenVerifier] // nil while the receiver is down
		accepted sync.Map                             // session ID -> user ID, for each verified logout token
	)
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		v := verifier.Load()
		if v == nil {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}

		token, err := v.VerifyLogout(r.Context(), r.PostFormValue("logout_token"))
		if err != nil {
			t.Log(err)
			w.WriteHeader(http.StatusBadRequest)
			return
		}

		accepted.Store(token.SessionID, token.Subject)
	}))
	defer receiver.Close()

	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	privateCluster := holdfasttest.Start(t, 1)
	s := privateCluster.Client().Sessions()
	loggedOut := make(map[string]string)
	loginAndLogout := func(user string) {
		login, err := s.Create(t.Context(), user, nil)
		must(login, err)
		must(s.Logout(t.Context(), login.Token, nil))
		loggedOut[login.SessionID] = user
	}

	allAccepted := func() bool {
		for id, user := range loggedOut {
			if got, _ := accepted.Load(id); got != user {
				return false
			}
		}
		return true
	}

	must(s.PutReceiver(t.Context(), &sessionspb.PutReceiverRequest{Name: "wiki", Url: receiver.URL, Protocol: "oidc", Issuer: issuer, Audience: "wiki"}))
	for i := range 20 {
		loginAndLogout(fmt.Sprint("user-", i))
	}

	eventually(t, "a backlog and an error", func() bool {
		list, _ := client.Collect(s.ListReceivers(t.Context()))
		return len(list) == 1 && list[0].Backlog == 20 && list[0].LastError != ""
	})

	config := &oidc.Config{ClientID: "wiki", SupportedSigningAlgs: []string{oidc.RS256, oidc.ES256}}
	verifier.Store(oidc.NewVerifier(issuer, oidc.NewRemoteKeySet(t.Context(), privateCluster.URL(0)+"/.well-known/jwks.json"), config))
	eventually(t, "tokens signed with the generated key", allAccepted)

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(key, err)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	must(der, err)
	must(s.PutLogoutKey(t.Context(), &sessionspb.SetLogoutKeyRequest{PrivateKey: string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))}))
	verifier.Store(oidc.NewVerifier(issuer, &oidc.StaticKeySet{PublicKeys: []crypto.PublicKey{key.Public()}}, config))

	loginAndLogout("ann")
	eventually(t, "a token signed with the issuer's key", allAccepted)
	must(nil, s.DeleteReceiver(t.Context(), "wiki"))
}
