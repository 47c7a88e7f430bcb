package sessions

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// slotOf returns the slot stored in the first two bytes of a user key or of a saved session's hash.
func slotOf(key []byte) uint16 { return binary.BigEndian.Uint16(key) }

// Divide implements models.Divider.
func (s *model) Divide(at uint16) (models.Model, func(string) bool) {
	child := &model{
		sessionsByKey: s.sessionsByKey, plaintexts: s.plaintexts, slots: fsm.SlotRange{First: at, Last: s.slots.Last},
		users: models.Extract(s.users, func(k sessions.UserKey, _ *userSessions) bool { return slotOf(k[:]) >= at }),
		saved: models.Extract(s.saved, func(h sessions.Hash, _ *savedSession) bool { return slotOf(h[:]) >= at }),
	}

	s.slots.Last = at - 1
	return child, func(key string) bool { return slotOf([]byte(key[1:])) >= at }
}

// CommandSlots implements models.Divider.
func (s *model) CommandSlots(call fsm.Call) (slots []uint16) {
	req, _ := s.command(nil, call.Op)
	if req == nil || req.Decode(call.Body) != nil {
		return nil // Apply reports the invalid command
	}

	add := func(user sessions.UserKey) { slots = append(slots, slotOf(user[:])) }
	switch req := req.(type) {
	case *sessions.CreateRequest:
		add(req.User)
	case *sessions.RevokeUserRequest:
		add(req.User)
	case *sessions.PurgeUserRequest:
		add(req.User)
	case *sessions.ReissueRequest:
		add(req.Session.User)
	case *sessions.RefreshRequest:
		add(req.Session.User)
	case *sessions.RotateRequest:
		add(req.Session.User)
	case *sessions.LogoutRequest:
		add(req.Session.User)
	case *sessions.SetAttributesRequest:
		add(req.Session.User)
	case *sessions.MarkRequest:
		add(req.Session.User)
	case *sessions.AmendRequest:
		add(req.Session.User)
	case *sessions.TouchRequest:
		for _, use := range req.Uses {
			add(use.Session.User)
		}
	case *sessions.RevokeRequest:
		for _, k := range req.Sessions {
			add(k.User)
		}
	case *sessions.SaveRequest:
		return []uint16{slotOf(req.Token[:])}
	case *sessions.DropRequest:
		return []uint16{slotOf(req.Token[:])}
	}

	return slots
}

// QuerySlots implements models.Divider.
func (s *model) QuerySlots(op *history.Op) []uint16 {
	in := op.Input.(Op)
	if in.Kind == KindFind {
		h := savedHash(in.Token)
		return []uint16{slotOf(h[:])}
	}
	return []uint16{routing.Slot(in.User)}
}
