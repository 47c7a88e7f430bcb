package links

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// A stats id consists of a flag bit, the hash slot of its link, and a sequence number. An inherited id
// (docs/operations/upgrade.md) is only a sequence number and is not unique across shards, so it is converted to the current
// format when it is loaded.
const (
	statsHasSlot    = 1 << 63
	statsNumberBits = 47
	periodKeyBytes  = 1 + 8 + 1 + 4 // prefix, stats id, period length, first hour
)

// statsIDIn builds a stats id from a slot and the low bits of a sequence number.
func statsIDIn(slot uint16, number uint64) uint64 {
	return statsHasSlot | uint64(slot)<<statsNumberBits | number&(1<<statsNumberBits-1)
}

// homeSlot returns the slot in which a link is stored.
func homeSlot(l *pb.Link) uint16 { return routing.Slot(RefOf(l).FirstCode) }

// statsIDMappingKey returns the key of a temporary row that maps an inherited stats id to its new one. Links are loaded before
// periods, so a period without such a row belongs to another shard or to a deleted link.
func statsIDMappingKey(from fsm.Origin, old uint64) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint16([]byte{prefixMoved}, from.First), old)
}

// indexedRef extracts the refKey from an indexKey. ok is false if the key is malformed.
func indexedRef(key []byte) (ref []byte, ok bool) {
	end := bytes.IndexByte(key, 0)
	if len(key) > 1 && key[1] == reuseKind[0] {
		end = 2 + reuseBytes
	}
	if end < 2 || len(key) <= end+1+timeBytes {
		return nil, false
	}
	return key[end+1+timeBytes:], true
}

// codeSlot returns the slot for a codeKey or a refKey.
func codeSlot(key []byte) uint16 {
	code, _, _ := bytes.Cut(key, []byte{0})
	return routing.Slot(string(code))
}

// rowSlot implements fsm.Type.Slot.
func rowSlot(key, _ []byte) (uint16, bool) {
	if len(key) == 0 {
		return 0, false
	}

	switch key[0] {
	case prefixLink, prefixRollup:
		return codeSlot(key[1:]), true
	case prefixIndex:
		ref, ok := indexedRef(key)
		return codeSlot(ref), ok
	case prefixPeriod, prefixPurge:
		if len(key) == periodKeyBytes {
			id := binary.BigEndian.Uint64(key[1:])
			return uint16(id >> statsNumberBits), id&statsHasSlot != 0
		}
	}

	return 0, false
}

// loadRow implements fsm.Type.Load. The index and its counts are rebuilt from the links.
func loadRow(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	if len(key) == 0 {
		return message.ErrUnknownKey
	}

	switch key[0] {
	case prefixChange, prefixIndex, prefixCount, prefixMoved:
		return nil
	case prefixHead:
		source, err := heads.Decode(value)
		if err != nil {
			return err
		}

		_, err = changeHead(tx, func(h *pb.Head) {
			h.LastId = max(h.LastId, source.LastId)
			h.RetentionDays = max(h.RetentionDays, source.RetentionDays)
		})
		return err
	case prefixLink:
		return loadLink(tx, from, string(key[1:]), value)
	case prefixPeriod:
		return loadPeriod(tx, from, key, value)
	}

	return message.ErrUnknownKey
}

// loadLink stores a link or pointer from another shard. It indexes a link and converts an inherited stats id.
func loadLink(tx *fsm.Tx, from fsm.Origin, key string, value []byte) error {
	l, err := rows.Decode(value)
	if err != nil {
		return err
	}

	if pointerOf(l).GetRef() != nil {
		rows.PutNoCopy(tx, key, l)
		return nil
	}

	if _, err := recentVisits(l.Private); err != nil || pointerOf(l) != nil || l.CreatedAt == nil || l.UpdatedAt == nil || rowKey(l) != key {
		return fmt.Errorf("%w: link", fsm.ErrCorrupt)
	}
	if l.Private == nil {
		l = editable(l)
	}

	if old := l.Private.StatsId; old != 0 && old&statsHasSlot == 0 {
		l.Private.StatsId = statsIDIn(homeSlot(l), old)
		tx.Set(statsIDMappingKey(from, old), binary.BigEndian.AppendUint64(nil, l.Private.StatsId))
		tx.ExpireAt(statsIDMappingKey(from, old), tx.Now()+expiredRetention)
	}

	rows.PutNoCopy(tx, key, l)
	return reindex(tx, nil, l)
}

// loadPeriod stores a period from another shard. A period with an inherited stats id is stored under the id that loadLink
// assigned, or skipped if its link was not loaded.
func loadPeriod(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	if len(key) != periodKeyBytes {
		return message.ErrUnknownKey
	}

	id := binary.BigEndian.Uint64(key[1:])
	if id&statsHasSlot != 0 {
		return periods.Load(tx, key, value)
	}

	head, headErr := heads.Get(tx, "")
	p, err := periods.Decode(value)
	if err := cmp.Or(headErr, err); err != nil {
		return err
	}

	moved, err := tx.Get(statsIDMappingKey(from, id))
	if errors.Is(err, kv.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	k := periodKey(binary.BigEndian.Uint64(moved), p.Hours, p.FirstHour)
	periods.PutNoCopy(tx, k, p)
	if p.Hours != allTime {
		tx.ExpireAt(prefixed(prefixPeriod, k), expiryOf(head, p.Hours, p.FirstHour))
	}
	return nil
}
