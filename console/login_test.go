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

// withoutRedirects returns a copy of the browser that shares its cookies but does not follow redirects.
func (c *site) withoutRedirects() *site {
	other := *c
	client := *c.client
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	other.client = &client
	return &other
}

// loggedIn creates an API key for person and returns a new browser that has logged in with it.
func (c *site) loggedIn(person string, grants ...string) *site {
	key := must(keyspb.NewKeysClient(c.conn).CreateKey(c.t.Context(), &keyspb.CreateKeyRequest{Name: person, Owner: person, Grants: grants}))
	return c.withoutCookies().get("roles").submit("login", "key", key.Secret).status(200).site
}

// withStolenCookie returns a new browser that sends a copy of c's login cookie to any node.
func (c *site) withStolenCookie() *site {
	for _, cookie := range c.client.Jar.Cookies(must(url.Parse(c.base))) {
		if cookie.Name == "holdfast" {
			return c.withoutCookies().with("Cookie", cookie.String())
		}
	}
	panic("the browser has no login")
}

// leadsTo stops the test unless the URL after redirects is want.
func (r *reply) leadsTo(want string) *reply {
	r.site.t.Helper()
	if r.url != want {
		r.site.t.Fatalf("redirected to %q, want %q:\n%s", r.url, want, r.main())
	}
	return r
}

const loginForRoles = "login?next=roles"

func TestLoginRedirectsOnlyWithinConsole(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		wrong := keys.Generate()
		form := c.get("keys?q=ad").golden("login").submit("login", "key", wrong).status(401).has("unknown or was revoked").lacks(wrong)
		form.submit("login", "key", c.adminKey).leadsTo("keys?q=ad").status(200).lacks(c.adminKey)
		c.get("/api/v1/keys").status(401)
		c.get("audit?operation=LogIn").has("key:admin from 127.0.0.100")

		for _, next := range []string{"//evil.example", "https://evil.example", `/\evil.example`, "javascript:alert(1)", "../api", "keys/../..", "keys\r\nX: y"} {
			if got := c.withoutRedirects().post("login", "key", c.adminKey, "next", next).header.Get("Location"); got != "./" {
				t.Errorf("next=%q: redirected to %q, want the home page", next, got)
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

func TestLoginCookieIsSecureOverHTTPS(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		for header, value := range map[string]string{"X-Forwarded-Proto": "https", "Origin": "https://127.0.0.1:7480", "Accept": "*/*"} {
			got := must(http.ParseSetCookie(c.withoutCookies().withoutRedirects().with(header, value).post("login", "key", c.adminKey).header.Get("Set-Cookie")))
			want := "__Host-holdfast=; Path=/; HttpOnly; Secure; SameSite=Lax"
			if header == "Accept" {
				want = "holdfast=; Path=/; HttpOnly; SameSite=Lax"
			}

			c.withoutCookies().with("Cookie", got.Name+"="+got.Value).get("roles").leadsTo("roles")
			if got.Value = ""; got.String() != want {
				t.Errorf("with %s: got %q, want %q", header, got, want)
			}
		}

		c.loggedIn("mallory", "read").withStolenCookie().with("X-Forwarded-Proto", "https").get("roles").leadsTo(loginForRoles)
		remote := c.with("Host", "192.0.2.1")
		remote.get("login").has("without TLS")
		remote.with("X-Forwarded-Proto", "https").get("login").lacks("without TLS")
	}, needLogin)
}

func TestFailedLoginsAreRateLimitedPerClient(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		guesser := c.with("X-Forwarded-For", "192.0.2.1")
		for n := 0; guesser.post("login", "key", "guess").code != 429; n++ {
			if n == 70 {
				t.Fatal("no status 429 after 70 failed logins")
			}
		}

		c.with("X-Forwarded-For", "192.0.2.2").post("login", "key", c.adminKey, "next", "logins").has("192.0.2.2")
	}, needLogin, func(c *process.Config) {
		c.TrustedProxies = []netip.Prefix{netip.MustParsePrefix("127.0.0.100/32")}
	})
}

