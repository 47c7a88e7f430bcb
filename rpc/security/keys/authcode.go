package keys

import (
	"cmp"
	"context"
	"errors"
	"time"

	"golang.org/x/oauth2"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxExchanges limits concurrent requests to the provider's token endpoint, because unauthenticated clients can trigger them.
const maxExchanges = 16

// Flow is the state of one login through the OIDC authorization code flow. The browser stores it, so any node can complete the
// login.
type Flow struct {
	// Verifier is the PKCE code verifier. The state and nonce are hashes of it, so an attacker who sees those two still lacks what is
	// needed to use a stolen code.
	Verifier string
	// Callback is the redirect URI.
	Callback string
	// Again forces reauthentication, even if the person is already logged in at the provider.
	Again bool
}

// NewFlow returns a flow with a new secret.
func NewFlow(callback string, again bool) Flow {
	return Flow{oauth2.GenerateVerifier(), callback, again}
}

// State returns the OAuth state parameter that the callback must carry.
func (f Flow) State() string { return oauth2.S256ChallengeFromVerifier("state " + f.Verifier) }

func (f Flow) nonce() string { return oauth2.S256ChallengeFromVerifier("nonce " + f.Verifier) }

// Issuer returns the OIDC provider with which people can log in, or "".
func (l *Logins) Issuer() string {
	if p := l.keys.provider; p != nil && p.ClientID != "" {
		return p.Issuer
	}
	return ""
}

// client returns the OAuth configuration for a flow, fetching the provider's discovery document if necessary.
func (l *Logins) client(ctx context.Context, f Flow) (*oauth2.Config, error) {
	if l.Issuer() == "" {
		return nil, serve.Errorf(serve.NotFound, "this node has no --oidc-client-id: log in with an API key")
	}

	p := l.keys.provider
	if p.discovered.Load() == nil {
		p.fetch.refresh(ctx)
	}

	d := p.discovered.Load()
	if d == nil {
		return nil, errProviderUnreachable
	}

	if err := cmp.Or(checkURL(d.Authorization), checkURL(d.Token)); err != nil {
		return nil, serve.Errorf(serve.Unavailable, "an endpoint of the OIDC provider: %v", err)
	}

	return &oauth2.Config{
		ClientID: p.ClientID, ClientSecret: p.ClientSecret, RedirectURL: f.Callback, Scopes: append([]string{"openid"}, p.Scopes...),
		Endpoint: oauth2.Endpoint{AuthURL: d.Authorization, TokenURL: d.Token, AuthStyle: p.authStyle()},
	}, nil
}

func (p *provider) authStyle() oauth2.AuthStyle {
	if p.ClientSecret == "" {
		return oauth2.AuthStyleInParams
	}
	return oauth2.AuthStyleAutoDetect
}

var errProviderUnreachable = serve.Errorf(serve.Unavailable, "this node cannot reach the OIDC provider: try again, or log in with an API key")

// ProviderURL returns the provider's authorization URL, at which the flow begins.
func (l *Logins) ProviderURL(ctx context.Context, f Flow) (string, error) {
	client, err := l.client(ctx, f)
	if err != nil {
		return "", err
	}

	options := []oauth2.AuthCodeOption{oauth2.S256ChallengeOption(f.Verifier), oauth2.SetAuthURLParam("nonce", f.nonce())}
	if f.Again {
		options = append(options, oauth2.SetAuthURLParam("prompt", "login"), oauth2.SetAuthURLParam("max_age", "0"))
	}
	return client.AuthCodeURL(f.State(), options...), nil
}

// WithCode exchanges an authorization code for a new login and returns the login's token. The caller must have verified the state
// parameter.
func (l *Logins) WithCode(ctx context.Context, f Flow, code string, b Browser) (string, error) {
	if l.keys.codeFailures.exceeded(b.Addr) {
		l.keys.failedLogins.Inc()
		return "", serve.Errorf(serve.Exhausted, "too many failed logins from this address: try again in a minute")
	}

	p, claims, err := l.redeem(ctx, f, code)
	if err != nil {
		l.keys.codeFailures.add(b.Addr)
		l.keys.failedLogins.Inc()
		return "", err
	}

	stored := &pb.StoredLogin{Issuer: l.Issuer(), ClaimValues: l.keys.provider.values(claims)}
	if seconds, found := claims["auth_time"].(float64); found {
		stored.AuthenticatedAt = &timestamppb.Timestamp{Seconds: min(int64(seconds), time.Now().Unix())}
	} else if f.Again { // some providers never send the claim
		stored.AuthenticatedAt = timestamppb.Now()
	}
	return l.create(ctx, p, b, stored)
}

// redeem exchanges an authorization code for an ID token, and returns the token's principal and claims.
func (l *Logins) redeem(ctx context.Context, f Flow, code string) (*access.Principal, map[string]any, error) {
	client, err := l.client(ctx, f)
	if err != nil {
		return nil, nil, err
	}

	p := l.keys.provider
	select {
	case p.exchangeSem <- struct{}{}:
		defer func() { <-p.exchangeSem }()
	default:
		return nil, nil, serve.Errorf(serve.Exhausted, "too many logins are waiting for the OIDC provider: try again")
	}

	tokens, err := client.Exchange(context.WithValue(ctx, oauth2.HTTPClient, p.client), code, oauth2.VerifierOption(f.Verifier))
	if rejected, ok := errors.AsType[*oauth2.RetrieveError](err); ok && rejected.ErrorCode != "" {
		return nil, nil, serve.Errorf(serve.Unauthenticated, "the OIDC provider rejected the login with %.40q", rejected.ErrorCode)
	} else if err != nil {
		return nil, nil, errProviderUnreachable
	}

	idToken, _ := tokens.Extra("id_token").(string)
	principal, claims, keyFetch, err := p.verify(ctx, idToken, p.ClientID)
	if keyFetch != nil && keyFetch.refresh(ctx) {
		principal, claims, _, err = p.verify(ctx, idToken, p.ClientID)
	}

	if authorizedParty, found := claims["azp"]; err == nil && (claims["nonce"] != f.nonce() || (found && authorizedParty != p.ClientID)) {
		err = rejectCredential("the ID token was issued for another login")
	}
	return principal, claims, err
}
