package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// row is a stored session. An expired session remains stored until it is swept.
type row struct {
	kind              Kind
	flagged           bool       // flagged by a risk signal for an operator to review
	stepUp            bool       // not valid until its user has authenticated again
	impersonated      bool       // if set, the session does not count toward session and device limits
	hasAttributes     bool       // whether an attributes row exists
	created, lastSeen fsm.Time   // creation and last recorded use
	idleTimeout       fsm.Millis // maximum time without use, or 0 for no limit
	accessTTL         fsm.Millis // lifetime of an access token
	until             fsm.Time   // latest expiry of the access tokens
	issued            fsm.Time   // when tokens were last issued in exchange for others, or when the session was created
	access            ring
	lines             uint32       // number of token lines started so far; 0 in the legacy format
	replaced          []hashPrefix // the most recently replaced access tokens and family secrets, for the verdict Superseded
	proofs            []hashPrefix // recognize all replaced tokens; empty until the first exchange at ProofLevel
	device            uint64       // hash of the device's fingerprint, or 0 if unknown
	login             uint64       // hash of the login's name, or 0 if the session belongs to none
	profile           []byte       // encrypted: user, device and address

	refreshUntil fsm.Time // expiry of the refresh tokens, or 0 if it never had any
	family       Hash     // hash of the secret that its current refresh tokens share
	refresh      ring
}

// accessExpiry returns when the access tokens expire without further use.
func (r *row) accessExpiry() fsm.Time {
	if r.idleTimeout > 0 {
		return min(r.until, r.lastSeen+fsm.Time(r.idleTimeout))
	}
	return r.until
}

// isRefreshable reports whether the session has refresh tokens. It loses them in a rotation that presents none.
func (r *row) isRefreshable() bool { return len(r.refresh.current) > 0 }

// refreshExpiry returns when the refresh tokens expire, or 0 if the session has none.
func (r *row) refreshExpiry() fsm.Time {
	if !r.isRefreshable() {
		return 0
	}
	return r.refreshUntil
}

// expiry returns when the session expires without further use.
func (r *row) expiry() fsm.Time { return max(r.accessExpiry(), r.refreshUntil) }

// expiryReason returns why the session has expired at time t, or 0 if it has not.
func (r *row) expiryReason(t fsm.Time) Reason {
	switch {
	case t < r.expiry():
		return 0
	case !r.isRefreshable() && r.accessExpiry() < r.until:
		return Idle
	}
	return Expired
}

// Bits of the first byte of an encoded row.
const (
	rowKindMask      = 0x03
	rowHasAttributes = 0x04
	rowFlagged       = 0x08
	rowStepUp        = 0x10
	rowRefresh       = 0x20
	rowDevice        = 0x40
	rowLogin         = 0x80
)

// Layout of the extended header, a uvarint that follows the first byte if that byte's kind bits are 0. Its low bits hold the
// Kind, followed by the rowReplaced flag and the number of token lines.
const (
	rowReplaced   = 0x04
	rowLinesShift = 3
)

// Bits of the trailer, a byte at the end of an encoded row that is omitted if it is 0.
const (
	rowImpersonated = 0x01
	rowProofs       = 0x02 // the proofs follow the trailer
)