func TestRevokedLoginClosesStreamsOnAllNodesWithinOneSecond(t *testing.T) {
	runNodes(t, 2, func(t *testing.T, c *site) {
		admin := c.loggedIn("root", "admin")
		for name, endLogin := range map[string]func(*site){
			"logout":  func(browser *site) { browser.post("logout").leadsTo("login").has("You have logged out") },
			"ended":   func(*site) { admin.get("logins").submit("login-end").has("Ended a login of ended") },
			"revoked": func(*site) { admin.post("key-revoke", "name", "revoked").submit("key-revoke", "_name", "revoked") },
		} {
			browser := c.loggedIn(name, "read")
			tab := browser.withStolenCookie()
			tab.base = "http://" + c.nodes[1].HTTPAddr() + "/console/"
			tab.get("roles").has("key:" + name)

			req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, tab.base+"live", http.NoBody))
			req.Header = tab.header
			stream, began := must(tab.client.Do(req)), time.Now() //nolint:bodyclose // read to its end, or closed by the timer
			timeout := time.AfterFunc(time.Second, func() { _ = stream.Body.Close() })

			endLogin(browser)
			if events, err := io.ReadAll(stream.Body); !timeout.Stop() || !strings.Contains(string(events), "event: ended") {
				t.Errorf("%s: got %q and error %v after %v, want the stream to close within a second", name, events, err, time.Since(began))
			}

			_ = stream.Body.Close()
			tab.with("Holdfast-Live", "1").get("roles").status(401)
			tab.get("roles").leadsTo(loginForRoles)
		}
	}, needLogin)
}

func TestLoginSurvivesQuorumLoss(t *testing.T) {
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

func TestSessionsAPICannotCreateOrRevokeConsoleLogins(t *testing.T) {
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

func TestStaleCookieDoesNotBlockLoopbackConsole(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		old := c.with("Cookie", "holdfast=old")
		old.get("roles").leadsTo("roles").has("<dd>local</dd>")
		old.post("key-create", "_back", "roles").leadsTo(loginForRoles)
	})
}

func TestLoginRequiresStepUpAndExpiresDespiteRefreshes(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		reader := c.loggedIn("reader", "read")
		idle := c.loggedIn("absent", "read").with("Holdfast-Live", "1")
		c.post("login", "key", c.adminKey)
		create, thief := []string{"name", "x", "grants", "admin", "_back", "keys", "_confirmed", "1", "_name", "x"}, c.withStolenCookie()
		time.Sleep(11 * time.Minute)
		c.post("key-create", create...).has("Log in again").submit("login", "key", c.adminKey).leadsTo("keys").lacks("key?name=x")
		thief.post("key-create", create...).leadsTo("login?next=keys")
		c.post("key-create", create...).has("Created the key x")

		reader.get("roles").leadsTo("roles")
		idle.get("roles").status(200)
		time.Sleep(19 * time.Minute)
		reader.get("roles").leadsTo("roles")
		idle.get("roles").status(401)
	}, needLogin)
}

// identityProvider is a fake OIDC provider. It requires both the client secret and PKCE.
type identityProvider struct {
	key   ed25519.PrivateKey
	codes sync.Map // maps each issued code to its authorization struct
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

	body := idClaims{
		"issuer": providerURL, "jwks_uri": providerURL + "/keys", "authorization_endpoint": providerURL + "/auth", "token_endpoint": providerURL + "/token",
		"keys": []jose.JSONWebKey{{KeyID: "1", Key: p.key.Public()}},
	}

	if r.URL.Path == "/token" {
		stored, _ := p.codes.LoadAndDelete(r.FormValue("code"))
		a, _ := stored.(authorization)

		body = idClaims{"access_token": "unused", "id_token": a.token}
		if _, secret, _ := r.BasicAuth(); secret != "secret" || r.FormValue("redirect_uri") != a.request.Get("redirect_uri") ||
			oauth2.S256ChallengeFromVerifier(r.FormValue("code_verifier")) != a.request.Get("code_challenge") {
			w.WriteHeader(http.StatusBadRequest)
			body = idClaims{"error": "invalid_grant"}
		}
	}

	err := json.NewEncoder(w).Encode(body)
	return w.Result(), err
}

// signIDToken returns an ID token for the user ann. changes overrides its claims.
func signIDToken(key ed25519.PrivateKey, nonce string, changes idClaims) string {
	claims := idClaims{"iss": providerURL, "aud": "console", "sub": "ann", "exp": time.Now().Unix() + 1, "groups": []string{"ops"}, "nonce": nonce}
	maps.Copy(claims, changes)
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: jose.JSONWebKey{KeyID: "1", Key: key}}, nil))
	return must(jwt.Signed(signer).Claims(claims).Serialize())
}

