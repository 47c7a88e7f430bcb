package keys

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const issuerURL = "https://id.example.com"

type object = map[string]any

// issuer is an OpenID Connect provider for tests. It publishes a single key, signingKey(key).
type issuer struct {
	down         atomic.Bool
	key, fetches atomic.Int64
	// keepsID makes the provider publish each key with the id of key 0.
	keepsID atomic.Bool
}

func signingKey(n int64) *jose.JSONWebKey {
	return &jose.JSONWebKey{KeyID: fmt.Sprint(n), Key: ed25519.NewKeyFromSeed(bytes.Repeat([]byte{byte(n)}, ed25519.SeedSize))}
}

func (i *issuer) RoundTrip(req *http.Request) (*http.Response, error) {
	if i.down.Load() {
		return nil, errors.New("down")
	}

	document := object{"issuer": issuerURL, "jwks_uri": issuerURL + "/keys"}
	if req.URL.Path == "/keys" {
		i.fetches.Add(1)
		key := signingKey(i.key.Load()).Public()
		if i.keepsID.Load() {
			key.KeyID = "0"
		}
		document = object{"keys": []any{object{"kty": "future"}, key}}
	}

	w := httptest.NewRecorder()
	err := json.NewEncoder(w).Encode(document)
	return w.Result(), err
}

func (i *issuer) options() Options {
	return Options{OIDC: OIDC{Issuer: issuerURL, Audience: "holdfast", Grants: []string{"cn=dev=write:flags", "ops=admin"}, Transport: i}}
}

func sign(t testing.TB, alg jose.SignatureAlgorithm, key any, typ jose.ContentType, claimOverrides object) string {
	t.Helper()
	claims := object{"iss": issuerURL, "aud": "holdfast", "sub": "ann", "exp": time.Now().Add(time.Hour).Unix(), "groups": []any{object{}, "cn=dev"}}
	maps.Copy(claims, claimOverrides)

	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: alg, Key: key}, new(jose.SignerOptions).WithType(typ))
	if err != nil {
		t.Fatal(err)
	}

	text, err := jwt.Signed(signer).Claims(claims).Serialize()
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func token(t testing.TB, key int64, claimOverrides object) string {
	t.Helper()
	return sign(t, jose.EdDSA, signingKey(key), "JWT", claimOverrides)
}

func TestTokenHasGroupGrantsUntilExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, new(issuer).options())
		text := token(t, 0, nil)
		p := m.login("valid", text, ok)
		equal(t, "principal", fmt.Sprintln(p.Name, p.Person, p.Grants), "oidc:ann ann [write:flags:*]\n")
		time.Sleep(time.Hour + time.Minute)
		equal(t, "valid after its expiry", p.Valid(), false)
		m.login("expired and cached", text, serve.Unauthenticated)
	})
}

func TestGroupAndPersonClaimsAreConfigurable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := new(issuer).options()
		o.OIDC.Claim = "realm.roles"
		o.OIDC.PersonClaim = "email"
		m := start(t, o)
		claims := object{"realm": object{"roles": []string{"ops"}}, "email": "ann@example.com"}
		p := m.login("nested", token(t, 0, claims), ok)
		equal(t, "principal", fmt.Sprintln(p.Person, p.Grants), "ann@example.com [admin:*:*]\n")
		claims["email_verified"] = false
		m.login("unverified", token(t, 0, claims), serve.Unauthenticated)
	})
}

func TestGroupsCanBeObjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := new(issuer).options()
		o.OIDC.Claim = "groups.name"
		groups := []any{"ops", object{"id": "ops"}, object{"name": object{}}, object{"name": "cn=dev"}}
		p := start(t, o).login("objects", token(t, 0, object{"groups": groups}), ok)
		equal(t, "grants", fmt.Sprint(p.Grants), "[write:flags:*]")
	})
}

func TestTokenErrorQuotesWrongIssuerOrAudience(t *testing.T) {
	p, err := newProvider(new(issuer).options().OIDC, nil)
	want(t, "configure", err, ok)

	for name, value := range map[string]string{"iss": issuerURL + "/", "aud": "holdfast/"} {
		if _, _, err := p.check(t.Context(), token(t, 0, object{name: value})); err == nil || !strings.Contains(err.Error(), value) {
			t.Errorf("%s: got %v, want an error with %s", name, err, value)
		}
	}
}

func TestForgedAndForeignTokensAreRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := start(t, new(issuer).options())
		for what, text := range map[string]string{
			"issuer":       token(t, 0, object{"iss": issuerURL + "/other"}),
			"audience":     token(t, 0, object{"aud": "wiki"}),
			"no audience":  token(t, 0, object{"aud": []string{}}),
			"no expiry":    token(t, 0, object{"exp": nil}),
			"no subject":   token(t, 0, object{"sub": ""}),
			"too early":    token(t, 0, object{"nbf": time.Now().Add(time.Minute).Unix()}),
			"no grant":     token(t, 0, object{"groups": "not ops"}),
			"too large":    token(t, 0, object{"x": strings.Repeat("x", maxTokenBytes)}),
			"logout event": token(t, 0, object{"events": object{}}),
			"logout type":  sign(t, jose.EdDSA, signingKey(0), "logout+jwt", nil),
			"another key":  sign(t, jose.EdDSA, jose.JSONWebKey{KeyID: "0", Key: signingKey(1).Key}, "JWT", nil),
			"HMAC":         sign(t, jose.HS256, []byte(signingKey(0).Public().Key.(ed25519.PublicKey)), "JWT", nil),
			"unsigned":     base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + strings.Split(token(t, 0, nil), ".")[1] + ".",
		} {
			m.login(what, text, serve.Unauthenticated)
		}
	})
}

func TestSigningKeysAreRefreshedAndSurviveProviderOutages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := new(issuer)
		i.down.Store(true)
		m := start(t, i.options())
		m.login("down at the start", token(t, 0, nil), serve.Unavailable)
		m.login("an API key", m.key("a", "read"), ok)
		i.down.Store(false)
		time.Sleep(time.Minute)

		p := m.login("up", token(t, 0, nil), ok)
		i.key.Store(1)
		time.Sleep(time.Minute)
		m.login("a new key", token(t, 1, nil), ok)
		equal(t, "valid with a withdrawn key", p.Valid(), false)
		i.down.Store(true)
		time.Sleep(2 * fetchInterval)
		m.login("down again", token(t, 1, nil), ok)
	})
}

func TestSigningKeyReplacedUnderSameIDIsRefetched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		provider := new(issuer)
		provider.keepsID.Store(true)
		m := start(t, provider.options())
		old := token(t, 0, nil)
		m.login("before", old, ok)

		provider.key.Store(1)
		time.Sleep(minFetchInterval)
		m.login("the new key", sign(t, jose.EdDSA, jose.JSONWebKey{KeyID: "0", Key: signingKey(1).Key}, "JWT", nil), ok)
		m.login("the old key", old, serve.Unauthenticated)
	})
}

func TestEd25519AlgorithmNameIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		signedAs := func(alg string, key int64) string {
			header := base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, `{"alg":%q,"kid":"0"}`, alg))
			text := header + "." + strings.Split(token(t, 0, nil), ".")[1]
			signature := ed25519.Sign(signingKey(key).Key.(ed25519.PrivateKey), []byte(text))
			return text + "." + base64.RawURLEncoding.EncodeToString(signature)
		}

		m := start(t, new(issuer).options())
		m.login("Ed25519", signedAs("Ed25519", 0), ok)
		m.login("another key", signedAs("Ed25519", 1), serve.Unauthenticated)
		m.login("another algorithm", signedAs("RS256", 0), serve.Unauthenticated)
	})
}

func TestUnknownSigningKeysCauseFewFetches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := new(issuer)
		began := time.Now()

		m := start(t, i.options())
		for n := range int64(20) {
			_, err := m.authenticate(t.Context(), access.Credential{Token: token(t, n+1, nil)})
			want(t, "an unknown signing key", err, serve.Unauthenticated)
		}

		if got, limit := i.fetches.Load(), int64(time.Since(began)/minFetchInterval)+1; got > limit {
			t.Errorf("got %d fetches, want at most %d", got, limit)
		}
	})
}

func TestTokenCacheIsBounded(t *testing.T) {
	p, err := newProvider(new(issuer).options().OIDC, nil)
	want(t, "configure", err, ok)
	for i := range 2 * maxCachedTokens {
		p.addToCache(digest{byte(i), byte(i >> 8)}, nil)
	}
	equal(t, "cached tokens", len(p.verified), maxCachedTokens)
}

func FuzzToken(f *testing.F) {
	p, err := newProvider(new(issuer).options().OIDC, slog.New(slog.DiscardHandler))
	if err != nil || p.fetchKeys(f.Context()) != nil {
		f.Fatal("no provider:", err)
	}

	f.Add(`{"alg":"EdDSA","kid":"0"}`, `{"iss":"`+issuerURL+`","aud":"holdfast","sub":"a","exp":9999999999,"groups":["ops"]}`, "AAAA")
	f.Fuzz(func(t *testing.T, header, claims, signature string) {
		encode := base64.RawURLEncoding.EncodeToString
		_, _, err := p.check(t.Context(), encode([]byte(header))+"."+encode([]byte(claims))+"."+signature)
		want(t, "a token without a valid signature", err, serve.Unauthenticated)
	})
}
