// Package sessions creates, validates and revokes the login sessions of users.
//
// Create a session when a user has authenticated, and give its token to the browser or app. Validate the token on each request:
//
//	tokens, err := c.Sessions().Create(ctx, "alice", nil)
//
//	v, err := c.Sessions().Validate(ctx, tokens.Token, nil)
//	if err == nil && v.Valid {
//		fmt.Println(v.Session.UserID)
//	}
//
//	_, err = c.Sessions().Logout(ctx, tokens.Token, nil)
//
// An invalid token is a result, not an error. A session ends at a logout, when it is revoked, or after its idle or absolute timeout.
// Each [Type] of session has a [Policy] with default timeouts and limits, which [CreateOptions] can override.
//
// # Guarantees
//
// Once a call that ends a session has returned, no node accepts its tokens. Only validations that set [ValidateOptions.MaxStale] may
// still accept them, for at most that duration. In return, they usually need no round trip.
//
// The cluster stores only hashes of tokens. A refresh token that is reused after its grace period revokes its session; see
// [Service.Refresh].
//
// # Web servers
//
// Package [github.com/holdfastdb/holdfast/client/sessions/httpsession] is a net/http middleware that handles cookies and refresh
// tokens. Packages [github.com/holdfastdb/holdfast/client/sessions/scsstore] and
// [github.com/holdfastdb/holdfast/client/sessions/gorillastore] are stores for scs and gorilla/sessions. To write a store for another
// framework, see [SavedSession].
package sessions
