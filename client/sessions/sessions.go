// Package sessions creates, validates and revokes user sessions. To use it, call client.Client.Sessions.
package sessions

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// Sessions manages the sessions of users. It is safe for concurrent use.
//
// Once a call that revokes a session has returned, the session is invalid everywhere. Only validations that use MaxStale may still
// accept it, for at most that duration.
type Sessions struct {
	c     *conn.Conn
	cache *cache
	saved *Saved
}

// New is called by package client. Applications use client.Client.Sessions instead.
func New(c *conn.Conn, cacheBytes int) *Sessions {
	return &Sessions{c: c, cache: newCache(c, cacheBytes), saved: &Saved{c: c}}
}

// The numbers of the data type and its methods in frames; see holdfast.v1.Op.
const (
	typeID              = 3
	methodCreate        = 1
	methodRefresh       = 2
	methodRotate        = 3
	methodLogout        = 4
	methodRevoke        = 5
	methodSetAttributes = 6
	methodRevokeUser    = 7
	methodEraseUser     = 8
	methodSave          = 9
	methodDrop          = 10
	methodValidate      = 64
	methodGet           = 65
	methodList          = 66
	methodHistory       = 67
	methodFindSaved     = 68
	methodScanSaved     = 69
)

// UserKey identifies a user in events. It is a hash of the user's id.
type UserKey [16]byte // common prefix of all session ids of the user

// UserKeyOf returns the key of a user. It is the same in all clusters.
func UserKeyOf(userID string) (k UserKey) {
	// The key is the 2-byte slot of the user id, followed by the first 14 bytes of the id's SHA-256.
	sum := sha256.Sum256([]byte(userID))
	binary.BigEndian.PutUint16(k[:], routing.Slot(userID))
	copy(k[2:], sum[:])
	return k
}

func userOf(id sessiontoken.ID) UserKey { return UserKey(id[:len(UserKey{})]) }

// call executes an operation on the shard that owns a hash slot.
func (s *Sessions) call(ctx context.Context, slot uint16, method uint32, req, resp proto.Message) error {
	return s.c.ExecuteInto(ctx, s.c.ShardAt(slot), conn.Op{Type: typeID, Number: method}, req, resp)
}

// endSessions executes an operation that ends sessions of a user. It removes the user's sessions from the cache even if the
// operation fails, because the outcome may be unknown.
func (s *Sessions) endSessions(ctx context.Context, user UserKey, method uint32, req proto.Message) (int, error) {
	defer s.cache.invalidateUser(user)
	var resp pb.RevokedSessions
	if err := s.call(ctx, binary.BigEndian.Uint16(user[:]), method, req, &resp); err != nil {
		return 0, err
	}
	return int(resp.Revoked), nil
}

var errMalformed = fmt.Errorf("%w: %s", conn.ErrToken, ReasonMalformed)

// parse parses a token without checking which cluster issued it. That check is left to the nodes, because restoring another
// cluster's backup makes that cluster's tokens valid here.
func parse(token string, kind sessiontoken.Kind) (sessiontoken.Token, error) {
	t, err := sessiontoken.Parse(token, kind, sessiontoken.Cluster{})
	if err != nil {
		return t, errMalformed
	}
	return t, nil
}

func sessionID(text string) (sessiontoken.ID, error) {
	id, err := sessiontoken.ParseID(text)
	if err != nil {
		return id, fmt.Errorf("%w: not a session id", conn.ErrInvalid)
	}
	return id, nil
}

// Create creates a session and returns its tokens.
func (s *Sessions) Create(ctx context.Context, login Login) (Tokens, error) {
	req, err := login.message()
	if err != nil {
		return Tokens{}, err
	}

	var resp pb.SessionTokens
	if err := s.c.ExecuteInto(ctx, s.c.ShardOf(login.UserID), conn.Op{Type: typeID, Number: methodCreate}, req, &resp); err != nil {
		return Tokens{}, err
	}
	return tokens(&resp), nil
}

// Refresh exchanges a refresh token for a new pair of tokens. Several callers may exchange the same refresh token
// within Policy.RefreshGrace; each gets a different pair. If the token is used again later, it was probably stolen.
// The session is then revoked, and the error is an ErrToken. The exchange is also rejected if the values passed with FromIP and
// OnDevice do not match the session's IP or device binding.
func (s *Sessions) Refresh(ctx context.Context, refreshToken string, options ...ValidateOption) (Tokens, error) {
	t, err := parse(refreshToken, sessiontoken.Refresh)
	if err != nil {
		return Tokens{}, err
	}

	req := &pb.RefreshSessionRequest{RefreshToken: refreshToken}
	if req.Ip, req.Device, err = presentedFrom(options); err != nil {
		return Tokens{}, err
	}
	return s.exchange(ctx, t.Session, methodRefresh, req)
}

