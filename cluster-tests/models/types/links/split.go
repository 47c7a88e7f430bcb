package links

import (
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// Divide implements models.Divider. A link belongs to the hash slot of the code with which it was created.
func (m *model) Divide(at uint16) (models.Model, func(string) bool) {
	child := newModel().(*model)
	child.lastID = m.lastID
	child.revision = m.revision
	child.indexed = m.indexed
	child.links = models.Extract(m.links, func(_ uint64, l *pb.Link) bool { return routing.Slot(firstCode(l)) >= at })
	child.original = models.Extract(m.original, func(a address, _ *pb.Link) bool { return routing.Slot(a.code) >= at })
	child.pointers = models.Extract(m.pointers, func(a address, _ *pb.Pointer) bool { return routing.Slot(a.code) >= at })
	m.splitOffTerms, child.splitOffTerms = slices.Concat(m.splitOffTerms, child.indexTerms()), slices.Concat(m.splitOffTerms, m.indexTerms())
	return child, func(key string) bool { return child.byKey(key) != nil }
}

// CommandSlots implements models.Divider.
func (*model) CommandSlots(call fsm.Call) []uint16 {
	switch call.Op {
	case links.OpInsert:
		req := decoded[pb.Insert](call)
		if alias := req.Link.GetShortCode(); alias != "" {
			return slotsOfCodes(alias)
		}
		if req.Slots != nil {
			return []uint16{uint16(req.Slots.First), uint16(req.Slots.Last)}
		}
		return slotsOfCodes(req.Drawn...)
	case links.OpEdit:
		return slotsOfAddress(decoded[pb.Edit](call).Address)
	case links.OpAdmit:
		return slotsOfAddress(decoded[pb.Admit](call).Address)
	case links.OpRemove, links.OpLocate:
		return slotsOfAddress(decoded[pb.Address](call))
	case links.OpClaim, links.OpRelease:
		return slotsOfCodes(decoded[pb.Claim](call).Code)
	case links.OpFence:
		return slotsOfCodes(decoded[pb.Claim](call).Pointer.GetRef().GetFirstCode())
	}

	return nil
}

// QuerySlots implements models.Divider.
func (*model) QuerySlots(op *history.Op) []uint16 { return slotsOfAddress(requestOf(op).(*pb.Address)) }

func decoded[Q any, P models.Message[Q]](call fsm.Call) P {
	req := P(new(Q))
	_ = proto.Unmarshal(call.Body, req) // Apply reports unreadable commands
	return req
}

func slotsOfAddress(a *pb.Address) []uint16 {
	if a.GetRef() != nil {
		return slotsOfCodes(a.Ref.FirstCode)
	}
	return slotsOfCodes(a.GetCode())
}

func slotsOfCodes(codes ...string) (slots []uint16) {
	for _, code := range codes {
		slots = append(slots, routing.Slot(code))
	}
	return slots
}
