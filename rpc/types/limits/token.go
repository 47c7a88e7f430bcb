package limits

import (
	"encoding/base64"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// hold identifies a reservation, or acquired concurrency slots, in one shard.
type hold struct {
	group uint32
	id    uint64
	keys  []limits.Key
	homes []uint16 // hash slots of the keys
}

// tokenKind is the first byte of a token. It distinguishes reservations from concurrency slots.
type tokenKind byte

// A token is the reservation_id or release_token that clients get. It is the URL-safe base64 encoding of its kind and
// of the group, id and keys of each hold. The hash slots of all keys follow, so that the token
// stays valid when its counters move to other shards.
const (
	reservation   tokenKind = 1
	slots         tokenKind = 2
	maxTokenParts           = limits.MaxLimits
	minTokenPart            = 10 // smallest encoded hold, in bytes
)

var (
	errReleased = fsm.Errorf(fsm.NotFound, "the slots of this release_token are already free: they were released or have expired")
	errToken    = serve.Invalidf("the token was not returned by a check or a reservation")
	// errKind maps the actual kind of a token to the error that is returned if the other kind was expected.
	errKind = map[tokenKind]error{
		reservation: serve.Invalidf("this is a reservation_id, not a release_token: use commit or refund"),
		slots:       serve.Invalidf("this is a release_token, not a reservation_id: use release"),
	}
)

func encodeToken(kind tokenKind, holds []hold) string {
	if len(holds) == 0 {
		return ""
	}

	b := binary.AppendUvarint([]byte{byte(kind)}, uint64(len(holds)))
	for _, h := range holds {
		b = binary.AppendUvarint(b, uint64(h.group))
		b = binary.LittleEndian.AppendUint64(b, h.id)
		b = binary.AppendUvarint(b, uint64(len(h.keys)))
		for _, k := range h.keys {
			b = append(b, k[:]...)
		}
	}

	for _, h := range holds {
		for _, slot := range h.homes {
			b = binary.BigEndian.AppendUint16(b, slot)
		}
	}
	return base64.RawURLEncoding.EncodeToString(b)
}

func decodeToken(want tokenKind, token string) ([]hold, error) {
	b, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || token == "" {
		return nil, errToken
	}

	d := wire.NewDecoder(b)
	kind := tokenKind(d.Byte())
	if errKind[kind] == nil {
		d.Fail()
	}

	n := d.CountUpTo(maxTokenParts, minTokenPart)
	if n == 0 {
		d.Fail()
	}

	holds := make([]hold, n)
	for i := range holds {
		h := &holds[i]
		h.group, h.id = d.Uint32(), d.Uint64()
		keys := d.CountUpTo(limits.MaxLimits, limits.KeyBytes)
		if keys == 0 || h.group == 0 {
			d.Fail()
		}

		h.keys = make([]limits.Key, keys)
		for j := range h.keys {
			copy(h.keys[j][:], d.Bytes(limits.KeyBytes))
		}
	}

	for i := range holds {
		for range holds[i].keys {
			holds[i].homes = append(holds[i].homes, uint16(d.Byte())<<8|uint16(d.Byte()))
		}
	}

	if d.Finish("token") != nil {
		return nil, errToken
	}
	if kind != want {
		return nil, errKind[kind]
	}
	return holds, nil
}

// settle returns the command that settles the hold.
func (h *hold) settle(mode limits.SettleMode, actual uint32) fsm.Call {
	req := limits.SettleRequest{ID: h.id, Mode: mode, Actual: actual, Keys: h.keys, Homes: h.homes}
	return fsm.Call{Type: limits.TypeID, Op: limits.OpSettle, Body: req.Append(nil)}
}