// authorize starts an OIDC login in c, and issues a code for a token signed with key. It returns the parameters of the
// authorization request, and the callback URL to which the provider would redirect.
func (p *identityProvider) authorize(c *site, query string, key ed25519.PrivateKey, changes idClaims) (url.Values, string) {
	params := must(url.Parse(c.withoutRedirects().get("login-provider?" + query).status(303).header.Get("Location"))).Query()
	code := rand.Text()
	p.codes.Store(code, authorization{params, signIDToken(key, params.Get("nonce"), changes)})
	return params, params.Get("redirect_uri") + "?code=" + code + "&state=" + params.Get("state")
}

func runWithProvider(t *testing.T, test func(*testing.T, *site, *identityProvider)) {
	p := &identityProvider{key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))}
	run(t, func(t *testing.T, c *site) { test(t, c, p) }, needLogin, func(c *process.Config) {
		c.Credentials.OIDC = keys.OIDC{Issuer: providerURL, Audience: "api", ClientID: "console", ClientSecret: "secret", Grants: []string{"ops=admin"}, Transport: p}
	})
}

func TestOIDCLoginOutlivesIDTokenAndStepsUpAtProvider(t *testing.T) {
	runWithProvider(t, func(t *testing.T, c *site, p *identityProvider) {
		c.get("roles").has("Log in with id.example.com", "login-provider?next=roles")
		_, callback := p.authorize(c, "next=roles", p.key, nil)
		c.get(callback).leadsTo("roles")
		time.Sleep(time.Minute)
		c.get("roles").has("oidc:ann", "admin:*:*")
		c.post("audit-retain", "days", "7").has("Log in again", "login-provider?again=1")

		for age, want := range map[int64]string{3600: "Log in again", 0: "Older records are deleted"} {
			params, callback := p.authorize(c, "again=1&next=//evil.example", p.key, idClaims{"auth_time": time.Now().Unix() - age})
			if to := c.withoutRedirects().get(callback).header.Get("Location"); params.Get("prompt") != "login" || params.Get("max_age") != "0" || to != "./" {
				t.Errorf("got parameters %v and a redirect to %q, want forced reauthentication and the home page", params, to)
			}
			c.post("audit-retain", "days", "7").has(want)
		}

		params, _ := p.authorize(c.with("Referer", "https://127.0.0.1:7480/ops/login?next=keys"), "", p.key, nil)
		if got, want := params.Get("redirect_uri"), "https://127.0.0.1:7480/ops/login-callback"; got != want {
			t.Errorf("behind a proxy: got the callback %q, want %q", got, want)
		}
	})
}

func TestOIDCRejectsForeignCodesAndTokens(t *testing.T) {
	runWithProvider(t, func(t *testing.T, c *site, p *identityProvider) {
		for _, changes := range []idClaims{{"nonce": "other"}, {"nonce": nil}, {"aud": "api"}, {"azp": "wiki"}, {"iss": "x"}, {"exp": 1}, {"groups": "guests"}} {
			_, callback := p.authorize(c, "", p.key, changes)
			c.get(callback).has("credential not accepted")
		}
		_, forged, _ := ed25519.GenerateKey(nil)
		_, callback := p.authorize(c, "", forged, nil)
		c.get(callback).has("not signed by the OIDC provider")

		victim, stolen := p.authorize(c.withoutCookies(), "", p.key, nil)
		c.get(stolen).has("another browser")
		own, _ := p.authorize(c, "", p.key, nil)
		c.get(stolen).has("another browser")
		c.get(strings.Replace(stolen, victim.Get("state"), own.Get("state"), 1)).has("invalid_grant")
		c.post("login", "key", signIDToken(p.key, "", idClaims{"aud": "api"})).status(401)
		c.get("roles").leadsTo(loginForRoles)

		for n, body := 0, ""; !strings.Contains(body, "too many failed logins"); n++ {
			own, _ = p.authorize(c, "", p.key, nil)
			if body = c.get("login-callback?code=guess&state=" + own.Get("state")).body; n == 80 {
				t.Fatal("not rate limited after 80 invalid authorization codes")
			}
			time.Sleep(100 * time.Millisecond) // unauthenticated clients are also rate limited
		}
	})
}
