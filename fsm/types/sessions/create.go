package sessions

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// CreateRequest starts a session. The proposing node generates the secrets of the tokens. The request only contains
// their hashes.
type CreateRequest struct {
	User       UserKey
	Kind       Kind
	Idle, Life fsm.Millis
	Access     Hash
	Device     uint64
	Login      uint64
	Profile    []byte
	Attributes []byte // sealed; may be empty
	// RefreshLife is how long refresh tokens are valid, or 0 for a session without refresh tokens.
	RefreshLife     fsm.Millis
	Family, Refresh Hash
	// Sessions and Devices limit how many sessions and devices the user may have, including this one; 0 means no limit
	// except MaxSessions. If a limit is exceeded and Evict is true, the user's oldest sessions end. Otherwise the new
	// session is refused.
	Sessions, Devices uint32
	Evict             bool
	// SessionsOfKind and DevicesOfKind make a limit count only sessions of this Kind. Guest means that another person acts as
	// the user: later limits do not count the session. All three need fsm.RulesLevel.
	SessionsOfKind, DevicesOfKind, Guest bool
}

const (
	createRefresh = 1 << iota
	createEvict
	createSessionsOfKind
	createDevicesOfKind
	createGuest
	createUnused
)

// Append appends the encoding.
func (q *CreateRequest) Append(dst []byte) []byte {
	bits := bit(q.RefreshLife > 0, createRefresh) | bit(q.Evict, createEvict) | bit(q.Guest, createGuest)
	bits |= bit(q.SessionsOfKind, createSessionsOfKind) | bit(q.DevicesOfKind, createDevicesOfKind)
	dst = append(dst, bits, byte(q.Kind))
	dst = append(dst, q.User[:]...)
	dst = appendMillis(appendMillis(dst, q.Idle), q.Life)
	dst = append(dst, q.Access[:]...)
	dst = binary.LittleEndian.AppendUint64(dst, q.Device)
	dst = binary.LittleEndian.AppendUint64(dst, q.Login)
	dst = appendSealed(appendSealed(dst, q.Profile), q.Attributes)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, uint64(q.Sessions)), uint64(q.Devices))

	if q.RefreshLife > 0 {
		dst = appendMillis(dst, q.RefreshLife)
		dst = append(append(dst, q.Family[:]...), q.Refresh[:]...)
	}
	return dst
}

// Decode decodes what Append encoded.
func (q *CreateRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	bits := d.Byte()
	q.Evict = bits&createEvict != 0
	q.Guest = bits&createGuest != 0
	q.SessionsOfKind = bits&createSessionsOfKind != 0
	q.DevicesOfKind = bits&createDevicesOfKind != 0
	q.Kind = Kind(d.Byte())
	q.User = decodeUser(&d)
	q.Idle, q.Life = decodeMillis(&d), decodeMillis(&d)
	q.Access = decodeHash(&d)
	q.Device, q.Login = d.Uint64(), d.Uint64()
	q.Profile, q.Attributes = decodeSealed(&d, MaxProfile), decodeSealed(&d, MaxAttributes)
	q.Sessions, q.Devices = d.Uint32(), d.Uint32()

	if bits&createRefresh != 0 {
		q.RefreshLife = decodeMillis(&d)
		q.Family, q.Refresh = decodeHash(&d), decodeHash(&d)
		if q.RefreshLife == 0 {
			d.Fail()
		}
	}

	if bits >= createUnused || q.Kind < Web || q.Kind > kinds || q.Life == 0 {
		d.Fail()
	}
	return d.End("create session")
}

// CreateResult describes the new session.
type CreateResult struct {
	Session      Key
	Until        fsm.Time // latest expiry of its access token
	RefreshUntil fsm.Time // 0 without a refresh token
	Evicted      uint32   // number of sessions that ended to make room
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
	return d.End("created session")
}

