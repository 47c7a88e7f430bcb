package sessions

import (
	"context"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The nodes have sessions of their own: the logins of the console. Package keys reaches them through serve.Service.Engine.
// For the API they do not exist, and session policies do not apply to them.

// ownUser has the nodes' own sessions. It is stored and must not change. The keys of other users are hashes of their ids,
// so a caller who wanted to create such a session would have to invert SHA-256.
var ownUser = sessions.UserKey([]byte("holdfast console"))

// absent returns a key in the same slot as k that no session has.
func absent(k sessions.Key) sessions.Key {
	return sessions.Key{User: sessions.NewUserKey(k.User.Slot(), "")}
}

// CreateOwn starts a session with any bytes as its profile. If there are sessions.MaxSessions, the oldest one ends.
func (s *service) CreateOwn(ctx context.Context, profile []byte, idle, life time.Duration) error {
	sealed, err := s.sealer.Encrypt(profile, append(ownUser[:], profilePart...))
	if err != nil {
		return err
	}

	unused := secret()
	_, err = s.do(ctx, ownUser.Slot(), call(sessions.OpCreate, &sessions.CreateRequest{
		User: ownUser, Kind: sessions.Web, Idle: millis(idle), Life: millis(life), Access: unused.Hash(), Profile: sealed,
		Sessions: sessions.MaxSessions, Evict: true,
	}))
	return err
}

// ListOwn returns the sessions of CreateOwn. A profile is empty if this node cannot decrypt it.
func (s *service) ListOwn(ctx context.Context) ([]*pb.HeldSession, error) {
	list, err := run[*pb.HeldSessions](ctx, s, new(pb.ListSessionsRequest), s.listing(ownUser, sessions.OpList), nil)
	return list.GetSessions(), err
}

// TouchOwn notes that a session of ListOwn is in use. It does not wait.
func (s *service) TouchOwn(h *pb.HeldSession) {
	i := sessions.Info{Session: sessions.DecodeKey(h.SessionId), Idle: h.IdleTimeoutMs, Seen: fsm.Time(h.LastSeenAtMs)}
	if shard, err := serve.ShardAt(s.node, ownUser.Slot()); err == nil {
		s.uses.extend(&i, s.node.Now(shard))
	}
}

// EndOwn ends a session of ListOwn.
func (s *service) EndOwn(ctx context.Context, h *pb.HeldSession) error {
	c := sessions.RevokeRequest{Reason: sessions.Revoked, Sessions: []sessions.Key{sessions.DecodeKey(h.SessionId)}}
	_, err := s.do(ctx, ownUser.Slot(), call(sessions.OpRevoke, &c))
	return err
}

// HasOnlyOwn reports whether the type is sessions, and the shard of the nodes' own sessions has no other live ones.
func (s *service) HasOnlyOwn(ctx context.Context, typeID uint8) (bool, error) {
	if typeID != sessions.TypeID {
		return false, nil
	}

	for at := (cursor{slot: uint32(ownUser.Slot())}); ; {
		page, err := s.scanPage(ctx, &at)
		switch {
		case serve.CodeOf(err) == fsm.Restoring: // so the data is in another shard
			return false, nil
		case err != nil || slices.ContainsFunc(page.List, func(i sessions.Info) bool { return i.Session.User != ownUser }):
			return false, err
		case !page.More:
			return true, nil
		}
	}
}

// EraseOwn erases the nodes' own sessions, because a restore refuses a cluster with data.
func (s *service) EraseOwn(ctx context.Context) error {
	_, err := s.do(ctx, ownUser.Slot(), call(sessions.OpPurgeUser, &sessions.PurgeUserRequest{User: ownUser}))
	return err
}
