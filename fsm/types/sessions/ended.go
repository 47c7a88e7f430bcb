package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// ended is the history record of an ended session. It is stored under the session's Key.
type ended struct {
	kind              Kind
	reason            Reason
	created, lastSeen fsm.Time
	endedAt           fsm.Time   // when the session ended
	newestToken       hashPrefix // prefix for the newest access token; only token holders may see why the session ended
	profile           []byte
	otherTokens       []hashPrefix // prefixes for the family secret and for older access tokens
	login             uint64       // same as row.login
	// mayLogOutOthers is set if the session timed out or was evicted. Its tokens can then be used once to log out the user's other
	// sessions, unless a revocation or logout includes the session first.
	mayLogOutOthers bool
	proofs          []hashPrefix // same as row.proofs
}

// isRecent reports whether token is the session's last family secret or one of its most recent access tokens.
func (e *ended) isRecent(token *Hash) bool {
	return containsPrefix(append([]hashPrefix{e.newestToken}, e.otherTokens...), token)
}

// Flags in the first byte of an encoded history record. The low bits hold the Kind.
const (
	endedOthers          = 0x80 // hash prefixes of other tokens follow
	endedLogin           = 0x40 // a login hash follows
	endedMayLogOutOthers = 0x20
	endedProofs          = 0x10 // proofs follow
	endedKindMask        = 0x0f
)

// historyRetention is how long an ended session stays in its user's history, in milliseconds (30 days).
const historyRetention fsm.Time = 30 * 24 * 3600 * 1000

func (e *ended) append(dst []byte) []byte {
	head := byte(e.kind) | wire.Bit(len(e.otherTokens) > 0, endedOthers) | wire.Bit(e.login != 0, endedLogin)
	head |= wire.Bit(e.mayLogOutOthers, endedMayLogOutOthers) | wire.Bit(len(e.proofs) > 0, endedProofs)
	dst = append(dst, head, byte(e.reason))
	dst = binary.AppendVarint(dst, int64(e.created))
	dst = appendTime(dst, e.lastSeen, e.created)
	dst = appendTime(dst, e.endedAt, e.created)
	dst = append(dst, e.newestToken[:]...)
	dst = appendCiphertext(dst, e.profile)

	if len(e.otherTokens) > 0 {
		dst = appendHashPrefixes(dst, e.otherTokens)
	}
	if e.login != 0 {
		dst = binary.LittleEndian.AppendUint64(dst, e.login)
	}
	if len(e.proofs) > 0 {
		dst = appendProofs(dst, e.proofs)
	}
	return dst
}

func decodeEnded(b []byte) (e ended, err error) {
	d := wire.NewDecoder(b)
	head := d.Byte()
	e.kind = Kind(head & endedKindMask)
	e.reason = Reason(d.Byte())
	e.mayLogOutOthers = head&endedMayLogOutOthers != 0
	e.created = fsm.Time(d.Varint())
	e.lastSeen = decodeTime(&d, e.created)
	e.endedAt = decodeTime(&d, e.created)
	copy(e.newestToken[:], d.Bytes(len(e.newestToken)))
	e.profile = decodeCiphertext(&d, MaxProfile)

	if head&endedOthers != 0 {
		if e.otherTokens = decodeHashPrefixes(&d); len(e.otherTokens) == 0 {
			d.Fail()
		}
	}

	if head&endedLogin != 0 {
		if e.login = d.Uint64(); e.login == 0 {
			d.Fail()
		}
	}

	if head&endedProofs != 0 {
		e.proofs = decodeProofs(&d)
	}

	if e.kind < Web || e.kind > numKinds || e.reason < LoggedOut || e.reason > numReasons {
		d.Fail()
	}
	return e, d.Finish("ended session")
}

