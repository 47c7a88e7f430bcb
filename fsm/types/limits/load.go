package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Home is the hash slot of a counter, which cannot be derived from its Key. A counter written by an older version (see
// docs/operations/upgrade.md) has no Home until it is next used. Until then, a split copies the counter to both shards, and
// the unused copy expires.
type Home struct {
	Slot  uint16
	Known bool // whether Slot is set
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

// rowSlot implements fsm.Type.Slot. Entries of the owner index and of the expiry index have the hash slot in their key.
// A counter has it in its value.
func rowSlot(key, value []byte) (uint16, bool) {
	switch {
	case isOwnerIndexKey(key):
		return binary.BigEndian.Uint16(key[1:]), true
	case len(key) == KeyBytes+homeBytes, len(key) == KeyBytes+homeBytes+ownerBytes:
		return binary.BigEndian.Uint16(key[KeyBytes:]), true
	case len(value) > homeBytes && value[0]&rowHasHome != 0:
		return binary.BigEndian.Uint16(value[1:]), true
	}
	return 0, false
}

// loadRow implements fsm.Type.Load. A counter without a Home may be an unused copy from an earlier restore, so it never
// overwrites an existing counter.
func loadRow(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if isOwnerIndexKey(key) {
		tx.Set(key, value)
		return nil
	}

	if len(key) != KeyBytes {
		return message.ErrUnknownKey
	}

	if _, known := rowSlot(key, value); !known {
		if other, err := tx.Row(key, decodeRow); err != nil || other != nil {
			return err
		}
	}
	return message.LoadRow(tx, key, value, decodeRow)
}
