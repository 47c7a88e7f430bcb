package sessions

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// LogoutRequest revokes the session that a token belongs to. The command checks the token itself, so that a retry after a lost response
// gets the same result.
type LogoutRequest struct {
	Session Key
	Token   Hash // hash of an access token, or of a refresh token's family secret
	Scope   Scope
	Root    Hash // hash of the token's root; requires ProofLevel
}

// Scope determines which other sessions a logout ends. The values are stored and must not change.
type Scope uint8

// Scopes.
const (
	ThisSession Scope = 0
	WholeLogin  Scope = 1 // also the sessions of the same login
	Everywhere  Scope = 2 // also all other sessions of the user
)

// Append appends the encoding.
func (req *LogoutRequest) Append(dst []byte) []byte {
	dst = append(append(req.Session.Append(dst), req.Token[:]...), byte(req.Scope))
	if req.Root != (Hash{}) {
		dst = append(dst, req.Root[:]...)
	}
	return dst
}

// Decode decodes what Append encoded.
func (req *LogoutRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session = decodeKey(&d)
	req.Token = decodeHash(&d)
	req.Scope = Scope(d.Byte())
	if len(d.Rest()) > 0 {
		req.Root = decodeRoot(&d)
	}

	if req.Scope > Everywhere {
		d.Fail()
	}
	return d.Finish("log out")
}

// LogoutResult contains the verdict on the token and the number of sessions that ended.
type LogoutResult struct {
	Verdict Verdict
	Ended   Count
}

// Append appends the encoding.
func (r *LogoutResult) Append(dst []byte) []byte {
	return r.Ended.Append(append(dst, byte(r.Verdict)))
}

// Decode decodes what Append encoded.
func (r *LogoutResult) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.Verdict, r.Ended.N = Verdict(d.Byte()), d.Uint32()
	return d.Finish("logged out")
}

// logout revokes the sessions in req.Scope on behalf of a token's holder, even if the token is no longer valid for anything else.
func logout(tx *fsm.Tx, req *LogoutRequest) (*LogoutResult, error) {
	r, err := readSession(tx, req.Session)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return logoutEnded(tx, req)
	}

	result := &LogoutResult{Verdict: r.accessVerdict(&req.Token, tx.Now())}
	isReplaced := result.Verdict == Superseded || (result.Verdict == UnknownToken && r.hasReplaced(&req.Token, &req.Root))
	if isReplaced || (r.refreshUntil != 0 && equalHashes(&r.family, &req.Token)) {
		result.Verdict = Valid // any token that the session has issued may end it
	}

	var ended *Count
	switch {
	case result.Verdict == UnknownToken:
		return result, nil
	case req.Scope == Everywhere:
		ended, err = revokeUser(tx, &RevokeUserRequest{User: req.Session.User, Reason: LoggedOut})
	case req.Scope == WholeLogin && r.login != 0 && !inject.On(inject.PartialLogout):
		ended, err = revokeUser(tx, &RevokeUserRequest{User: req.Session.User, Reason: LoggedOut, Login: r.login})
	default:
		ended, err = revoke(tx, &RevokeRequest{Reason: LoggedOut, Sessions: []Key{req.Session}})
	}

	if err != nil {
		return nil, err
	}

	result.Ended = *ended
	return result, nil
}

// logoutEnded executes a logout with the token of a session that has already ended. The token may end the other sessions in the
// logout's scope only once, and only if its session timed out or was evicted. Otherwise a stolen token could keep logging its user
// out for as long as the session stays in the history.
func logoutEnded(tx *fsm.Tx, req *LogoutRequest) (*LogoutResult, error) {
	e, err := viewEnded(tx, req.Session)
	if err != nil {
		return nil, err
	}
	if e == nil || !e.hasIssued(&req.Token, &req.Root) {
		return &LogoutResult{Verdict: UnknownToken}, nil
	}

	result := &LogoutResult{Verdict: Ended}
	others := &RevokeUserRequest{User: req.Session.User, Reason: LoggedOut}
	if req.Scope == WholeLogin {
		others.Login = e.login
	}

	includesOthers := req.Scope == Everywhere || others.Login != 0
	if !includesOthers || tx.Level() < fsm.RulesLevel {
		return result, revokeEnded(tx, req.Session, 0)
	}

	if !e.mayLogOutOthers {
		return result, checkNoneActive(tx, others)
	}

	e.mayLogOutOthers = false
	tx.Set(req.Session.storageKey(prefixEnded), e.append(nil))
	ended, err := revokeUser(tx, others)
	if err != nil {
		return nil, err
	}

	result.Ended = *ended
	return result, nil
}

// checkNoneActive returns a conflict error if req matches any live session.
func checkNoneActive(tx *fsm.Tx, req *RevokeUserRequest) error {
	u, err := loadUser(tx, req.User)
	if err != nil {
		return err
	}

	for _, e := range u.live {
		r, err := loadListed(tx, Key{req.User, e.number})
		if err != nil {
			return err
		}
		if r.expiryReason(tx.Now()) == 0 && (req.Login == 0 || r.login == req.Login) {
			return fsm.Errorf(fsm.Conflict, "other sessions are still active, but this one was ended before, so its token cannot end them: end them by the user's id")
		}
	}

	return nil
}
