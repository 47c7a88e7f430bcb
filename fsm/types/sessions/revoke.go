package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// endSession ends one session and stores its user's updated record.
func endSession(tx *fsm.Tx, k Key, r *row, reason Reason) error {
	u, err := loadUser(tx, k.User)
	if err != nil {
		return err
	}

	if err := moveToHistory(tx, u, k, r, reason); err != nil {
		return err
	}

	u.put(tx, k.User)
	return nil
}

// RevokeRequest revokes the listed sessions, which may belong to different users. It counts only the active ones.
type RevokeRequest struct {
	Reason   Reason
	Sessions []Key
}

// MaxRevoke is the maximum number of sessions in a RevokeRequest.
const MaxRevoke = 1000

// Append appends the encoding.
func (req *RevokeRequest) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(append(dst, byte(req.Reason)), uint64(len(req.Sessions)))
	for _, k := range req.Sessions {
		dst = k.Append(dst)
	}
	return dst
}

// Decode decodes what Append encoded.
func (req *RevokeRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Reason = decodeReason(&d)

	req.Sessions = make([]Key, d.CountUpTo(MaxRevoke, KeyBytes))
	for i := range req.Sessions {
		req.Sessions[i] = decodeKey(&d)
	}
	return d.Finish("revoke sessions")
}

func decodeReason(d *wire.Decoder) Reason {
	r := Reason(d.Byte())
	if r < LoggedOut || r > numReasons {
		d.Fail()
	}
	return r
}

// Count is the result of commands on many sessions: the number of sessions that they changed or ended.
type Count struct{ N uint32 }

// Append appends the encoding.
func (r *Count) Append(dst []byte) []byte { return binary.AppendUvarint(dst, uint64(r.N)) }

// Decode decodes what Append encoded.
func (r *Count) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.N = d.Uint32()
	return d.Finish("number of sessions")
}

func revoke(tx *fsm.Tx, req *RevokeRequest) (*Count, error) {
	var c Count
	for _, k := range req.Sessions {
		r, err := loadSession(tx, k)
		if err != nil {
			return nil, err
		}
		if r == nil {
			if err := revokeInactive(tx, k); err != nil {
				return nil, err
			}
			continue
		}

		c.N++
		if inject.On(inject.KeepRevoked) {
			continue
		}

		if err := endSession(tx, k, r, req.Reason); err != nil {
			return nil, err
		}
	}

	return &c, nil
}

// revokeInactive revokes a session that has ended, or has expired and is waiting to be swept. The session may be unknown.
func revokeInactive(tx *fsm.Tx, k Key) error {
	if tx.Level() < ProofLevel {
		return nil
	}

	expired, err := readSession(tx, k)
	if err != nil {
		return err
	}
	if expired != nil {
		if err := endSession(tx, k, expired, expired.expiryReason(tx.Now())); err != nil {
			return err
		}
	}

	return revokeEnded(tx, k, 0)
}

// revokeEnded takes the last right from the tokens of an ended session, that of logging out the user's other sessions. If login is
// not 0, it does so only if the session belongs to that login.
func revokeEnded(tx *fsm.Tx, k Key, login uint64) error {
	if tx.Level() < ProofLevel {
		return nil
	}

	e, err := viewEnded(tx, k)
	if err != nil {
		return err
	}

	if e != nil && e.mayLogOutOthers && (login == 0 || e.login == login) {
		e.mayLogOutOthers = false
		tx.Set(k.storageKey(prefixEnded), e.append(nil))
	}
	return nil
}

// RevokeUserRequest ends all sessions of a user, or those of one login.
type RevokeUserRequest struct {
	User   UserKey
	Reason Reason
	Except uint64 // number of a session to keep, or 0
	Login  uint64 // only sessions of this login; 0 for all
}

// Append appends the encoding.
func (req *RevokeUserRequest) Append(dst []byte) []byte {
	dst = append(append(dst, req.User[:]...), byte(req.Reason))
	dst = binary.AppendUvarint(dst, req.Except)
	return binary.LittleEndian.AppendUint64(dst, req.Login)
}

// Decode decodes what Append encoded.
func (req *RevokeUserRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.User, req.Reason, req.Except, req.Login = decodeUser(&d), decodeReason(&d), d.Uvarint(), d.Uint64()
	return d.Finish("revoke sessions of a user")
}

func revokeUser(tx *fsm.Tx, req *RevokeUserRequest) (*Count, error) {
	u, err := loadUser(tx, req.User)
	if err != nil {
		return nil, err
	}

	var c Count
	for _, e := range append([]liveSession(nil), u.live...) {
		k := Key{req.User, e.number}
		r, err := loadListed(tx, k)
		if err != nil {
			return nil, err
		}
		if (e.number == req.Except && !inject.On(inject.RevokeExcepted)) || (req.Login != 0 && r.login != req.Login) {
			continue
		}

		reason := r.expiryReason(tx.Now())
		if reason == 0 {
			reason = req.Reason
			c.N++
		}

		if err := moveToHistory(tx, u, k, r, reason); err != nil {
			return nil, err
		}
	}

	for _, number := range u.ended {
		if err := revokeEnded(tx, Key{req.User, number}, req.Login); err != nil {
			return nil, err
		}
	}

	u.put(tx, req.User)
	return &c, nil
}

// PurgeUserRequest ends all sessions of a user and deletes everything that is stored about the user. Only the user's entries in the
// expiry index remain, until they are swept.
type PurgeUserRequest struct{ User UserKey }

// Append appends the encoding.
func (req *PurgeUserRequest) Append(dst []byte) []byte { return append(dst, req.User[:]...) }

// Decode decodes what Append encoded.
func (req *PurgeUserRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.User = decodeUser(&d)
	return d.Finish("purge a user")
}

func purgeUser(tx *fsm.Tx, req *PurgeUserRequest) (*Count, error) {
	u, err := loadUser(tx, req.User)
	if err != nil {
		return nil, err
	}

	var c Count
	for _, e := range append([]liveSession(nil), u.live...) {
		k := Key{req.User, e.number}
		r, err := loadListed(tx, k)
		if err != nil {
			return nil, err
		}
		if r.expiryReason(tx.Now()) == 0 {
			c.N++
		}
		if err := moveToHistory(tx, u, k, r, Erased); err != nil {
			return nil, fmt.Errorf("purge: %w", err)
		}
	}

	for _, number := range u.ended {
		if inject.On(inject.KeepHistory) {
			break
		}
		tx.Delete(Key{req.User, number}.storageKey(prefixEnded))
	}

	u.ended = nil
	u.put(tx, req.User)
	return &c, nil
}
