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

// callSlots implements fsm.Type.CallSlots.
func callSlots(_ uint8, request any) (fsm.SlotRange, bool) {
	switch req := request.(type) {
	case interface{ slot() uint16 }:
		return fsm.OneSlot(req.slot()), true
	case *TouchRequest:
		return fsm.SlotsOf(req.Uses, Use.Slot)
	case *RevokeRequest:
		return fsm.SlotsOf(req.Sessions, Key.Slot)
	}
	return fsm.SlotRange{}, false
}

func (req *CreateRequest) slot() uint16        { return req.User.Slot() }
func (req *RevokeUserRequest) slot() uint16    { return req.User.Slot() }
func (req *PurgeUserRequest) slot() uint16     { return req.User.Slot() }
func (req *ListRequest) slot() uint16          { return req.User.Slot() }
func (req *ReissueRequest) slot() uint16       { return req.Session.Slot() }
func (req *RefreshRequest) slot() uint16       { return req.Session.Slot() }
func (req *RotateRequest) slot() uint16        { return req.Session.Slot() }
func (req *SetAttributesRequest) slot() uint16 { return req.Session.Slot() }
func (req *MarkRequest) slot() uint16          { return req.Session.Slot() }
func (req *AmendRequest) slot() uint16         { return req.Session.Slot() }
func (req *LogoutRequest) slot() uint16        { return req.Session.Slot() }
func (req *ValidateRequest) slot() uint16      { return req.Session.Slot() }
func (req *GetRequest) slot() uint16           { return req.Session.Slot() }
func (req *SaveRequest) slot() uint16          { return req.Token.Slot() }
func (req *DropRequest) slot() uint16          { return req.Token.Slot() }

// inherit implements fsm.Type.Inherit. The child shard gets the subscriptions, so that it can enqueue back-channel logouts immediately.
// Session counts and pending notices stay with the parent.
func inherit(key, value []byte) ([]byte, bool) {
	if len(key) != 1 || key[0] != prefixOutboxes {
		return nil, false
	}

	all, err := outboxes.Decode(value)
	if err != nil {
		return value, true // the child reports the corruption when it reads the row
	}

	for i, o := range all.List {
		all.List[i] = &pb.Outbox{Subscription: o.Subscription, Fresh: &pb.NoticeQueue{}, Retries: &pb.NoticeQueue{}}
	}

	value, err = all.MarshalVT()
	return value, err == nil
}
