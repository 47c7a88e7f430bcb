package keys

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// OIDC configures authentication with tokens from an OpenID Connect provider. The zero value disables it.
type OIDC struct {
	// Issuer and Audience must match the claims iss and aud.
	Issuer, Audience string
	// JWKS is the URL of the provider's signing keys. By default, it is discovered from Issuer.
	JWKS string
	// Claim is the name of the token claim that determines the grants, by default "groups". Dots select nested claims.
	Claim string
	// Grants lists mappings of the form VALUE=GRANT. A token gets GRANT if its Claim contains VALUE.
	Grants []string
	// PersonClaim is the claim that identifies the person, by default "sub".
	PersonClaim string
	// ClientID is the OAuth client id, and enables console logins. ClientSecret is empty for a public OAuth client.
	ClientID, ClientSecret string
	// Scopes are requested for console logins, in addition to openid.
	Scopes []string
	// Transport sends the requests to the provider. If it is nil, http.DefaultTransport is used.
	Transport http.RoundTripper
}

const (
	maxTokenBytes   = 16 << 10
	maxCachedTokens = 10_000
	// clockSkewLeeway is how far the provider's clock may differ from the node's.
	clockSkewLeeway = 30 * time.Second
)

// algorithms lists the accepted signature algorithms. HMAC is excluded to prevent algorithm confusion, in which an attacker signs
// with the public key.
var algorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512, jose.EdDSA, algEd25519,
}

// algEd25519 is the name that RFC 9864 gives to EdDSA with the curve Ed25519. Package jose knows only the older name, EdDSA.
const algEd25519 jose.SignatureAlgorithm = "Ed25519"

// ed25519Verifier implements jose.OpaqueVerifier for both algorithm names, EdDSA and Ed25519.
type ed25519Verifier ed25519.PublicKey

// VerifyPayload implements jose.OpaqueVerifier.
func (key ed25519Verifier) VerifyPayload(payload, signature []byte, alg jose.SignatureAlgorithm) error {
	if !isEd25519(string(alg)) {
		return jose.ErrUnsupportedAlgorithm
	}
	if !ed25519.Verify(ed25519.PublicKey(key), payload, signature) {
		return jose.ErrCryptoFailure
	}
	return nil
}

func isEd25519(alg string) bool { return alg == string(jose.EdDSA) || alg == string(algEd25519) }

// verifiedClaims returns the claims of token if key verifies its signature.
func verifiedClaims(token *jwt.JSONWebToken, key *jose.JSONWebKey) (claims map[string]any, ok bool) {
	alg := token.Headers[0].Algorithm
	isSynonym := isEd25519(key.Algorithm) && isEd25519(alg)
	if key.Algorithm != "" && key.Algorithm != alg && !isSynonym {
		return nil, false
	}

	verifier := key.Key
	if public, isEdwards := key.Key.(ed25519.PublicKey); isEdwards {
		verifier = ed25519Verifier(public)
	}
	if token.Claims(verifier, &claims) != nil {
		return nil, false
	}
	return claims, true
}

// rulePattern matches VALUE=GRANT. Both parts may contain "=", as the names of LDAP groups do.
var rulePattern = regexp.MustCompile(`^(.+?)=((?:read|send|consume|write|admin)(?::.*)?)$`)

// grantRule gives grant to tokens whose OIDC.Claim contains value.
type grantRule struct {
	value string
	grant access.Grant
}

// Check returns an error if the configuration is incomplete or invalid.
func (o *OIDC) Check(types serve.Types) error {
	if o.Issuer == "" && o.Audience == "" && o.JWKS == "" && o.ClientID == "" && len(o.Grants) == 0 {
		return nil
	}

	rules, err := o.parse()
	for _, r := range rules {
		if _, grantErr := types.ParseGrant(r.grant.String()); grantErr != nil {
			return grantErr
		}
	}
	return err
}

func (o *OIDC) parse() (rules []grantRule, err error) {
	if o.Issuer == "" || o.Audience == "" || len(o.Grants) == 0 {
		return nil, errors.New("an issuer, an audience and at least one grant are needed")
	}

	for _, text := range o.Grants {
		parts := rulePattern.FindStringSubmatch(text)
		if parts == nil {
			return nil, fmt.Errorf("invalid grant %q: use VALUE=GRANT, such as developers=write:flags", text)
		}

		g, err := access.ParseGrant(parts[2])
		if err != nil {
			return nil, err
		}
		rules = append(rules, grantRule{parts[1], g})
	}

	return rules, checkURL(cmp.Or(o.JWKS, o.Issuer))
}

// check authenticates a JWT, using the cache of verified tokens. See service.check for the results.
func (p *provider) check(ctx context.Context, text string) (*access.Principal, *refresher, error) {
	if len(text) > maxTokenBytes {
		return nil, nil, rejectCredential("the token is larger than 16 KiB")
	}

	hash := digest(sha256.Sum256([]byte(text)))
	if cachedPrincipal := p.cached(hash); cachedPrincipal != nil && cachedPrincipal.Valid() {
		return cachedPrincipal, nil, nil
	}

	principal, _, keyFetch, err := p.verify(ctx, text, p.Audience)
	if err == nil {
		p.addToCache(hash, principal)
	}
	return principal, keyFetch, err
}