// Rotate replaces all tokens of a session, including its refresh tokens, and invalidates the old ones at once. Call it when
// a user gains privileges, so that a token that leaked earlier does not grant those privileges.
func (s *Sessions) Rotate(ctx context.Context, token string, options ...ValidateOption) (Tokens, error) {
	return s.rotate(ctx, &pb.RotateSessionRequest{Token: token}, options)
}

// StepUp replaces all tokens of a session, as Rotate does, and records that the user has just reauthenticated. It satisfies a
// required step-up (ReasonStepUp) and clears Session.Flagged. Pass FromIP and OnDevice so that the session adopts the new
// address and device; otherwise they would trigger another step-up.
func (s *Sessions) StepUp(ctx context.Context, token string, options ...ValidateOption) (Tokens, error) {
	return s.rotate(ctx, &pb.RotateSessionRequest{Token: token, StepUpDone: true}, options)
}

func (s *Sessions) rotate(ctx context.Context, req *pb.RotateSessionRequest, options []ValidateOption) (Tokens, error) {
	t, err := parse(req.Token, sessiontoken.Access)
	if err != nil {
		return Tokens{}, err
	}

	if req.Ip, req.Device, err = presentedFrom(options); err != nil {
		return Tokens{}, err
	}
	return s.exchange(ctx, t.Session, methodRotate, req)
}

// exchange sends a request that replaces tokens of a session.
func (s *Sessions) exchange(ctx context.Context, id sessiontoken.ID, method uint32, req proto.Message) (Tokens, error) {
	defer s.cache.invalidateUser(userOf(id))
	var resp pb.SessionTokens
	if err := s.call(ctx, id.Slot(), method, req, &resp); err != nil {
		return Tokens{}, err
	}
	return tokens(&resp), nil
}

// LogoutScope says which other sessions a logout ends.
type LogoutScope uint8

const (
	// WholeLogin also ends the sessions of the same login at other services; see Login.Login.
	WholeLogin LogoutScope = 1
	// Everywhere also ends all other sessions of the user.
	Everywhere LogoutScope = 2
)

// Logout ends the session of an access or refresh token and returns the number of sessions that ended. It accepts
// tokens that have expired or were exchanged. If the session had already ended, it returns 0 and no error.
//
// If the session has timed out or was evicted, its token can still be used once to log out the other sessions in a LogoutScope. If
// the session ended for any other reason, its token cannot revoke other sessions: the error is an ErrConflict if any session in the
// scope is active.
func (s *Sessions) Logout(ctx context.Context, token string, scopes ...LogoutScope) (int, error) {
	t, err := sessiontoken.ParseAny(token, sessiontoken.Cluster{})
	if err != nil {
		return 0, errMalformed
	}

	req := &pb.LogoutRequest{Token: token}
	for _, scope := range scopes {
		req.WholeLogin = req.WholeLogin || scope == WholeLogin
		req.Everywhere = req.Everywhere || scope == Everywhere
	}
	return s.endSessions(ctx, userOf(t.Session), methodLogout, req)
}

// Revoke revokes a session by its id. It returns false if the session had already ended.
func (s *Sessions) Revoke(ctx context.Context, id string) (bool, error) {
	parsedID, err := sessionID(id)
	if err != nil {
		return false, err
	}
	n, err := s.endSessions(ctx, userOf(parsedID), methodRevoke, &pb.RevokeSessionRequest{SessionId: id})
	return n > 0, err
}

// ClearFlag resets Session.Flagged. Call it after someone has reviewed the session. The next risk signal sets the flag again.
func (s *Sessions) ClearFlag(ctx context.Context, id string) error {
	parsedID, err := sessionID(id)
	if err != nil {
		return err
	}
	defer s.cache.invalidateUser(userOf(parsedID))
	_, err = s.admin().ClearFlag(ctx, &pb.ClearSessionFlagRequest{SessionId: id})
	return err
}

// RevokeOption restricts which sessions RevokeUser revokes.
type RevokeOption struct{ except, login string }

// Except keeps one session, for example the current one when a user logs out everywhere else. An empty id keeps none.
func Except(sessionID string) RevokeOption { return RevokeOption{except: sessionID} }

