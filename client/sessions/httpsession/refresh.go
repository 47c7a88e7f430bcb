package httpsession

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// shouldRefresh reports whether to try the refresh token after the access token was rejected for this reason.
func shouldRefresh(r *http.Request, reason sessions.Reason) bool {
	switch reason {
	case sessions.ReasonStepUp, sessions.ReasonIP, sessions.ReasonDevice, sessions.ReasonForeign:
		return false
	}

	// The response to a WebSocket handshake is written without the headers of the ResponseWriter, so the browser would
	// not get the new tokens.
	return !strings.EqualFold(r.Header.Get("Upgrade"), "websocket")
}

// refreshSession exchanges the refresh token of a request, sets the new cookies and returns the session. If no refresh token is
// accepted, it returns reason, which says why the access token was rejected.
func (g *Guard) refreshSession(w http.ResponseWriter, r *http.Request, reason sessions.Reason) (authResult, sessions.Reason, error) {
	rejected := false
	for _, token := range g.refreshTokens(r) {
		tokens, err := g.refresh(r, token)
		if errors.Is(err, client.ErrToken) {
			rejected = rejected || isFinal(sessions.ReasonOf(err))
			continue
		}
		if err != nil {
			return authResult{}, "", err
		}

		g.SetCookie(w, tokens) // even if the validation below fails, because the old tokens expire soon
		v, err := g.validate(r, tokens.Token)
		if err != nil || !v.Valid {
			return authResult{}, v.Reason, err
		}
		return authResult{v.Session, tokens.Token, tokens.RefreshToken}, "", nil
	}

	if rejected && reason != sessions.ReasonRotated { // a request that lost a race with a rotation must not delete the new cookie
		// Delete the refresh cookie so that later requests do not retry it. Keep the access cookie, which may belong to a newer
		// login.
		g.setCookie(w, g.opts.RefreshCookie, "", -1)
	}
	return authResult{}, reason, nil
}

// isFinal reports whether a refresh token that was rejected for this reason is of no further use, so that its cookie can be deleted.
func isFinal(reason sessions.Reason) bool {
	switch reason {
	case sessions.ReasonIP, sessions.ReasonDevice: // the user may return to the bound network or device
		return false
	case sessions.ReasonRotated: // if a thief rotated the session, the next use of the token revokes it
		return false
	}
	return true
}

// refresh exchanges a refresh token. Concurrent requests with the same token, IP address and device share the result. The exchange
// continues if the browser cancels its request, because other requests may be waiting for the result.
func (g *Guard) refresh(r *http.Request, token string) (sessions.Tokens, error) {
	ip, device := g.Origin(r)
	result, err, _ := g.refreshes.Do(fmt.Sprint(token, " ", ip, device), func() (any, error) {
		return g.sessions.Refresh(context.WithoutCancel(r.Context()), token, &sessions.RefreshOptions{IP: ip, Device: device})
	})
	return result.(sessions.Tokens), err
}