func create(tx *fsm.Tx, q *CreateRequest) (*CreateResult, error) {
	u, err := loadUser(tx, q.User)
	if err != nil {
		return nil, err
	}

	leaving, err := admit(tx, u, q)
	if err != nil {
		return nil, err
	}

	for _, l := range leaving {
		if err := finish(tx, u, l.key, l.row, l.reason); err != nil {
			return nil, err
		}
	}

	now := tx.Now()
	k := Key{q.User, number(tx)}

	r := &row{
		kind: q.Kind, created: now, seen: now, idle: q.Idle, life: q.Life, until: now + fsm.Time(q.Life), issued: now,
		lines: 1, guest: q.Guest, device: q.Device, login: q.Login, profile: append([]byte(nil), q.Profile...),
	}

	r.access.give(q.Access, r.lines)
	if q.RefreshLife > 0 {
		r.refreshUntil = now + fsm.Time(q.RefreshLife)
		r.family = q.Family
		r.refresh.give(q.Refresh, r.lines)
	}

	r.attributes = len(q.Attributes) > 0
	r.put(tx, k)
	tx.ExpireAt(k.under(prefixSession), sweepAt(tx, r.end()))
	if r.attributes {
		tx.PutRow(k.under(prefixAttributes), &attributes{1, append([]byte(nil), q.Attributes...)})
	}

	u.live = append(u.live, entry{k.Number, q.Device})
	u.put(tx, q.User)

	if err := changeCounts(tx, func(c *counts) {
		c.active[q.Kind]++
		c.created[q.Kind]++
	}); err != nil {
		return nil, err
	}

	r.emit(tx, Event{Kind: EventCreated, Session: k})
	evicted := 0
	for _, l := range leaving {
		if l.reason == Evicted {
			evicted++
		}
	}
	return &CreateResult{Session: k, Until: r.until, RefreshUntil: r.refreshUntil, Evicted: uint32(evicted)}, nil
}

// number returns the number of a new session. It is unique in the shard and greater than all earlier ones.
func number(tx *fsm.Tx) uint64 { return tx.Index()*fsm.MaxOps + uint64(tx.Op()) }

// leaver is a session that must end before another can start.
type leaver struct {
	key    Key
	row    *row
	reason Reason
}

// admit returns the sessions that must end before the new one can start: first expired ones that were not swept yet,
// then those beyond the limits. It changes nothing, and reads the user's sessions only if a limit may be exceeded.
func admit(tx *fsm.Tx, u *user, q *CreateRequest) ([]leaver, error) {
	sessions := int(q.Sessions)
	devices := int(q.Devices)
	if sessions == 0 || sessions > MaxSessions {
		sessions = MaxSessions
	}
	if len(u.excess(q.Device, sessions, devices)) == 0 {
		return nil, nil
	}

	var leaving []leaver
	var alive user
	rows := make(map[uint64]*row, len(u.live))
	for _, e := range u.live {
		k := Key{q.User, e.number}
		r, err := listed(tx, k)
		if err != nil {
			return nil, err
		}

		if reason := r.over(tx.Now()); reason != 0 {
			leaving = append(leaving, leaver{k, r, reason})
			continue
		}

		rows[e.number] = r
		alive.live = append(alive.live, e)
	}

	var excess []uint64
	for _, limit := range [...]struct {
		sessions, devices int
		counts            func(*row) bool
	}{
		{0, devices, func(r *row) bool { return !r.guest && (!q.DevicesOfKind || r.kind == q.Kind) }},
		{sessions, 0, func(r *row) bool { return !r.guest && (!q.SessionsOfKind || r.kind == q.Kind) }},
		{MaxSessions, 0, func(*row) bool { return true }},
	} {
		var counted user
		for _, e := range alive.live {
			if limit.counts(rows[e.number]) && !slices.Contains(excess, e.number) {
				counted.live = append(counted.live, e)
			}
		}
		excess = append(excess, counted.excess(q.Device, limit.sessions, limit.devices)...)
	}

	if len(excess) > 0 && !q.Evict {
		return nil, fsm.Errorf(fsm.Exhausted, "the user has %d sessions, and these or their devices are as many as allowed: end one first", len(alive.live))
	}

	for _, n := range excess {
		leaving = append(leaving, leaver{Key{q.User, n}, rows[n], Evicted})
	}
	return leaving, nil
}

// listed returns a session that is listed in its user's record. It may have expired.
func listed(tx *fsm.Tx, k Key) (*row, error) {
	stored, err := tx.Row(k.under(prefixSession), decodeRow)
	if err != nil {
		return nil, fmt.Errorf("read session: %w", err)
	}
	if stored == nil {
		return nil, fmt.Errorf("%w: session %x is listed in its user's record but not stored", fsm.ErrCorrupt, k.Append(nil))
	}
	return stored.(*row), nil
}
