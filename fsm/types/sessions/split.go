package sessions

import (
	"encoding/binary"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
)

// Slot returns the hash slot in which the session is stored.
func (k Key) Slot() uint16 { return k.User.Slot() }

// Slot returns the hash slot of the saved session with this hash.
func (h *Hash) Slot() uint16 { return binary.BigEndian.Uint16(h[:]) }

// Slot returns the hash slot of the session.
func (u Use) Slot() uint16 { return u.Session.Slot() }

// touches implements fsm.Type.Touches.
func touches(_ uint8, request any) (fsm.Slots, bool) {
	switch q := request.(type) {
	case interface{ slot() uint16 }:
		return fsm.OneSlot(q.slot()), true
	case *TouchRequest:
		return span(q.Uses)
	case *RevokeRequest:
		return span(q.Sessions)
	}
	return fsm.Slots{}, false
}

func span[T interface{ Slot() uint16 }](list []T) (s fsm.Slots, ok bool) {
	if len(list) == 0 {
		return s, false
	}

	s = fsm.OneSlot(list[0].Slot())
	for _, item := range list[1:] {
		s = s.With(item.Slot())
	}
	return s, true
}

func (q *CreateRequest) slot() uint16        { return q.User.Slot() }
func (q *RevokeUserRequest) slot() uint16    { return q.User.Slot() }
func (q *PurgeUserRequest) slot() uint16     { return q.User.Slot() }
func (q *ListRequest) slot() uint16          { return q.User.Slot() }
func (q *ReissueRequest) slot() uint16       { return q.Session.Slot() }
func (q *RefreshRequest) slot() uint16       { return q.Session.Slot() }
func (q *RotateRequest) slot() uint16        { return q.Session.Slot() }
func (q *SetAttributesRequest) slot() uint16 { return q.Session.Slot() }
func (q *MarkRequest) slot() uint16          { return q.Session.Slot() }
func (q *AmendRequest) slot() uint16         { return q.Session.Slot() }
func (q *LogoutRequest) slot() uint16        { return q.Session.Slot() }
func (q *ValidateRequest) slot() uint16      { return q.Session.Slot() }
func (q *GetRequest) slot() uint16           { return q.Session.Slot() }
func (q *SaveRequest) slot() uint16          { return q.Token.Slot() }
func (q *DropRequest) slot() uint16          { return q.Token.Slot() }

// inherit implements fsm.Type.Inherit. The child gets the subscriptions, so that its first logout has a notice. Counts
// and waiting notices stay with the parent.
func inherit(key, value []byte) ([]byte, bool) {
	if len(key) != 1 || key[0] != prefixOutboxes {
		return nil, false
	}

	all, err := outboxes.Decode(value)
	if err != nil {
		return value, true // the child reports the damage when it reads the row
	}

	for i, o := range all.List {
		all.List[i] = &pb.Outbox{Subscription: o.Subscription, Fresh: &pb.NoticeQueue{}, Retries: &pb.NoticeQueue{}}
	}

	value, err = all.MarshalVT()
	return value, err == nil
}
