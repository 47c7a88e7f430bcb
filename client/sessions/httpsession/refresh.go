package httpsession

import (
	"context"
	"errors"
	"net/http"
	"strings"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// refreshHelps reports whether a new access token can help a request whose access token was refused for this reason.
func refreshHelps(r *http.Request, reason sessions.Reason) bool {
	switch reason {
	case sessions.ReasonStepUp, sessions.ReasonIP, sessions.ReasonDevice, sessions.ReasonForeign:
		return false
	}
	// The response to a WebSocket handshake is written without the headers of the ResponseWriter, so the browser would
	// not get the new tokens.
	return !strings.EqualFold(r.Header.Get("Upgrade"), "websocket")
}

// renew exchanges the refresh token of a request, sets the new cookies and returns the session. If that is not possible,
// it returns reason.
func (g *Guard) renew(w http.ResponseWriter, r *http.Request, reason sessions.Reason) (admitted, sessions.Reason, error) {
	refused := false
	for _, token := range g.refreshTokens(r) {
		tokens, err := g.refresh(r.Context(), token)
		if errors.Is(err, client.ErrToken) {
			refused = true
			continue
		} else if err != nil {
			return admitted{}, "", err
		}
		g.SetCookie(w, tokens) // also if the validation fails: the old tokens are valid only for a short time
		v, err := g.validate(r, tokens.Token)
		if err != nil || !v.Valid {
			return admitted{}, v.Reason, err
		}
		return admitted{v.Session, tokens.Token}, "", nil
	}
	if refused {
		// Otherwise each request would try again. The other cookie stays: it may be that of a newer login.
		g.setCookie(w, g.RefreshCookie, "", -1)
	}
	return admitted{}, reason, nil
}

// refresh exchanges a refresh token. Concurrent requests with the same token share the result. The exchange continues
// if the browser cancels its request, because others may wait for it.
func (g *Guard) refresh(ctx context.Context, token string) (sessions.Tokens, error) {
	result, err, _ := g.refreshes.Do(token, func() (any, error) {
		return g.Sessions.Refresh(context.WithoutCancel(ctx), token)
	})
	return result.(sessions.Tokens), err
}
