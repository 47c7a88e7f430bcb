package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// touches implements fsm.Type.CallSlots.
func touches(_ uint8, request any) (fsm.SlotRange, bool) {
	return request.(interface{ slots() (fsm.SlotRange, bool) }).slots()
}

func (req *TakeRequest) slots() (fsm.SlotRange, bool)   { return slotsOfLimits(req.Limits) }
func (req *LeaseRequest) slots() (fsm.SlotRange, bool)  { return slotsOfLimits(req.Limits) }
func (req *RecordRequest) slots() (fsm.SlotRange, bool) { return slotsOfLimits(req.Limits) }
func (req *SettleRequest) slots() (fsm.SlotRange, bool) { return slotsOfHomes(req.Homes) }
func (req *ResetRequest) slots() (fsm.SlotRange, bool)  { return slotsOfHomes(req.Homes) }

// slotsOfLimits returns the range of hash slots that the limits touch, or false if they have no Home.
func slotsOfLimits(limits []Limit) (fsm.SlotRange, bool) {
	s := fsm.OneSlot(limits[0].Home.Slot)
	for i := range limits {
		s = s.With(limits[i].Home.Slot)
	}
	return s, limits[0].Home.Known
}

func slotsOfHomes(homes []uint16) (fsm.SlotRange, bool) {
	return fsm.SlotsOf(homes, func(home uint16) uint16 { return home })
}

// requireHomes returns fsm.Moved if the shard has split and the call does not include the hash slots of its counters
// (known is false). Those counters may now belong to another shard.
func requireHomes(shard fsm.SlotRange, known bool) error {
	if known || shard == (fsm.SplitState{}).Slots() {
		return nil
	}
	return fsm.Errorf(fsm.Moved, "the shard has split, and the call does not name its slots")
}

func appendHomes(dst []byte, homes []uint16) []byte {
	for _, home := range homes {
		dst = binary.BigEndian.AppendUint16(dst, home)
	}
	return dst
}

// decodeHomes decodes the optional homes of n keys at the end of a request.
func decodeHomes(d *wire.Decoder, n int) []uint16 {
	if len(d.Rest()) == 0 {
		return nil
	}

	homes := make([]uint16, n)
	for i := range homes {
		homes[i] = decodeHome(d).Slot
	}
	return homes
}
