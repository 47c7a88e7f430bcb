package sessions

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// slotOf returns the slot with which the key of a user or of a saved session begins.
func slotOf(key []byte) uint16 { return binary.BigEndian.Uint16(key) }

// Divide implements models.Divider.
func (s *model) Divide(at uint16) (models.Model, func(string) bool) {
	child := &model{
		all: s.all, values: s.values, slots: fsm.Slots{First: at, Last: s.slots.Last},
		users: models.Extract(s.users, func(k sessions.UserKey, _ *holder) bool { return slotOf(k[:]) >= at }),
		saved: models.Extract(s.saved, func(h sessions.Hash, _ *savedLogin) bool { return slotOf(h[:]) >= at }),
	}

	s.slots.Last = at - 1
	return child, func(key string) bool { return slotOf([]byte(key[1:])) >= at }
}

// CommandSlots implements models.Divider.
func (s *model) CommandSlots(call fsm.Call) (slots []uint16) {
	q, _ := s.command(nil, call.Op)
	if q == nil || q.Decode(call.Body) != nil {
		return nil // Apply reports it
	}

	add := func(user sessions.UserKey) { slots = append(slots, slotOf(user[:])) }
	switch q := q.(type) {
	case *sessions.CreateRequest:
		add(q.User)
	case *sessions.RevokeUserRequest:
		add(q.User)
	case *sessions.PurgeUserRequest:
		add(q.User)
	case *sessions.ReissueRequest:
		add(q.Session.User)
	case *sessions.RefreshRequest:
		add(q.Session.User)
	case *sessions.RotateRequest:
		add(q.Session.User)
	case *sessions.LogoutRequest:
		add(q.Session.User)
	case *sessions.SetAttributesRequest:
		add(q.Session.User)
	case *sessions.MarkRequest:
		add(q.Session.User)
	case *sessions.AmendRequest:
		add(q.Session.User)
	case *sessions.TouchRequest:
		for _, use := range q.Uses {
			add(use.Session.User)
		}
	case *sessions.RevokeRequest:
		for _, k := range q.Sessions {
			add(k.User)
		}
	case *sessions.SaveRequest:
		return []uint16{slotOf(q.Token[:])}
	case *sessions.DropRequest:
		return []uint16{slotOf(q.Token[:])}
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