// verify checks a JWT's signature and its claims for the given audience, bypassing the cache. It returns the principal and the
// claims, or an error. If fetching the signing keys again might help, it also returns their refresher.
func (p *provider) verify(ctx context.Context, text, audience string) (*access.Principal, map[string]any, *refresher, error) {
	token, err := jwt.ParseSigned(text, algorithms)
	var claims jwt.Claims
	if err != nil || token.UnsafeClaimsWithoutVerification(&claims) != nil {
		return nil, nil, nil, rejectCredential("it is neither an API key nor a JWT that is signed with RSA, ECDSA or Ed25519")
	}

	// Check the claims before the signature, so that tokens for other services trigger no requests to the provider.
	if err := p.checkClaims(&token.Headers[0], &claims, audience); err != nil {
		return nil, nil, nil, err
	}
	if p.keys.Load() == nil && !p.fetch.first.wait(ctx) && !p.fetch.request().wait(ctx) {
		return nil, nil, nil, serve.Errorf(serve.Unavailable, "this node cannot get the signing keys of the OIDC provider: try again")
	}

	keyID := token.Headers[0].KeyID
	for thumbprint, key := range *p.keys.Load() {
		if keyID != "" && keyID != key.KeyID {
			continue
		}

		all, ok := verifiedClaims(token, key)
		if !ok {
			continue
		}

		principal, err := p.principal(claims.Subject, all)
		if err != nil {
			return nil, nil, nil, err
		}

		expiresAt := claims.Expiry.Time().Add(clockSkewLeeway)
		principal.Valid = func() bool { return !time.Now().After(expiresAt) && (*p.keys.Load())[thumbprint] != nil }
		return principal, all, nil, nil
	}

	// Refreshing the key set may help even if the key id is known, because a provider can replace a key and keep its id.
	return nil, nil, p.fetch, rejectCredential("the token was not signed by the OIDC provider")
}

func (p *provider) checkClaims(header *jose.Header, c *jwt.Claims, audience string) error {
	typ, _ := header.ExtraHeaders[jose.HeaderType].(string)
	if !slices.Contains([]string{"", "jwt", "at+jwt"}, strings.TrimPrefix(strings.ToLower(typ), "application/")) {
		return rejectCredential("the token is neither an access token nor an ID token")
	}
	if c.Expiry == nil || !isLabel(c.Subject) {
		return rejectCredential("the token needs the claims exp and sub")
	}

	switch err := c.ValidateWithLeeway(jwt.Expected{Issuer: p.Issuer, AnyAudience: jwt.Audience{audience}, Time: time.Now()}, clockSkewLeeway); {
	case errors.Is(err, jwt.ErrInvalidIssuer):
		return rejectCredential(fmt.Sprintf("the token is from the issuer %.200q, which must equal --oidc-issuer", c.Issuer))
	case errors.Is(err, jwt.ErrInvalidAudience):
		return rejectCredential(fmt.Sprintf("the token is for the audience %.200q, which must include --oidc-audience", strings.Join(c.Audience, ", ")))
	case errors.Is(err, jwt.ErrExpired):
		return rejectCredential("the token has expired")
	case err != nil:
		return rejectCredential("the token is not valid yet")
	}

	return nil
}

// principal returns the principal for verified claims.
func (p *provider) principal(subject string, claims map[string]any) (*access.Principal, error) {
	if _, found := claims["events"]; found { // a logout token may lack the typ header that checkClaims rejects
		return nil, rejectCredential("the token reports a logout or another event")
	}

	person, _ := claim(claims, p.PersonClaim).(string)
	if !isLabel(person) {
		return nil, rejectCredential("the token needs the claim " + p.PersonClaim)
	}

	if verified, found := claims["email_verified"]; found && verified != true && verified != "true" && (p.PersonClaim == "email" || p.Claim == "email") {
		return nil, rejectCredential("the token's email address is not verified")
	}

	principal := &access.Principal{Name: "oidc:" + subject, Person: person, Grants: p.grants(p.values(claims))}
	if len(principal.Grants) == 0 {
		return nil, rejectCredential("no value of the token's claim " + p.Claim + " has a grant")
	}
	return principal, nil
}

// values returns the values of the configured claim that have a grant.
func (p *provider) values(claims map[string]any) (values []string) {
	for _, r := range p.rules {
		if p.hasValue(claims, r.value) && !slices.Contains(values, r.value) {
			values = append(values, r.value)
		}
	}
	return values
}

func (p *provider) grants(values []string) (grants []access.Grant) {
	for _, r := range p.rules {
		if slices.Contains(values, r.value) {
			grants = append(grants, r.grant)
		}
	}
	return grants
}

func (p *provider) hasValue(claims map[string]any, value string) bool {
	switch c := claim(claims, p.Claim).(type) {
	case []any:
		return slices.Contains(c, any(value))
	case string:
		return c == value || ((p.Claim == "scope" || p.Claim == "scp") && slices.Contains(strings.Split(c, " "), value))
	}
	return false
}

// claim returns the claim whose name is path. If there is none, it treats path as a dotted path into nested claims, and returns
// nil if that fails too. A path through a list of objects yields the list of their values.
func claim(claims map[string]any, path string) any {
	first, rest, nested := strings.Cut(path, ".")
	if value, found := claims[path]; found || !nested {
		return value
	}

	if list, ok := claims[first].([]any); ok {
		values := make([]any, len(list))
		for i, item := range list {
			inner, _ := item.(map[string]any)
			values[i] = claim(inner, rest)
		}
		return values
	}

	inner, _ := claims[first].(map[string]any)
	return claim(inner, rest)
}

func (p *provider) cached(hash digest) *access.Principal {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return p.verified[hash]
}

func (p *provider) addToCache(hash digest, principal *access.Principal) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for other := range p.verified { // evict a random entry
		if len(p.verified) < maxCachedTokens {
			break
		}
		delete(p.verified, other)
	}

	p.verified[hash] = principal
}