// Append implements fsm.Row. Times are encoded relative to created. A legacy row has its kind in the first byte; all other rows
// leave those bits 0 and append the extended header.
func (r *row) Append(dst []byte) []byte {
	head := wire.Bit(r.hasAttributes, rowHasAttributes) | wire.Bit(r.flagged, rowFlagged) | wire.Bit(r.stepUp, rowStepUp)
	head |= wire.Bit(r.refreshUntil != 0, rowRefresh) | wire.Bit(r.device != 0, rowDevice) | wire.Bit(r.login != 0, rowLogin)
	if r.lines == 0 {
		head |= byte(r.kind)
	}

	dst = append(dst, head)
	if r.lines > 0 {
		extHeader := uint64(r.lines)<<rowLinesShift | uint64(r.kind)
		if len(r.replaced) > 0 {
			extHeader |= rowReplaced
		}
		dst = binary.AppendUvarint(dst, extHeader)
	}

	dst = binary.AppendVarint(dst, int64(r.created))
	dst = appendTime(dst, r.lastSeen, r.created)
	dst = binary.AppendUvarint(dst, uint64(r.idleTimeout))
	dst = binary.AppendUvarint(dst, uint64(r.accessTTL))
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

	if trailer := wire.Bit(r.impersonated, rowImpersonated) | wire.Bit(len(r.proofs) > 0, rowProofs); trailer != 0 {
		dst = append(dst, trailer)
	}
	if len(r.proofs) > 0 {
		dst = appendProofs(dst, r.proofs)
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
	r := &row{kind: Kind(head & rowKindMask), flagged: head&rowFlagged != 0, stepUp: head&rowStepUp != 0, hasAttributes: head&rowHasAttributes != 0}

	var extHeader uint64
	if r.kind == 0 {
		extHeader = d.Uvarint()
		r.kind = Kind(extHeader & rowKindMask)
		r.lines = uint32(extHeader >> rowLinesShift)
		if r.lines == 0 || uint64(r.lines) != extHeader>>rowLinesShift {
			d.Fail()
		}
	}

	r.created = fsm.Time(d.Varint())
	r.lastSeen = decodeTime(&d, r.created)
	r.idleTimeout, r.accessTTL = fsm.Millis(d.Uvarint()), fsm.Millis(d.Uvarint())
	r.until, r.issued = decodeTime(&d, r.created), decodeTime(&d, r.created)
	r.access = r.decodeRing(&d)

	if extHeader&rowReplaced != 0 {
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

	if len(d.Rest()) > 0 {
		r.decodeTrailer(&d)
	}
	if r.kind < Web || r.kind > numKinds || r.idleTimeout < 0 || r.accessTTL < 0 {
		d.Fail()
	}
	return r, d.Finish("session")
}

func (r *row) decodeTrailer(d *wire.Decoder) {
	trailer := d.Byte()
	if trailer == 0 || trailer&^(rowImpersonated|rowProofs) != 0 {
		d.Fail()
	}

	r.impersonated = trailer&rowImpersonated != 0
	if trailer&rowProofs != 0 {
		r.proofs = decodeProofs(d)
	}
}

func (r *row) decodeRing(d *wire.Decoder) ring {
	if r.lines == 0 {
		return decodeRingWithoutLines(d, r.created)
	}
	return decodeRing(d, r.created, r.lines)
}

// readSession returns a session even if it has expired, or nil if it is not stored. A query must not modify it.
func readSession(from message.Reader, k Key) (*row, error) {
	stored, err := message.ReadRow(from, k.storageKey(prefixSession), decodeRow)
	if err != nil {
		return nil, fmt.Errorf("read session: %w", err)
	}
	r, _ := stored.(*row)
	return r, nil
}

// loadSession returns a session that has not expired, or nil if there is none.
func loadSession(tx *fsm.Tx, k Key) (*row, error) {
	r, err := readSession(tx, k)
	if r != nil && r.expiryReason(tx.Now()) != 0 {
		return nil, nil // the next sweep ends it
	}
	return r, err
}

// loadForExchange returns the session for a refresh or rotation. From ProofLevel on, it also returns an expired session, so that the
// client learns why its token is rejected.
func loadForExchange(tx *fsm.Tx, k Key, root *Hash) (*row, error) {
	if usesProofs(tx, root) {
		return readSession(tx, k)
	}
	return loadSession(tx, k)
}

func (r *row) put(tx *fsm.Tx, k Key) { tx.PutRow(k.storageKey(prefixSession), r) }

// putChanged stores the session and tells watchers that their cached copies are out of date.
func (r *row) putChanged(tx *fsm.Tx, k Key) {
	r.put(tx, k)
	r.emit(tx, Event{Kind: EventChanged, Session: k})
}
