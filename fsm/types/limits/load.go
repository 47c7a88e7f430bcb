package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Home is the hash slot of a counter, which cannot be derived from its Key. An inherited counter
// (docs/operations/upgrade.md) gets its Home when it is next used. Until then, a split copies it to both halves, and the
// unused copy expires.
type Home struct {
	Slot  uint16
	Known bool
}

const homeBytes = 2

func (h Home) append(dst []byte) []byte {
	if !h.Known {
		return dst
	}
	return binary.BigEndian.AppendUint16(dst, h.Slot)
}

func decodeHome(d *wire.Decoder) Home {
	return Home{Slot: uint16(d.Byte())<<8 | uint16(d.Byte()), Known: true}
}

// rowSlot implements fsm.Type.Slot.
func rowSlot(key, value []byte) (uint16, bool) {
	switch {
	case isListing(key):
		return binary.BigEndian.Uint16(key[1:]), true
	case len(key) == KeyBytes+homeBytes, len(key) == KeyBytes+homeBytes+ownerBytes:
		return binary.BigEndian.Uint16(key[KeyBytes:]), true
	case len(value) > homeBytes && value[0]&rowHasHome != 0:
		return binary.BigEndian.Uint16(value[1:]), true
	}
	return 0, false
}

// loadRow implements fsm.Type.Load. A counter without a home may be an unused copy from an earlier restore, so it
// replaces no other.
func loadRow(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if isListing(key) {
		tx.Set(key, value)
		return nil
	}

	if len(key) != KeyBytes {
		return message.ErrKey
	}

	if _, known := rowSlot(key, value); !known {
		if other, err := tx.Row(key, decodeRow); err != nil || other != nil {
			return err
		}
	}
	return message.LoadRow(tx, key, value, decodeRow)
}
