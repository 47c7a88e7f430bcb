package httpsession

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// Logout revokes the sessions of a request's bearer token and cookies, and clears the cookies. It returns nil only if none of those
// sessions is active afterwards, and the other sessions that opts selects have been revoked too.
//
// If the request's tokens are not sufficient for that, the error is a client.ErrToken or a client.ErrConflict. A retry cannot
// succeed, so the cookies are cleared: ask the user to log in again, and then call [sessions.Service.RevokeUser]. After any other
// error, the cookies are unchanged and the logout can be retried.
func (g *Guard) Logout(w http.ResponseWriter, r *http.Request, opts *sessions.LogoutOptions) error {
	// A bearer token does not hide the cookies here, because clearing them without a logout would leave their session active.
	tokens := slices.Concat(cookies(r, g.opts.Cookie), cookies(r, g.opts.RefreshCookie))
	if token, ok := bearerToken(r); ok && token != "" {
		tokens = slices.Insert(tokens, 0, token)
	}

	// A rejected token may come from a stale cookie, so it must not keep the others from being tried.
	var accepted, unknown []string // session ids
	rejection := errNoToken
	for _, token := range tokens {
		_, err := g.sessions.Logout(r.Context(), token, opts)
		switch {
		case err == nil:
			accepted = append(accepted, sessionIDOf(token))
		case errors.Is(err, client.ErrConflict): // the token's own session has ended
			rejection = err
		case errors.Is(err, client.ErrToken):
			rejection = err
			if reason := sessions.ReasonOf(err); reason != sessions.ReasonMalformed && reason != sessions.ReasonForeign {
				unknown = append(unknown, sessionIDOf(token))
			}
		default:
			return err
		}
	}

	unknown = slices.DeleteFunc(unknown, func(id string) bool { return slices.Contains(accepted, id) })
	mayBeActive, err := g.mayBeActive(r.Context(), unknown)
	if err != nil {
		return err
	}

	g.ClearCookie(w)
	includesOthers := opts != nil && (opts.Everywhere || opts.WholeLogin)
	switch {
	case mayBeActive:
		return errUnknownToken
	case len(r.CookiesNamed(g.opts.Cookie)) > maxCookies, len(r.CookiesNamed(g.opts.RefreshCookie)) > maxCookies:
		return errTooManyCookies // another subdomain can plant cookies that come before the user's own
	case includesOthers && len(accepted) == 0:
		return rejection
	}
	return nil
}

var (
	errNoToken        = fmt.Errorf("%w: the request has no token, so the user's other sessions were not revoked", client.ErrToken)
	errTooManyCookies = fmt.Errorf("%w: the request has too many cookies of one name, so a session may not have been revoked", client.ErrToken)
	errUnknownToken   = fmt.Errorf("%w: the session does not recognize the token, and was not revoked", client.ErrToken)
)

// sessionGetter is the optional part of [Sessions].
type sessionGetter interface {
	Get(ctx context.Context, id string) (*sessions.Session, error)
}

// mayBeActive reports whether any of the sessions may still be active. The cluster rejects a token as unknown both if its session
// was deleted and if an active session does not recognize it, so the rejection alone does not say.
func (g *Guard) mayBeActive(ctx context.Context, ids []string) (bool, error) {
	getter, ok := g.sessions.(sessionGetter)
	if !ok {
		return len(ids) > 0, nil
	}

	for _, id := range ids {
		session, err := getter.Get(ctx, id)
		switch {
		case errors.Is(err, client.ErrNotFound):
		case err != nil:
			return false, err
		case session.Ended == "":
			return true, nil
		}
	}
	return false, nil
}
