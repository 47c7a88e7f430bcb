package console_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"golang.org/x/oauth2"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
)

func needLogin(c *process.Config) { c.Auth = true }

// withoutCookies returns a browser without cookies.
func (c *site) withoutCookies() *site {
	other := *c
	other.client = &http.Client{Transport: c.client.Transport, Jar: must(cookiejar.New(nil))}
	return &other
}

// staying returns the same browser, which follows no redirects.
func (c *site) staying() *site {
	other := *c
	client := *c.client
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	other.client = &client
	return &other
}

// loggedIn returns a browser that has logged in with the new key of a person.
func (c *site) loggedIn(person string, grants ...string) *site {
	key := must(keyspb.NewKeysClient(c.conn).CreateKey(c.t.Context(), &keyspb.CreateKeyRequest{Name: person, Owner: person, Grants: grants}))
	return c.withoutCookies().get("roles").submit("login", "key", key.Secret).status(200).site
}

// thief returns a browser with a copy of the login cookie, which it sends to any node.
func (c *site) thief() *site {
	for _, cookie := range c.client.Jar.Cookies(must(url.Parse(c.base))) {
		if cookie.Name == "holdfast" {
			return c.withoutCookies().with("Cookie", cookie.String())
		}
	}
	panic("the browser has no login")
}

func (r *reply) leadsTo(want string) *reply {
	r.site.t.Helper()
	if r.url != want {
		r.site.t.Fatalf("got to %q, want %q:\n%s", r.url, want, r.main())
	}
	return r
}

const loginForRoles = "login?next=roles"

func TestALoginLeadsBackAndOnlyIntoTheConsole(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		wrong := keys.Generate()
		form := c.get("keys?q=ad").golden("login").submit("login", "key", wrong).status(401).has("unknown or was revoked").lacks(wrong)
		form.submit("login", "key", c.adminKey).leadsTo("keys?q=ad").status(200).lacks(c.adminKey)
		c.get("/api/v1/keys").status(401)
		c.get("audit?operation=LogIn").has("key:admin from 127.0.0.100")

		for _, next := range []string{"//evil.example", "https://evil.example", `/\evil.example`, "javascript:alert(1)", "../api", "keys/../..", "keys\r\nX: y"} {
			if got := c.staying().post("login", "key", c.adminKey, "next", next).header.Get("Location"); got != "./" {
				t.Errorf("next=%q: got to %q, want the first page", next, got)
			}
		}

		for _, action := range []string{"login", "logout"} {
			c.with("Sec-Fetch-Site", "same-site").post(action, "key", c.adminKey).status(403)
			c.with("Origin", "http://evil.example").post(action, "key", c.adminKey).status(403)
			c.with("Host", "evil.example").post(action, "key", c.adminKey).status(421)
		}

		c.get("logout")
		c.get(loginForRoles).leadsTo("roles")
	}, needLogin)
}

func TestTheCookieIsSecureIfTheBrowserUsesHTTPS(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		for header, value := range map[string]string{"X-Forwarded-Proto": "https", "Origin": "https://127.0.0.1:7480", "Accept": "*/*"} {
			got := must(http.ParseSetCookie(c.withoutCookies().staying().with(header, value).post("login", "key", c.adminKey).header.Get("Set-Cookie")))
			want := "__Host-holdfast=; Path=/; HttpOnly; Secure; SameSite=Lax"
			if header == "Accept" {
				want = "holdfast=; Path=/; HttpOnly; SameSite=Lax"
			}

			c.withoutCookies().with("Cookie", got.Name+"="+got.Value).get("roles").leadsTo("roles")
			if got.Value = ""; got.String() != want {
				t.Errorf("with %s: got %q, want %q", header, got, want)
			}
		}

		c.loggedIn("mallory", "read").thief().with("X-Forwarded-Proto", "https").get("roles").leadsTo(loginForRoles)
		remote := c.with("Host", "192.0.2.1")
		remote.get("login").has("without TLS")
		remote.with("X-Forwarded-Proto", "https").get("login").lacks("without TLS")
	}, needLogin)
}

func TestFailedLoginsAreLimitedForEachClient(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		guesser := c.with("X-Forwarded-For", "192.0.2.1")
		for n := 0; guesser.post("login", "key", "guess").code != 429; n++ {
			if n == 70 {
				t.Fatal("70 failed logins were not limited")
			}
		}

		c.with("X-Forwarded-For", "192.0.2.2").post("login", "key", c.adminKey, "next", "logins").has("192.0.2.2")
	}, needLogin, func(c *process.Config) {
		c.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("127.0.0.100/32")}
	})
}

