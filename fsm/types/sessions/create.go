package sessions

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// CreateRequest starts a session. The proposing node generates the secrets of the tokens. The request only contains
// their hashes.
type CreateRequest struct {
	User                   UserKey
	Kind                   Kind
	IdleTimeout, AccessTTL fsm.Millis // idle timeout (0 for none) and access token lifetime
	Access                 Hash       // the first access token
	Device                 uint64     // hash of the device fingerprint, or 0
	Login                  uint64     // hash of the login name, or 0
	Profile                []byte     // encrypted
	Attributes             []byte     // encrypted; may be empty
	// RefreshTTL is how long refresh tokens are valid, or 0 for a session without refresh tokens.
	RefreshTTL      fsm.Millis
	Family, Refresh Hash // the family secret and the first refresh token
	// MaxSessions and MaxDevices limit how many sessions and devices the user may have, including this one; with 0, only the hard cap
	// (the constant MaxSessions) applies. If a limit is exceeded and Evict is true, the user's oldest sessions are evicted. Otherwise
	// the new session is rejected.
	MaxSessions, MaxDevices uint32
	Evict                   bool
	// SessionsOfKind and DevicesOfKind restrict MaxSessions and MaxDevices, respectively, to sessions of this Kind. An Impersonated
	// session does not count toward those limits when later sessions are created. All three require fsm.RulesLevel.
	SessionsOfKind, DevicesOfKind, Impersonated bool
}

const (
	createRefresh = 1 << iota // flags in the first byte of an encoded CreateRequest
	createEvict
	createSessionsOfKind
	createDevicesOfKind
	createImpersonated
	createUnused // lowest undefined bit
)

// Append appends the encoding.
func (req *CreateRequest) Append(dst []byte) []byte {
	flags := wire.Bit(req.RefreshTTL > 0, createRefresh) | wire.Bit(req.Evict, createEvict) | wire.Bit(req.Impersonated, createImpersonated)
	flags |= wire.Bit(req.SessionsOfKind, createSessionsOfKind) | wire.Bit(req.DevicesOfKind, createDevicesOfKind)
	dst = append(dst, flags, byte(req.Kind))
	dst = append(dst, req.User[:]...)
	dst = appendMillis(appendMillis(dst, req.IdleTimeout), req.AccessTTL)
	dst = append(dst, req.Access[:]...)
	dst = binary.LittleEndian.AppendUint64(dst, req.Device)
	dst = binary.LittleEndian.AppendUint64(dst, req.Login)
	dst = appendCiphertext(appendCiphertext(dst, req.Profile), req.Attributes)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(req.MaxSessions)), uint64(req.MaxDevices))

	if req.RefreshTTL > 0 {
		dst = appendMillis(dst, req.RefreshTTL)
		dst = append(append(dst, req.Family[:]...), req.Refresh[:]...)
	}
	return dst
}

// Decode decodes what Append encoded.
func (req *CreateRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	flags := d.Byte()
	req.Evict = flags&createEvict != 0
	req.Impersonated = flags&createImpersonated != 0
	req.SessionsOfKind = flags&createSessionsOfKind != 0
	req.DevicesOfKind = flags&createDevicesOfKind != 0
	req.Kind = Kind(d.Byte())
	req.User = decodeUser(&d)
	req.IdleTimeout, req.AccessTTL = decodeMillis(&d), decodeMillis(&d)
	req.Access = decodeHash(&d)
	req.Device, req.Login = d.Uint64(), d.Uint64()
	req.Profile, req.Attributes = decodeCiphertext(&d, MaxProfile), decodeCiphertext(&d, MaxAttributes)
	req.MaxSessions, req.MaxDevices = d.Uint32(), d.Uint32()

	if flags&createRefresh != 0 {
		req.RefreshTTL = decodeMillis(&d)
		req.Family, req.Refresh = decodeHash(&d), decodeHash(&d)
		if req.RefreshTTL == 0 {
			d.Fail()
		}
	}

	if flags >= createUnused || req.Kind < Web || req.Kind > numKinds || req.AccessTTL == 0 {
		d.Fail()
	}
	return d.Finish("create session")
}

// CreateResult describes the new session.
type CreateResult struct {
	Session      Key
	Until        fsm.Time // latest expiry of its access token
	RefreshUntil fsm.Time // 0 without a refresh token
	Evicted      uint32   // number of sessions evicted to make room for this one
}

// Append appends the encoding.
func (r *CreateResult) Append(dst []byte) []byte {
	dst = r.Session.Append(dst)
	dst = binary.AppendVarint(binary.AppendVarint(dst, int64(r.Until)), int64(r.RefreshUntil))
	return binary.AppendUvarint(dst, uint64(r.Evicted))
}

// Decode decodes what Append encoded.
func (r *CreateResult) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.Session = decodeKey(&d)
	r.Until, r.RefreshUntil, r.Evicted = fsm.Time(d.Varint()), fsm.Time(d.Varint()), d.Uint32()
	return d.Finish("created session")
}

