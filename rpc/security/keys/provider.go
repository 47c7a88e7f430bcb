package keys

import (
	"cmp"
	"context"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

const (
	fetchInterval = 5 * time.Minute
	// minFetchInterval is the minimum time between fetches of the signing keys. It is needed because any token with an unknown key or
	// invalid signature triggers a fetch.
	minFetchInterval = 5 * time.Second
	fetchTimeout     = 10 * time.Second
	maxDocumentBytes = 1 << 20
)

// provider verifies the tokens of an OpenID Connect provider.
type provider struct {
	OIDC
	rules  []grantRule
	client *http.Client
	fetch  *refresher
	keys   atomic.Pointer[map[string]*jose.JSONWebKey] // by id and thumbprint; nil until a fetch succeeds

	discovered  atomic.Pointer[discovery] // nil until the discovery document has been fetched
	exchangeSem chan struct{}             // limits concurrent authorization code exchanges

	mu       sync.RWMutex
	verified map[digest]*access.Principal // cache of verified tokens, by hash
}

// discovery is the OpenID Connect Discovery document.
type discovery struct {
	Issuer        string `json:"issuer"`
	JWKS          string `json:"jwks_uri"`
	Authorization string `json:"authorization_endpoint"`
	Token         string `json:"token_endpoint"`
}

func newProvider(o OIDC, log *slog.Logger) (*provider, error) {
	rules, err := o.parse()
	if err != nil {
		return nil, fmt.Errorf("OIDC: %w", err)
	}

	o.Claim, o.PersonClaim = cmp.Or(o.Claim, "groups"), cmp.Or(o.PersonClaim, "sub")
	p := &provider{OIDC: o, rules: rules, verified: make(map[digest]*access.Principal), client: &http.Client{
		Transport: o.Transport, Timeout: fetchTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }, // a redirect could downgrade to HTTP
	}}

	p.exchangeSem = make(chan struct{}, maxExchanges)
	p.fetch = newRefresher(minFetchInterval, func(ctx context.Context) error {
		err := p.fetchKeys(ctx)
		if err != nil && ctx.Err() == nil {
			log.Warn("cannot get the signing keys of the OIDC provider; any previous ones stay in use", "error", err)
		}
		return err
	})
	return p, nil
}

// requestKeys keeps the signing keys up to date until ctx is done.
func (p *provider) requestKeys(ctx context.Context) {
	p.fetch.request()
	for sleep.For(ctx, fetchInterval) == nil {
		p.fetch.request()
	}
}

func (p *provider) fetchKeys(ctx context.Context) error {
	location := p.JWKS
	if location == "" || p.ClientID != "" {
		var discovered discovery
		if err := p.get(ctx, strings.TrimSuffix(p.Issuer, "/")+"/.well-known/openid-configuration", &discovered); err != nil {
			return err
		}
		if discovered.Issuer != p.Issuer {
			return fmt.Errorf("the provider's issuer is %.200q, not %q", discovered.Issuer, p.Issuer)
		}

		p.discovered.Store(&discovered)
		location = cmp.Or(location, discovered.JWKS)
	}

	var set struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if err := p.get(ctx, location, &set); err != nil {
		return err
	}
	if set.Keys == nil {
		return errors.New("the response is not a JSON Web Key Set")
	}

	keys := make(map[string]*jose.JSONWebKey)
	for _, raw := range set.Keys {
		key := new(jose.JSONWebKey)
		if key.UnmarshalJSON(raw) != nil || !key.IsPublic() || (key.Use != "" && key.Use != "sig") {
			continue // skip unusable keys, as RFC 7517, section 5 recommends
		}
		if thumbprint, err := key.Thumbprint(crypto.SHA256); err == nil {
			keys[key.KeyID+string(thumbprint)] = key
		}
	}

	p.keys.Store(&keys)
	return nil
}

func (p *provider) get(ctx context.Context, location string, document any) error {
	if err := checkURL(location); err != nil {
		return err
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, location, http.NoBody)
	if err != nil {
		return err
	}

	req.Close = true
	resp, err := p.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("get %s: status %d", location, resp.StatusCode)
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxDocumentBytes)).Decode(document); err != nil {
		return fmt.Errorf("read %s: %w", location, err)
	}
	return nil
}

// checkURL accepts only HTTPS URLs and HTTP URLs on loopback, because a network attacker could modify other responses.
func checkURL(text string) error {
	if u, err := url.Parse(text); err == nil && u.Host != "" {
		addr, _ := netip.ParseAddr(u.Hostname())
		if u.Scheme == "https" || (u.Scheme == "http" && (addr.IsLoopback() || u.Hostname() == "localhost")) {
			return nil
		}
	}
	return fmt.Errorf("invalid URL %.200q: use https, or http on loopback", text)
}
