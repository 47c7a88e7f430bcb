package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// row is a session that has not been swept, stored under its Key.
type row struct {
	kind          Kind
	flagged       bool // flagged by a risk signal for an operator to review
	stepUp        bool // not valid until its user has authenticated again
	impersonated  bool // impersonated, so it does not count toward limits
	attributes    bool // it has attributes, which are stored in their own row
	created, seen fsm.Time
	idle          fsm.Millis // maximum time without use, or 0 for no limit
	life          fsm.Millis // lifetime of an access token
	until         fsm.Time   // latest expiry of the access tokens
	issued        fsm.Time   // when tokens were last issued in exchange for others, or when the session was created
	access        ring
	lines         uint32       // number of lines so far, see token; for 0, see inherited.go
	replaced      []hashPrefix // access tokens and families that were exchanged; their holders may still log out
	device        uint64       // hash of the device's fingerprint, or 0 if unknown
	login         uint64       // hash of the login's name, or 0 if the session belongs to none
	profile       []byte       // encrypted: user, device and address

	refreshUntil fsm.Time // expiry of the refresh tokens, or 0 if it has none
	family       Hash     // hash of the secret that all its refresh tokens share
	refresh      ring
}

// accessEnd returns when the access tokens expire if they are not used before.
func (r *row) accessEnd() fsm.Time {
	if r.idle > 0 {
		return min(r.until, r.seen+fsm.Time(r.idle))
	}
	return r.until
}

// end returns when the session expires if it is not used before.
func (r *row) end() fsm.Time { return max(r.accessEnd(), r.refreshUntil) }

// expiryReason returns why the session has expired at time t, or 0 if it has not.
func (r *row) expiryReason(t fsm.Time) Reason {
	switch {
	case t < r.end():
		return 0
	case r.refreshUntil == 0 && r.accessEnd() < r.until:
		return Idle
	}
	return Expired
}

// Bits of the first byte of an encoded row.
const (
	rowKind    = 0x03
	rowHas     = 0x04 // attributes
	rowFlagged = 0x08
	rowStepUp  = 0x10
	rowRefresh = 0x20
	rowDevice  = 0x40
	rowLogin   = 0x80
)

// Bits of the number that follows if rowKind is 0 in the first byte. It has the kind in the same bits. The number of
// lines starts at bit rowLines.
const (
	rowReplaced = 0x04
	rowLines    = 3
)

// Append implements fsm.Row. Times are relative to created. Rows without lines have their kind in the first byte.
// In all others these bits are 0, and a number with the kind and the lines follows.
func (r *row) Append(dst []byte) []byte {
	var head byte
	if r.lines == 0 {
		head = byte(r.kind)
	}
	if r.attributes {
		head |= rowHas
	}
	if r.flagged {
		head |= rowFlagged
	}
	if r.stepUp {
		head |= rowStepUp
	}

	if r.refreshUntil != 0 {
		head |= rowRefresh
	}
	if r.device != 0 {
		head |= rowDevice
	}
	if r.login != 0 {
		head |= rowLogin
	}

	dst = append(dst, head)
	if r.lines > 0 {
		second := uint64(r.lines)<<rowLines | uint64(r.kind)
		if len(r.replaced) > 0 {
			second |= rowReplaced
		}
		dst = binary.AppendUvarint(dst, second)
	}

	dst = binary.AppendVarint(dst, int64(r.created))
	dst = appendTime(dst, r.seen, r.created)
	dst = binary.AppendUvarint(dst, uint64(r.idle))
	dst = binary.AppendUvarint(dst, uint64(r.life))
	dst = appendTime(dst, r.until, r.created)
	dst = appendTime(dst, r.issued, r.created)
	dst = r.appendRing(dst, &r.access)

	if len(r.replaced) > 0 {
		dst = appendHashPrefixes(dst, r.replaced)
	}
	if r.device != 0 {
		dst = binary.LittleEndian.AppendUint64(dst, r.device)
	}
	if r.login != 0 {
		dst = binary.LittleEndian.AppendUint64(dst, r.login)
	}

	dst = appendCiphertext(dst, r.profile)
	if r.refreshUntil != 0 {
		dst = appendTime(dst, r.refreshUntil, r.created)
		dst = append(dst, r.family[:]...)
		dst = r.appendRing(dst, &r.refresh)
	}

	if r.impersonated {
		dst = append(dst, 1)
	}
	return dst
}

func (r *row) appendRing(dst []byte, tokens *ring) []byte {
	if r.lines == 0 {
		return tokens.appendWithoutLines(dst, r.created)
	}
	return tokens.append(dst, r.created, r.lines)
}

func appendTime(dst []byte, t, base fsm.Time) []byte { return binary.AppendVarint(dst, int64(t-base)) }

func decodeTime(d *wire.Decoder, base fsm.Time) fsm.Time { return base + fsm.Time(d.Varint()) }

func decodeRow(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	head := d.Byte()
	r := &row{kind: Kind(head & rowKind), flagged: head&rowFlagged != 0, stepUp: head&rowStepUp != 0, attributes: head&rowHas != 0}
	var second uint64

	if r.kind == 0 {
		second = d.Uvarint()
		r.kind = Kind(second & rowKind)
		r.lines = uint32(second >> rowLines)
		if r.lines == 0 || uint64(r.lines) != second>>rowLines {
			d.Fail()
		}
	}

	r.created = fsm.Time(d.Varint())
	r.seen = decodeTime(&d, r.created)
	r.idle, r.life = fsm.Millis(d.Uvarint()), fsm.Millis(d.Uvarint())
	r.until, r.issued = decodeTime(&d, r.created), decodeTime(&d, r.created)
	r.access = r.decodeRing(&d)

	if second&rowReplaced != 0 {
		if r.replaced = decodeHashPrefixes(&d); len(r.replaced) == 0 {
			d.Fail()
		}
	}

	if head&rowDevice != 0 {
		r.device = d.Uint64()
	}
	if head&rowLogin != 0 {
		r.login = d.Uint64()
	}

	r.profile = append([]byte(nil), decodeCiphertext(&d, MaxProfile)...)
	if head&rowRefresh != 0 {
		r.refreshUntil = decodeTime(&d, r.created)
		r.family = decodeHash(&d)
		r.refresh = r.decodeRing(&d)
	}

	if r.impersonated = len(d.Rest()) > 0; r.impersonated && d.Byte() != 1 {
		d.Fail()
	}
	if r.kind < Web || r.kind > kinds || r.idle < 0 || r.life < 0 {
		d.Fail()
	}
	if err := d.End("session"); err != nil {
		return nil, err
	}

	return r, nil
}

func (r *row) decodeRing(d *wire.Decoder) ring {
	if r.lines == 0 {
		return decodeRingWithoutLines(d, r.created)
	}
	return decodeRing(d, r.created, r.lines)
}

// load returns a session that has not expired, or nil if there is none.
func load(tx *fsm.Tx, k Key) (*row, error) {
	stored, err := tx.Row(k.under(prefixSession), decodeRow)
	if err != nil {
		return nil, fmt.Errorf("read session: %w", err)
	}
	if stored == nil {
		return nil, nil
	}

	r := stored.(*row)
	if r.expiryReason(tx.Now()) != 0 {
		return nil, nil // the next sweep ends it
	}
	return r, nil
}

func (r *row) put(tx *fsm.Tx, k Key) { tx.PutRow(k.under(prefixSession), r) }