// moveToHistory ends a session: it deletes the session's rows, emits the event, enqueues back-channel logouts and, unless the reason is
// Erased, writes a history record. It updates the user's record u, which the caller must store.
func moveToHistory(tx *fsm.Tx, u *user, k Key, r *row, reason Reason) error {
	tx.DeleteRow(k.storageKey(prefixSession))
	if r.hasAttributes {
		tx.DeleteRow(k.storageKey(prefixAttributes))
	}

	u.removeLive(k.Number)
	if err := changeCounts(tx, func(c *counts) {
		c.active[r.kind]--
		c.ended[reason]++
	}); err != nil {
		return err
	}

	r.emit(tx, Event{Kind: EventEnded, Session: k, Reason: reason})
	if err := enqueueNotice(tx, k, r, reason); err != nil {
		return err
	}
	if reason == Erased {
		return nil
	}

	e := ended{kind: r.kind, reason: reason, created: r.created, lastSeen: r.lastSeen, endedAt: tx.Now(), profile: r.profile}
	if tx.Level() >= fsm.RulesLevel {
		e.login = r.login
		e.mayLogOutOthers = !r.impersonated && (reason == Idle || reason == Expired || reason == Evicted)
	}

	if reason == Evicted && inject.On(inject.WrongReason) {
		e.reason = Revoked
	}
	if n := len(r.access.current); n > 0 {
		e.newestToken = hashPrefixOf(&r.access.current[n-1].Hash)
	}

	r.upgradeFormat()
	e.otherTokens = r.hashPrefixes()
	e.proofs = r.proofs

	key := k.storageKey(prefixEnded)
	tx.Set(key, e.append(nil))
	tx.ExpireAt(key, sweepAt(tx, tx.Now()+historyRetention))

	if len(u.ended) >= maxHistory {
		tx.Delete(Key{k.User, u.ended[0]}.storageKey(prefixEnded))
		u.ended = u.ended[1:]
	}

	u.ended = append(u.ended, k.Number)
	return nil
}

// maxSweepDelay caps how far ahead a row's sweep is scheduled, in milliseconds. Deleting a row does not remove its entry from the
// expiry index, so without the cap, frequent logins and logouts would fill the index with stale entries.
const maxSweepDelay fsm.Time = 24 * 3600 * 1000

// sweepAt returns when to sweep a row that expires at end.
func sweepAt(tx *fsm.Tx, end fsm.Time) fsm.Time { return min(end, tx.Now()+maxSweepDelay) }

// sweep ends expired sessions and deletes old ones from the history; see fsm.Type.
func sweep(tx *fsm.Tx, key []byte) error {
	switch {
	case len(key) == 1+KeyBytes && key[0] == prefixSession:
		return sweepSession(tx, DecodeKey(key[1:]))
	case len(key) == 1+KeyBytes && key[0] == prefixEnded:
		return sweepEnded(tx, key)
	case len(key) == 1+len(Hash{}) && key[0] == prefixSaved:
		return sweepSaved(tx, key)
	case len(key) == 1+8 && key[0] == prefixClosed:
		return sweepClosed(tx, key)
	}
	return fmt.Errorf("%w: session key %x in the expiry index", fsm.ErrCorrupt, key)
}

// isSweepable reports whether key has a format that sweep handles.
func isSweepable(key []byte) bool {
	switch key[0] {
	case prefixSession, prefixEnded:
		return len(key) == 1+KeyBytes
	case prefixSaved:
		return len(key) == 1+len(Hash{})
	}
	return key[0] == prefixClosed && len(key) == 1+8
}

// sweepSession ends a session that has expired, or reschedules the sweep if it is still live.
func sweepSession(tx *fsm.Tx, k Key) error {
	r, err := readSession(tx, k)
	if err != nil || r == nil {
		return err
	}

	reason := r.expiryReason(tx.Now())
	if reason == 0 {
		tx.ExpireAt(k.storageKey(prefixSession), sweepAt(tx, r.expiry()))
		return nil
	}
	return endSession(tx, k, r, reason)
}

// sweepEnded deletes a history record after historyRetention, or reschedules the sweep if the record is younger.
func sweepEnded(tx *fsm.Tx, key []byte) error {
	k := DecodeKey(key[1:])
	e, err := viewEnded(tx, k)
	if err != nil {
		return err
	}
	if e == nil {
		return nil // already evicted from a full history, or erased
	}

	if end := e.endedAt + historyRetention; end > tx.Now() {
		tx.ExpireAt(key, sweepAt(tx, end))
		return nil
	}

	tx.Delete(key)
	u, err := loadUser(tx, k.User)
	if err != nil {
		return err
	}

	u.removeEnded(k.Number)
	u.put(tx, k.User)
	return nil
}
