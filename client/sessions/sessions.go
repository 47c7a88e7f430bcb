package sessions

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// Service manages the sessions of users. It is safe for concurrent use.
type Service struct {
	c     *conn.Conn
	cache *cache
}

// Options are the options of [New].
type Options struct {
	// CacheBytes is the maximum size of the cache for [ValidateOptions.MaxStale]. The default is 64 MiB.
	CacheBytes int
}

// New returns the service for the connection of a client. Applications call client.Client.Sessions instead.
func New(cc grpc.ClientConnInterface, opts *Options) *Service {
	c := conn.Of(cc)
	s := &Service{c: c, cache: newCache(c, orZero(opts).CacheBytes)}
	c.OnSkip(func(context.Context) { s.cache.invalidateAll() })
	return s
}

// orZero returns a copy of the options, or their zero value if opts is nil.
func orZero[T any](opts *T) (o T) {
	if opts != nil {
		o = *opts
	}
	return o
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
func (s *Service) call(ctx context.Context, slot uint16, method uint32, req, resp proto.Message) error {
	return s.c.ExecuteInto(ctx, s.c.ShardAt(slot), conn.Op{Type: typeID, Number: method}, req, resp)
}

// endSessions executes an operation that ends sessions of a user. It removes the user's sessions from the cache even if the
// operation fails, because the outcome may be unknown.
func (s *Service) endSessions(ctx context.Context, user UserKey, method uint32, req proto.Message) (int, error) {
	defer s.cache.invalidateUser(user)
	var resp pb.RevokedSessions
	if err := s.call(ctx, binary.BigEndian.Uint16(user[:]), method, req, &resp); err != nil {
		return 0, err
	}
	return int(resp.Revoked), nil
}

var errMalformed error = conn.FromReason("TOKEN_REFUSED", string(ReasonMalformed))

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

// Create creates a session for a user and returns its tokens. If the user is at a limit of sessions or devices and [RejectLogin]
// applies, the error is a client.ErrExhausted.
func (s *Service) Create(ctx context.Context, userID string, opts *CreateOptions) (Tokens, error) {
	req, err := createRequest(userID, orZero(opts))
	if err != nil {
		return Tokens{}, err
	}

	var resp pb.SessionTokens
	if err := s.c.ExecuteInto(ctx, s.c.ShardOf(userID), conn.Op{Type: typeID, Number: methodCreate}, req, &resp); err != nil {
		return Tokens{}, err
	}
	return tokens(&resp), nil
}

// RefreshOptions are the options of [Service.Refresh].
type RefreshOptions struct {
	// IP and Device say where the token was presented, as in [ValidateOptions].
	IP     string
	Device map[string]any
}

// Refresh exchanges a refresh token for a new pair of tokens. Several callers may exchange the same refresh token within
// [PolicyConfig.RefreshGrace]; each gets a different pair. If the token is used again later, it was probably stolen, and the session is
// revoked.
//
// The error is a client.ErrToken if the token is not valid, or if opts does not match the session's IP or device binding.
// [ReasonOf] says which.
func (s *Service) Refresh(ctx context.Context, refreshToken string, opts *RefreshOptions) (Tokens, error) {
	t, err := parse(refreshToken, sessiontoken.Refresh)
	if err != nil {
		return Tokens{}, err
	}

	o := orZero(opts)
	device, err := checkOrigin(o.IP, o.Device)
	if err != nil {
		return Tokens{}, err
	}

	req := &pb.RefreshSessionRequest{RefreshToken: refreshToken, Ip: o.IP, Device: device}
	return s.exchange(ctx, t.Session, methodRefresh, req)
}

// RotateOptions are the options of [Service.Rotate].
type RotateOptions struct {
	// RefreshToken is the session's refresh token, if it was created with RememberMe. Without it, the rotation returns no refresh
	// token, and the session ends when the new access token expires.
	RefreshToken string
	// IP and Device say where the token was presented, as in [ValidateOptions].
	IP     string
	Device map[string]any
	// StepUpDone records that the user has just reauthenticated. It satisfies a required step-up ([ReasonStepUp]), clears
	// Session.Flagged, and makes IP and Device those of the session. Set them too; otherwise they would trigger another step-up.
	StepUpDone bool
}

// Rotate invalidates all tokens of a session at once, and returns a new access token. It also returns a new refresh token in exchange
// for [RotateOptions.RefreshToken]. Call it when a user gains privileges, so that a token that leaked earlier does not grant those
// privileges. If either token is not valid, the error is a client.ErrToken; see [ReasonOf].
func (s *Service) Rotate(ctx context.Context, token string, opts *RotateOptions) (Tokens, error) {
	t, err := parse(token, sessiontoken.Access)
	if err != nil {
		return Tokens{}, err
	}

	o := orZero(opts)
	if o.RefreshToken != "" {
		if _, err := parse(o.RefreshToken, sessiontoken.Refresh); err != nil {
			return Tokens{}, err
		}
	}

	device, err := checkOrigin(o.IP, o.Device)
	if err != nil {
		return Tokens{}, err
	}

	req := &pb.RotateSessionRequest{Token: token, RefreshToken: o.RefreshToken, StepUpDone: o.StepUpDone, Ip: o.IP, Device: device}
	return s.exchange(ctx, t.Session, methodRotate, req)
}

// exchange sends a request that replaces tokens of a session.
func (s *Service) exchange(ctx context.Context, id sessiontoken.ID, method uint32, req proto.Message) (Tokens, error) {
	defer s.cache.invalidateUser(userOf(id))
	var resp pb.SessionTokens
	if err := s.call(ctx, id.Slot(), method, req, &resp); err != nil {
		return Tokens{}, err
	}
	return tokens(&resp), nil
}

// LogoutOptions are the options of [Service.Logout].
type LogoutOptions struct {
	// WholeLogin also ends the sessions of the same single sign-on at other services; see [CreateOptions.Login].
	WholeLogin bool
	// Everywhere also ends all other sessions of the user.
	Everywhere bool
}

// Logout revokes the session of an access or refresh token and returns the number of sessions that ended. It accepts every token
// that the session has issued, however old. If the session had already ended, it returns 0 and no error.
//
// If the session has timed out or was evicted, its token can still be used once to log out the other sessions that opts selects. If
// the session was logged out or revoked, even after it timed out, its token cannot end other sessions: the error is a
// client.ErrConflict if any of them is active. A malformed or unknown token is a client.ErrToken.
func (s *Service) Logout(ctx context.Context, token string, opts *LogoutOptions) (int, error) {
	t, err := sessiontoken.ParseAny(token, sessiontoken.Cluster{})
	if err != nil {
		return 0, errMalformed
	}

	o := orZero(opts)
	req := &pb.LogoutRequest{Token: token, WholeLogin: o.WholeLogin, Everywhere: o.Everywhere}
	return s.endSessions(ctx, userOf(t.Session), methodLogout, req)
}

// Revoke revokes a session by its id. It returns false and no error if the session had already ended or does not exist.
func (s *Service) Revoke(ctx context.Context, id string) (bool, error) {
	parsedID, err := sessionID(id)
	if err != nil {
		return false, err
	}
	n, err := s.endSessions(ctx, userOf(parsedID), methodRevoke, &pb.RevokeSessionRequest{SessionId: id})
	return n > 0, err
}

// ClearFlag resets Session.Flagged. Call it after someone has reviewed the session. The next risk signal sets the flag again.
func (s *Service) ClearFlag(ctx context.Context, id string) error {
	parsedID, err := sessionID(id)
	if err != nil {
		return err
	}
	defer s.cache.invalidateUser(userOf(parsedID))
	_, err = s.admin().ClearFlag(ctx, &pb.ClearSessionFlagRequest{SessionId: id})
	return err
}

// RevokeUserOptions are the options of [Service.RevokeUser].
type RevokeUserOptions struct {
	// Except is the id of a session to keep, for example the current one when a user logs out everywhere else.
	Except string
	// Login restricts the call to the sessions of one single sign-on; see [CreateOptions.Login].
	Login string
}

// RevokeUser atomically revokes all of a user's sessions and returns how many it revoked.
func (s *Service) RevokeUser(ctx context.Context, userID string, opts *RevokeUserOptions) (int, error) {
	o := orZero(opts)
	req := &pb.RevokeUserRequest{UserId: userID, Except: o.Except, Login: o.Login}
	if err := checkFieldLengths(namedField{"user_id", userID}, namedField{"except", req.Except}, namedField{"login", req.Login}); err != nil {
		return 0, err
	}
	return s.endSessions(ctx, UserKeyOf(userID), methodRevokeUser, req)
}

// EraseUser performs user erasure (the GDPR's right to erasure). It revokes all of a user's sessions and deletes their data,
// including the history. It returns the number of revoked sessions.
func (s *Service) EraseUser(ctx context.Context, userID string) (int, error) {
	if err := checkFieldLengths(namedField{"user_id", userID}); err != nil {
		return 0, err
	}
	return s.endSessions(ctx, UserKeyOf(userID), methodEraseUser, &pb.EraseUserRequest{UserId: userID})
}

// Get returns a session by its id. Ended sessions remain available for up to 30 days. After that, the error is a
// client.ErrNotFound.
func (s *Service) Get(ctx context.Context, id string) (*Session, error) {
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

// List yields the active sessions of a user, oldest first.
func (s *Service) List(ctx context.Context, userID string) iter.Seq2[*Session, error] {
	return conn.Unpaginated(func() ([]*Session, error) { return s.list(ctx, userID, methodList) })
}

// ListHistory yields the sessions of a user that ended in the last 30 days, at most 100.
func (s *Service) ListHistory(ctx context.Context, userID string) iter.Seq2[*Session, error] {
	return conn.Unpaginated(func() ([]*Session, error) { return s.list(ctx, userID, methodHistory) })
}

func (s *Service) list(ctx context.Context, userID string, method uint32) ([]*Session, error) {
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

// UpdateAttributesOptions are the options of [Service.UpdateAttributes].
type UpdateAttributesOptions struct {
	// Remove has the names of attributes to remove.
	Remove []string
	// IfVersion makes the change conditional: if the attributes have another version, nothing changes and the error is a
	// client.ErrConflict. See Session.AttributesVersion.
	IfVersion *uint32
}

// Attributes are the attributes of a session and their version.
type Attributes struct {
	Values  map[string]any
	Version uint32
}

// UpdateAttributes atomically sets some attributes of a session, keeps the others, and returns all of them. The values in set must be
// of the types that encoding/json decodes into; set may be nil. If the session has ended, the error is a client.ErrNotFound.
func (s *Service) UpdateAttributes(ctx context.Context, id string, set map[string]any, opts *UpdateAttributesOptions) (*Attributes, error) {
	parsedID, err := sessionID(id)
	if err != nil {
		return nil, err
	}

	encoded, err := attributesObject(set)
	if err != nil {
		return nil, err
	}
	defer s.cache.invalidateUser(userOf(parsedID))

	o := orZero(opts)
	req := &pb.SetAttributesRequest{SessionId: id, Set: encoded, Remove: o.Remove, Version: o.IfVersion}
	var resp pb.SetAttributesResponse
	if err := s.call(ctx, parsedID.Slot(), methodSetAttributes, req, &resp); err != nil {
		return nil, err
	}
	return &Attributes{Values: values(resp.Attributes), Version: resp.Version}, nil
}