// OfLogin restricts RevokeUser to the sessions of one login; see Login.Login. An empty login matches all sessions.
func OfLogin(login string) RevokeOption { return RevokeOption{login: login} }

// RevokeUser atomically revokes all of a user's sessions and returns how many it revoked.
func (s *Sessions) RevokeUser(ctx context.Context, userID string, options ...RevokeOption) (int, error) {
	req := &pb.RevokeUserRequest{UserId: userID}
	for _, o := range options {
		req.Except = cmp.Or(o.except, req.Except)
		req.Login = cmp.Or(o.login, req.Login)
	}

	if err := checkFieldLengths(namedField{"user_id", userID}, namedField{"except", req.Except}, namedField{"login", req.Login}); err != nil {
		return 0, err
	}
	return s.endSessions(ctx, UserKeyOf(userID), methodRevokeUser, req)
}

// EraseUser performs user erasure (the GDPR's right to erasure). It revokes all of a user's sessions and deletes their data,
// including the history. It returns the number of revoked sessions.
func (s *Sessions) EraseUser(ctx context.Context, userID string) (int, error) {
	if err := checkFieldLengths(namedField{"user_id", userID}); err != nil {
		return 0, err
	}
	return s.endSessions(ctx, UserKeyOf(userID), methodEraseUser, &pb.EraseUserRequest{UserId: userID})
}

// Get returns a session by its id. Ended sessions remain available for up to 30 days.
func (s *Sessions) Get(ctx context.Context, id string) (*Session, error) {
	parsedID, err := sessionID(id)
	if err != nil {
		return nil, err
	}

	var resp pb.HeldSession
	if err := s.call(ctx, parsedID.Slot(), methodGet, &pb.GetSessionRequest{SessionId: id}, &resp); err != nil {
		return nil, err
	}
	return session(&resp)
}

// List returns the active sessions of a user, oldest first.
func (s *Sessions) List(ctx context.Context, userID string) ([]*Session, error) {
	return s.list(ctx, userID, methodList)
}

// History returns the sessions of a user that ended in the last 30 days, at most 100.
func (s *Sessions) History(ctx context.Context, userID string) ([]*Session, error) {
	return s.list(ctx, userID, methodHistory)
}

func (s *Sessions) list(ctx context.Context, userID string, method uint32) ([]*Session, error) {
	if err := checkFieldLengths(namedField{"user_id", userID}); err != nil {
		return nil, err
	}

	var resp pb.HeldSessions
	if err := s.c.ExecuteInto(ctx, s.c.ShardOf(userID), conn.Op{Type: typeID, Number: method}, &pb.ListSessionsRequest{UserId: userID}, &resp); err != nil {
		return nil, err
	}

	list := make([]*Session, len(resp.Sessions))
	for i, m := range resp.Sessions {
		var err error
		if list[i], err = session(m); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// AttributeChange describes a change of attributes. Attributes that are neither in Set nor in Remove stay as they are.
type AttributeChange struct {
	// Set contains new values. They must be of the types that encoding/json decodes into.
	Set    map[string]any
	Remove []string
	// IfVersion makes the change conditional: if the attributes have another version, nothing changes and the error is an
	// ErrConflict. If IfVersion is nil, the version does not matter.
	IfVersion *uint32
}

// Attributes are the attributes of a session and their version.
type Attributes struct {
	Values  map[string]any
	Version uint32
}

// SetAttributes atomically updates a session's attributes and returns the full set.
func (s *Sessions) SetAttributes(ctx context.Context, id string, change AttributeChange) (Attributes, error) {
	parsedID, err := sessionID(id)
	if err != nil {
		return Attributes{}, err
	}

	set, err := attributesObject(change.Set)
	if err != nil {
		return Attributes{}, err
	}
	defer s.cache.invalidateUser(userOf(parsedID))

	req := &pb.SetAttributesRequest{SessionId: id, Set: set, Remove: change.Remove, Version: change.IfVersion}
	var resp pb.SetAttributesResponse
	if err := s.call(ctx, parsedID.Slot(), methodSetAttributes, req, &resp); err != nil {
		return Attributes{}, err
	}
	return Attributes{Values: values(resp.Attributes), Version: resp.Version}, nil
}

// Saved returns the store for session frameworks that create their own tokens. Packages scsstore and gorillastore use it.
func (s *Sessions) Saved() *Saved { return s.saved }

// seconds converts a timeout to its wire form: 0 (the default) becomes nil, and NoIdleTimeout becomes 0.
func seconds(d time.Duration) *float64 {
	if d == 0 {
		return nil
	}
	return new(max(d, 0).Seconds())
}
