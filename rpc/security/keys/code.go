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

// maxExchanges limits the concurrent requests to the provider's token endpoint, which strangers can cause.
const maxExchanges = 16

// Flow is one attempt to log in with an authorization code of the OIDC provider. The browser keeps it, so any node can
// finish it.
type Flow struct {
	// Verifier is the secret of PKCE. State and nonce are hashes of it, so knowing them is not enough to use a stolen code.
	Verifier string
	// Callback is the URL to which the provider sends the browser.
	Callback string
	// Again asks the provider to authenticate the person even if they are logged in there.
	Again bool
}

// NewFlow returns a flow with a new secret.
func NewFlow(callback string, again bool) Flow {
	return Flow{oauth2.GenerateVerifier(), callback, again}
}

// State returns the parameter state that the callback must have.
func (f Flow) State() string { return oauth2.S256ChallengeFromVerifier("state " + f.Verifier) }

func (f Flow) nonce() string { return oauth2.S256ChallengeFromVerifier("nonce " + f.Verifier) }

// Issuer returns the OIDC provider with which people can log in, or "".
func (l *Logins) Issuer() string {
	if p := l.keys.provider; p != nil && p.ClientID != "" {
		return p.Issuer
	}
	return ""
}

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
		return nil, errProvider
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

var errProvider = serve.Errorf(serve.Unavailable, "this node cannot reach the OIDC provider: try again, or log in with an API key")

// ProviderURL returns the page of the provider at which a flow begins.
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

// WithCode starts a login for the authorization code of a flow and returns its token. The caller must have checked the state.
func (l *Logins) WithCode(ctx context.Context, f Flow, code string, b Browser) (string, error) {
	if l.keys.codeFailures.exceeded(b.Addr) {
		l.keys.refused.Inc()
		return "", serve.Errorf(serve.Exhausted, "too many failed logins from this address: try again in a minute")
	}

	p, claims, err := l.redeem(ctx, f, code)
	if err != nil {
		l.keys.codeFailures.add(b.Addr)
		l.keys.refused.Inc()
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

// redeem returns the principal and the claims of the ID token for a code.
func (l *Logins) redeem(ctx context.Context, f Flow, code string) (*access.Principal, map[string]any, error) {
	client, err := l.client(ctx, f)
	if err != nil {
		return nil, nil, err
	}

	p := l.keys.provider
	select {
	case p.exchanges <- struct{}{}:
		defer func() { <-p.exchanges }()
	default:
		return nil, nil, serve.Errorf(serve.Exhausted, "too many logins are waiting for the OIDC provider: try again")
	}

	tokens, err := client.Exchange(context.WithValue(ctx, oauth2.HTTPClient, p.client), code, oauth2.VerifierOption(f.Verifier))
	if refused, ok := errors.AsType[*oauth2.RetrieveError](err); ok && refused.ErrorCode != "" {
		return nil, nil, serve.Errorf(serve.Unauthenticated, "the OIDC provider rejected the login with %.40q", refused.ErrorCode)
	} else if err != nil {
		return nil, nil, errProvider
	}

	text, _ := tokens.Extra("id_token").(string)
	principal, claims, source, err := p.verify(ctx, text, p.ClientID)
	if source != nil && source.refresh(ctx) {
		principal, claims, _, err = p.verify(ctx, text, p.ClientID)
	}

	if party, found := claims["azp"]; err == nil && (claims["nonce"] != f.nonce() || (found && party != p.ClientID)) {
		err = refusal("the ID token was issued for another login")
	}
	return principal, claims, err
}