func TestAnEndedLoginEndsTheStreamsOfAllNodesWithinASecond(t *testing.T) {
	runNodes(t, 2, func(t *testing.T, c *site) {
		admin := c.loggedIn("root", "admin")
		for name, end := range map[string]func(*site){
			"logout":  func(own *site) { own.post("logout").leadsTo("login").has("You have logged out") },
			"ended":   func(*site) { admin.get("logins").submit("login-end").has("Ended a login of ended") },
			"revoked": func(*site) { admin.post("key-revoke", "name", "revoked").submit("key-revoke", "_name", "revoked") },
		} {
			own := c.loggedIn(name, "read")
			tab := own.thief()
			tab.base = "http://" + c.nodes[1].HTTPAddr() + "/console/"
			tab.get("roles").has("key:" + name)

			q := must(http.NewRequestWithContext(t.Context(), http.MethodGet, tab.base+"live", http.NoBody))
			q.Header = tab.header
			stream, began := must(tab.client.Do(q)), time.Now() //nolint:bodyclose // read to its end, or closed by the timer
			timeout := time.AfterFunc(time.Second, func() { _ = stream.Body.Close() })

			end(own)
			if events, err := io.ReadAll(stream.Body); !timeout.Stop() || !strings.Contains(string(events), "event: ended") {
				t.Errorf("%s: got %q and error %v after %v, want the end within a second", name, events, err, time.Since(began))
			}

			_ = stream.Body.Close()
			tab.with("Holdfast-Live", "1").get("roles").status(401)
			tab.get("roles").leadsTo(loginForRoles)
		}
	}, needLogin)
}

func TestALoginOutlastsTheQuorum(t *testing.T) {
	runNodes(t, 3, func(t *testing.T, c *site) {
		ann := c.loggedIn("ann", "read")
		ann.awaitText("./", "All is well.")

		for _, other := range []string{"127.0.0.2", "127.0.0.3"} {
			c.net.Cut(network.Link{From: other, To: "127.0.0.1"})
			c.net.Cut(network.Link{From: "127.0.0.1", To: other})
		}

		for range 2 {
			time.Sleep(3 * time.Second)
			began := time.Now()
			ann.get("./").has("No response from")
			if took := time.Since(began); took > 600*time.Millisecond {
				t.Errorf("the overview took %v, want at most 600ms", took)
			}
		}

		c.get("login").status(200).lacks("No response from")
	}, needLogin)
}

func TestTheAPIOfSessionsNeitherMakesNorEndsALogin(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		api := sessionspb.NewSessionsClient(c.conn)
		ann := c.loggedIn("ann", "admin")

		for _, user := range []string{"holdfast console", "key:admin"} {
			made := must(api.Create(t.Context(), &sessionspb.CreateSessionRequest{UserId: user}))
			c.withoutCookies().with("Cookie", "holdfast="+made.Token).get("roles").leadsTo(loginForRoles)
		}

		must(api.PutPolicy(t.Context(), &sessionspb.PutSessionPolicyRequest{Type: "web", MaxSessions: new(uint32(1)), OnLimit: "refuse"}))
		c.loggedIn("bob", "read")
		must(api.RevokeMatching(t.Context(), &sessionspb.RevokeMatchingRequest{Type: "web"}))
		ann.get("logins").has("key:ann", "key:bob")
	}, needLogin)
}

func TestAnOldCookieDoesNotLockALoopbackConsole(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		old := c.with("Cookie", "holdfast=old")
		old.get("roles").leadsTo("roles").has("<dd>local</dd>")
		old.post("key-create", "_back", "roles").leadsTo(loginForRoles)
	})
}

func TestALoginNeedsAStepUpAndThenIdlesDespiteRefreshes(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		reader := c.loggedIn("reader", "read")
		absent := c.loggedIn("absent", "read").with("Holdfast-Live", "1")
		c.post("login", "key", c.adminKey)
		create, thief := []string{"name", "x", "grants", "admin", "_back", "keys", "_confirmed", "1", "_name", "x"}, c.thief()
		time.Sleep(11 * time.Minute)
		c.post("key-create", create...).has("Log in again").submit("login", "key", c.adminKey).leadsTo("keys").lacks("key?name=x")
		thief.post("key-create", create...).leadsTo("login?next=keys")
		c.post("key-create", create...).has("Created the key x")

		reader.get("roles").leadsTo("roles")
		absent.get("roles").status(200)
		time.Sleep(19 * time.Minute)
		reader.get("roles").leadsTo("roles")
		absent.get("roles").status(401)
	}, needLogin)
}

// identityProvider is an OIDC provider with a confidential client that must use PKCE.
type identityProvider struct {
	key   ed25519.PrivateKey
	codes sync.Map // of authorization
}

type authorization struct {
	request url.Values
	token   string
}

type idClaims = map[string]any

const providerURL = "https://id.example.com"

func (p *identityProvider) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")

	answer := idClaims{
		"issuer": providerURL, "jwks_uri": providerURL + "/keys", "authorization_endpoint": providerURL + "/auth", "token_endpoint": providerURL + "/token",
		"keys": []jose.JSONWebKey{{KeyID: "1", Key: p.key.Public()}},
	}

	if r.URL.Path == "/token" {
		stored, _ := p.codes.LoadAndDelete(r.FormValue("code"))
		a, _ := stored.(authorization)

		answer = idClaims{"access_token": "unused", "id_token": a.token}
		if _, secret, _ := r.BasicAuth(); secret != "secret" || r.FormValue("redirect_uri") != a.request.Get("redirect_uri") ||
			oauth2.S256ChallengeFromVerifier(r.FormValue("code_verifier")) != a.request.Get("code_challenge") {
			w.WriteHeader(http.StatusBadRequest)
			answer = idClaims{"error": "invalid_grant"}
		}
	}

	err := json.NewEncoder(w).Encode(answer)
	return w.Result(), err
}