func create(tx *fsm.Tx, req *CreateRequest) (*CreateResult, error) {
	u, err := loadUser(tx, req.User)
	if err != nil {
		return nil, err
	}

	toEnd, err := selectSessionsToEnd(tx, u, req)
	if err != nil {
		return nil, err
	}

	for _, victim := range toEnd {
		if err := moveToHistory(tx, u, victim.key, victim.row, victim.reason); err != nil {
			return nil, err
		}
	}

	now := tx.Now()
	k := Key{req.User, newSessionNumber(tx)}

	r := &row{
		kind: req.Kind, created: now, lastSeen: now, idleTimeout: req.IdleTimeout, accessTTL: req.AccessTTL, until: now + fsm.Time(req.AccessTTL), issued: now,
		lines: 1, impersonated: req.Impersonated, device: req.Device, login: req.Login, profile: append([]byte(nil), req.Profile...),
	}
	r.access.add(req.Access, r.lines)
	if req.RefreshTTL > 0 {
		r.refreshUntil = now + fsm.Time(req.RefreshTTL)
		r.family = req.Family
		r.refresh.add(req.Refresh, r.lines)
	}

	r.hasAttributes = len(req.Attributes) > 0
	r.put(tx, k)
	tx.ExpireAt(k.storageKey(prefixSession), sweepAt(tx, r.expiry()))
	if r.hasAttributes {
		tx.PutRow(k.storageKey(prefixAttributes), &attributes{1, append([]byte(nil), req.Attributes...)})
	}

	u.live = append(u.live, liveSession{k.Number, req.Device})
	u.put(tx, req.User)

	if err := changeCounts(tx, func(c *counts) {
		c.active[req.Kind]++
		c.created[req.Kind]++
	}); err != nil {
		return nil, err
	}

	r.emit(tx, Event{Kind: EventCreated, Session: k})
	evicted := 0
	for _, victim := range toEnd {
		if victim.reason == Evicted {
			evicted++
		}
	}
	return &CreateResult{Session: k, Until: r.until, RefreshUntil: r.refreshUntil, Evicted: uint32(evicted)}, nil
}

// newSessionNumber derives a session number from the command's position in the log, so numbers are unique and increasing.
func newSessionNumber(tx *fsm.Tx) uint64 { return tx.Index()*fsm.MaxOps + uint64(tx.Op()) }

// sessionToEnd is a session that must end before another can start.
type sessionToEnd struct {
	key    Key
	row    *row
	reason Reason
}

// selectSessionsToEnd enforces the session and device limits. It returns the sessions that must end before the new one can start:
// first expired sessions that have not been swept, then the sessions to evict. It writes nothing, and reads the user's sessions only
// if a limit may be exceeded.
func selectSessionsToEnd(tx *fsm.Tx, u *user, req *CreateRequest) ([]sessionToEnd, error) {
	sessions := int(req.MaxSessions)
	devices := int(req.MaxDevices)
	if sessions == 0 || sessions > MaxSessions {
		sessions = MaxSessions
	}
	if len(u.sessionsOverLimit(req.Device, sessions, devices)) == 0 {
		return nil, nil
	}

	var toEnd []sessionToEnd
	var unexpired user
	rows := make(map[uint64]*row, len(u.live))
	for _, e := range u.live {
		k := Key{req.User, e.number}
		r, err := loadListed(tx, k)
		if err != nil {
			return nil, err
		}

		if reason := r.expiryReason(tx.Now()); reason != 0 {
			toEnd = append(toEnd, sessionToEnd{k, r, reason})
			continue
		}

		rows[e.number] = r
		unexpired.live = append(unexpired.live, e)
	}

	// Apply the device limit, the session limit and the hard cap in that order. Each ignores sessions that are already evicted.
	var excess []uint64
	for _, limit := range [...]struct {
		sessions, devices int
		counts            func(*row) bool
	}{
		{0, devices, func(r *row) bool { return !r.impersonated && (!req.DevicesOfKind || r.kind == req.Kind) }},
		{sessions, 0, func(r *row) bool { return !r.impersonated && (!req.SessionsOfKind || r.kind == req.Kind) }},
		{MaxSessions, 0, func(*row) bool { return true }},
	} {
		var counted user
		for _, e := range unexpired.live {
			if limit.counts(rows[e.number]) && !slices.Contains(excess, e.number) {
				counted.live = append(counted.live, e)
			}
		}
		excess = append(excess, counted.sessionsOverLimit(req.Device, limit.sessions, limit.devices)...)
	}

	if len(excess) > 0 && !req.Evict {
		return nil, fsm.Errorf(fsm.Exhausted, "the user has %d sessions, and these or their devices are as many as allowed: end one first", len(unexpired.live))
	}

	for _, n := range excess {
		toEnd = append(toEnd, sessionToEnd{Key{req.User, n}, rows[n], Evicted})
	}
	return toEnd, nil
}

// loadListed loads a session that is listed in its user's record, even if the session has expired. A missing row is reported as corruption.
func loadListed(from message.Reader, k Key) (*row, error) {
	r, err := readSession(from, k)
	if err == nil && r == nil {
		err = fmt.Errorf("%w: session %x is listed in its user's record but not stored", fsm.ErrCorrupt, k.Append(nil))
	}
	return r, err
}
