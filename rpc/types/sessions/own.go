package sessions

import (
	"context"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// Internal sessions (the "Own" methods) are the console's logins. Package keys accesses them through serve.Service.Engine. They
// are invisible to the API, and session policies do not apply to them.

// internalUser is the user key of internal sessions. It is stored and must not change. Other user keys are hashes of user ids, so a
// client would have to invert SHA-256 to create an internal session.
var internalUser = sessions.UserKey([]byte("holdfast console"))

// nonexistentKey returns a nonexistent session key in the same slot as k.
func nonexistentKey(k sessions.Key) sessions.Key {
	return sessions.Key{User: sessions.NewUserKey(k.User.Slot(), "")}
}

// CreateOwn creates an internal session with an opaque profile. If there are already sessions.MaxSessions internal sessions, the oldest
// is evicted.
func (s *service) CreateOwn(ctx context.Context, profile []byte, idle, life time.Duration) error {
	ciphertext, err := s.cipher.Encrypt(profile, append(internalUser[:], profilePart...))
	if err != nil {
		return err
	}

	unused := secret()
	_, err = s.do(ctx, internalUser.Slot(), call(sessions.OpCreate, &sessions.CreateRequest{
		User: internalUser, Kind: sessions.Web, IdleTimeout: millis(idle), AccessTTL: millis(life), Access: unused.Hash(), Profile: ciphertext,
		MaxSessions: sessions.MaxSessions, Evict: true,
	}))
	return err
}

// ListOwn returns the internal sessions. A profile is empty if this node cannot decrypt it.
func (s *service) ListOwn(ctx context.Context) ([]*pb.HeldSession, error) {
	list, err := calls.Run[*pb.HeldSessions](ctx, s.node, sessions.TypeID, s.listStep(internalUser, sessions.OpList), nil)
	return list.GetSessions(), err
}

// TouchOwn asynchronously resets the idle timeout of a session returned by ListOwn.
func (s *service) TouchOwn(h *pb.HeldSession) {
	i := sessions.Info{Session: sessions.DecodeKey(h.SessionId), IdleTimeout: h.IdleTimeoutMs, LastSeen: fsm.Time(h.LastSeenAtMs)}
	if shard, err := serve.ShardAt(s.node, internalUser.Slot()); err == nil {
		s.activity.extend(&i, s.node.Now(shard))
	}
}

// EndOwn revokes a session returned by ListOwn.
func (s *service) EndOwn(ctx context.Context, h *pb.HeldSession) error {
	c := sessions.RevokeRequest{Reason: sessions.Revoked, Sessions: []sessions.Key{sessions.DecodeKey(h.SessionId)}}
	_, err := s.do(ctx, internalUser.Slot(), call(sessions.OpRevoke, &c))
	return err
}

// HasOnlyOwn reports whether typeID is the sessions type and the shard that holds the internal sessions has no other live
// sessions.
func (s *service) HasOnlyOwn(ctx context.Context, typeID uint8) (bool, error) {
	if typeID != sessions.TypeID {
		return false, nil
	}

	for at := (cursor{slot: uint32(internalUser.Slot())}); ; {
		page, err := s.scanPage(ctx, &at)
		switch {
		case serve.CodeOf(err) == fsm.Restoring: // a restore is in progress, so the data is in another shard
			return false, nil
		case err != nil || slices.ContainsFunc(page.List, func(i sessions.Info) bool { return i.Session.User != internalUser }):
			return false, err
		case !page.More:
			return true, nil
		}
	}
}

// EraseOwn erases the internal sessions, because a restore requires an empty cluster.
func (s *service) EraseOwn(ctx context.Context) error {
	_, err := s.do(ctx, internalUser.Slot(), call(sessions.OpPurgeUser, &sessions.PurgeUserRequest{User: internalUser}))
	return err
}