func signID(key ed25519.PrivateKey, nonce string, changes idClaims) string {
	claims := idClaims{"iss": providerURL, "aud": "console", "sub": "ann", "exp": time.Now().Unix() + 1, "groups": []string{"ops"}, "nonce": nonce}
	maps.Copy(claims, changes)
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: jose.JSONWebKey{KeyID: "1", Key: key}}, nil))
	return must(jwt.Signed(signer).Claims(claims).Serialize())
}

// authorize sends a browser to the provider. It returns the parameters that arrive there, and the URL of the way back.
func (p *identityProvider) authorize(c *site, query string, key ed25519.PrivateKey, changes idClaims) (url.Values, string) {
	q := must(url.Parse(c.staying().get("login-provider?" + query).status(303).header.Get("Location"))).Query()
	code := rand.Text()
	p.codes.Store(code, authorization{q, signID(key, q.Get("nonce"), changes)})
	return q, q.Get("redirect_uri") + "?code=" + code + "&state=" + q.Get("state")
}

func runWithProvider(t *testing.T, test func(*testing.T, *site, *identityProvider)) {
	p := &identityProvider{key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))}
	run(t, func(t *testing.T, c *site) { test(t, c, p) }, needLogin, func(c *process.Config) {
		c.Credentials.OIDC = keys.OIDC{Issuer: providerURL, Audience: "api", ClientID: "console", ClientSecret: "secret", Grants: []string{"ops=admin"}, Transport: p}
	})
}

func TestALoginThroughOIDCOutlastsItsTokenAndStepsUpAtTheProvider(t *testing.T) {
	runWithProvider(t, func(t *testing.T, c *site, p *identityProvider) {
		c.get("roles").has("Log in with id.example.com", "login-provider?next=roles")
		_, back := p.authorize(c, "next=roles", p.key, nil)
		c.get(back).leadsTo("roles")
		time.Sleep(time.Minute)
		c.get("roles").has("oidc:ann", "admin:*:*")
		c.post("audit-retain", "days", "7").has("Log in again", "login-provider?again=1")

		for age, want := range map[int64]string{3600: "Log in again", 0: "Older records are deleted"} {
			q, back := p.authorize(c, "again=1&next=//evil.example", p.key, idClaims{"auth_time": time.Now().Unix() - age})
			if to := c.staying().get(back).header.Get("Location"); q.Get("prompt") != "login" || q.Get("max_age") != "0" || to != "./" {
				t.Errorf("got the request %v and the next page %q, want a new authentication and the first page", q, to)
			}
			c.post("audit-retain", "days", "7").has(want)
		}

		q, _ := p.authorize(c.with("Referer", "https://127.0.0.1:7480/ops/login?next=keys"), "", p.key, nil)
		if got, want := q.Get("redirect_uri"), "https://127.0.0.1:7480/ops/login-callback"; got != want {
			t.Errorf("behind a proxy: got the callback %q, want %q", got, want)
		}
	})
}

func TestOIDCRejectsTheCodesAndTokensOfOthers(t *testing.T) {
	runWithProvider(t, func(t *testing.T, c *site, p *identityProvider) {
		for _, changes := range []idClaims{{"nonce": "other"}, {"nonce": nil}, {"aud": "api"}, {"azp": "wiki"}, {"iss": "x"}, {"exp": 1}, {"groups": "guests"}} {
			_, back := p.authorize(c, "", p.key, changes)
			c.get(back).has("credential not accepted")
		}
		_, forged, _ := ed25519.GenerateKey(nil)
		_, back := p.authorize(c, "", forged, nil)
		c.get(back).has("not signed by the OIDC provider")

		victim, stolen := p.authorize(c.withoutCookies(), "", p.key, nil)
		c.get(stolen).has("another browser")
		own, _ := p.authorize(c, "", p.key, nil)
		c.get(stolen).has("another browser")
		c.get(strings.Replace(stolen, victim.Get("state"), own.Get("state"), 1)).has("invalid_grant")
		c.post("login", "key", signID(p.key, "", idClaims{"aud": "api"})).status(401)
		c.get("roles").leadsTo(loginForRoles)

		for n, answer := 0, ""; !strings.Contains(answer, "too many failed logins"); n++ {
			own, _ = p.authorize(c, "", p.key, nil)
			if answer = c.get("login-callback?code=guess&state=" + own.Get("state")).body; n == 80 {
				t.Fatal("80 wrong codes were not limited")
			}
			time.Sleep(100 * time.Millisecond) // unauthenticated clients are also rate limited
		}
	})
}
