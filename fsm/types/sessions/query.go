package sessions

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// ValidateRequest asks whether an access token is valid.
type ValidateRequest struct {
	Session    Key
	Token      Hash
	Attributes bool // return the attributes, too
	// Family means that Token is the hash of a refresh token's family secret. It cannot be combined with Attributes.
	Family bool
}

// Append appends the encoding.
func (req *ValidateRequest) Append(dst []byte) []byte {
	return append(append(req.Session.Append(dst), req.Token[:]...), wire.Bit(req.Attributes, 1)|wire.Bit(req.Family, 2))
}

// Decode decodes what Append encoded.
func (req *ValidateRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session, req.Token = decodeKey(&d), decodeHash(&d)
	mode := d.Byte()
	req.Attributes = mode == 1
	req.Family = mode == 2
	return d.Finish("validate session")
}

// Info describes a session.
type Info struct {
	Session           Key
	Verdict           Verdict
	Reason            Reason // if the session has ended
	Kind              Kind
	Flagged           bool
	StepUp            bool
	Created, LastSeen fsm.Time
	// Until is when the access token expires without further use or, for an ended session, when the session ended.
	Until        fsm.Time
	RefreshUntil fsm.Time // 0 without refresh tokens
	IdleTimeout  fsm.Millis
	Login        uint64
	Profile      []byte
	Version      uint64 // version of the attributes; 0 if there are none or they were not requested
	Attributes   []byte
}

const (
	infoFlagged = 1
	infoStepUp  = 2
)

// Append appends the encoding.
func (i *Info) Append(dst []byte) []byte {
	flags := wire.Bit(i.Flagged, infoFlagged) | wire.Bit(i.StepUp, infoStepUp)
	dst = append(i.Session.Append(dst), byte(i.Verdict), byte(i.Reason), byte(i.Kind), flags)
	for _, t := range [...]fsm.Time{i.Created, i.LastSeen, i.Until, i.RefreshUntil} {
		dst = binary.AppendVarint(dst, int64(t))
	}

	dst = appendMillis(dst, i.IdleTimeout)
	dst = binary.LittleEndian.AppendUint64(dst, i.Login)
	dst = appendCiphertext(dst, i.Profile)
	return appendVersioned(dst, i.Version, i.Attributes)
}

// Decode decodes what Append encoded.
func (i *Info) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	i.decode(&d)
	return d.Finish("session")
}

func (i *Info) decode(d *wire.Decoder) {
	i.Session = decodeKey(d)
	i.Verdict, i.Reason, i.Kind = Verdict(d.Byte()), Reason(d.Byte()), Kind(d.Byte())
	bits := d.Byte()
	i.Flagged = bits&infoFlagged != 0
	i.StepUp = bits&infoStepUp != 0

	for _, t := range [...]*fsm.Time{&i.Created, &i.LastSeen, &i.Until, &i.RefreshUntil} {
		*t = fsm.Time(d.Varint())
	}

	i.IdleTimeout = decodeMillis(d)
	i.Login = d.Uint64()
	i.Profile = decodeCiphertext(d, MaxProfile)
	i.Version, i.Attributes = d.Uvarint(), decodeCiphertext(d, MaxAttributes)
}

// minInfoBytes is the size of the smallest encoded Info.
const minInfoBytes = KeyBytes + 20

// info describes the session, with the verdict Valid.
func (r *row) info(k Key) Info {
	return Info{
		Session: k, Verdict: Valid, Kind: r.kind, Flagged: r.flagged, StepUp: r.stepUp, Created: r.created, LastSeen: r.lastSeen,
		Until: r.accessExpiry(), RefreshUntil: r.refreshExpiry(), IdleTimeout: r.idleTimeout, Login: r.login, Profile: r.profile,
	}
}

// accessVerdict returns the verdict on an access token at time t.
func (r *row) accessVerdict(h *Hash, t fsm.Time) Verdict {
	current := findToken(r.access.current, h)
	inGrace := r.access.inGracePeriod(h, t)
	wasReplaced := containsPrefix(r.replaced, h) || (r.lines == 0 && findToken(r.access.exchanged, h) != nil)
	switch {
	case current == nil && !inGrace && !wasReplaced:
		return UnknownToken
	case current == nil && !inGrace:
		return Superseded
	case t >= r.until || (current != nil && current.expiry != 0 && t >= current.expiry):
		return LifetimeExpired
	case t >= r.accessExpiry():
		return IdleExpired
	case r.stepUp:
		return StepUp
	}

	return Valid
}

// tokenExpiry returns when an access token expires without further use. An exchanged token expires at the end of its grace period.
// No event reports that expiry, so clients that cache validations must know the time in advance.
func (r *row) tokenExpiry(h *Hash) fsm.Time {
	t := findToken(r.access.current, h)
	if t == nil {
		t = findToken(r.access.exchanged, h)
	}
	if t == nil || t.expiry == 0 {
		return r.accessExpiry()
	}
	return min(r.accessExpiry(), t.expiry)
}

func validate(v *fsm.View, req *ValidateRequest) (*Info, error) {
	r, err := readSession(v, req.Session)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return validateEnded(v, req)
	}

	verdict := r.accessVerdict(&req.Token, v.Now())
	if req.Family {
		verdict = cmp.Or(r.familyVerdict(&req.Token, v.Now()), Valid)
	}
	if verdict == UnknownToken || verdict == Superseded {
		return &Info{Verdict: verdict}, nil
	}

	info := r.info(req.Session)
	info.Verdict, info.Until = verdict, r.tokenExpiry(&req.Token)

	if req.Attributes && verdict == Valid {
		a, err := attributesOf(v, req.Session, r.hasAttributes)
		if err != nil {
			return nil, err
		}
		info.Version = a.version
		info.Attributes = a.ciphertext
	}
	return &info, nil
}

// reader is implemented by fsm.Tx and fsm.View.
type reader interface{ Get([]byte) ([]byte, error) }

// validateEnded returns why a session ended, if the client presents one of the session's most recent tokens. Otherwise the verdict is
// UnknownToken.
func validateEnded(v reader, req *ValidateRequest) (*Info, error) {
	e, err := viewEnded(v, req.Session)
	if err != nil {
		return nil, err
	}
	if e == nil || !e.isRecent(&req.Token) {
		return &Info{Verdict: UnknownToken}, nil
	}

	return new(e.info(req.Session)), nil
}

// viewEnded returns the history record of a session, or nil if there is none.
func viewEnded(v reader, k Key) (*ended, error) {
	b, err := v.Get(k.storageKey(prefixEnded))
	if errors.Is(err, kv.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read ended session: %w", err)
	}

	e, err := decodeEnded(b)
	return &e, err
}

func (e *ended) info(k Key) Info {
	return Info{
		Session: k, Verdict: Ended, Reason: e.reason, Kind: e.kind, Created: e.created, LastSeen: e.lastSeen, Until: e.endedAt,
		Profile: append([]byte(nil), e.profile...),
	}
}

// GetRequest asks for a session by its key.
type GetRequest struct{ Session Key }

// Append appends the encoding.
func (req *GetRequest) Append(dst []byte) []byte { return req.Session.Append(dst) }

// Decode decodes what Append encoded.
func (req *GetRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session = decodeKey(&d)
	return d.Finish("get session")
}

// get returns a session with its attributes, or the history record of an ended session.
func get(v *fsm.View, req *GetRequest) (*Info, error) {
	r, err := readSession(v, req.Session)
	if err != nil {
		return nil, err
	}

	if r != nil && r.expiryReason(v.Now()) == 0 {
		info := r.info(req.Session)
		a, err := attributesOf(v, req.Session, r.hasAttributes)
		if err != nil {
			return nil, err
		}

		info.Version = a.version
		info.Attributes = a.ciphertext
		return &info, nil
	}

	if r != nil {
		info := r.info(req.Session)
		info.Verdict, info.Reason, info.Until = Ended, r.expiryReason(v.Now()), r.expiry()
		return &info, nil
	}

	e, err := viewEnded(v, req.Session)
	if err != nil {
		return nil, err
	}
	if e == nil {
		return nil, errNoSession
	}

	return new(e.info(req.Session)), nil
}

// ListRequest asks for the sessions of a user.
type ListRequest struct{ User UserKey }

// Append appends the encoding.
func (req *ListRequest) Append(dst []byte) []byte { return append(dst, req.User[:]...) }

// Decode decodes what Append encoded.
func (req *ListRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.User = decodeUser(&d)
	return d.Finish("list sessions")
}

// InfoPage is a page of sessions. If More is true, the next page starts after Next.
type InfoPage struct {
	List []Info
	More bool
	Next Key
}

// Append appends the encoding.
func (r *InfoPage) Append(dst []byte) []byte {
	dst = r.Next.Append(append(dst, wire.Bit(r.More, 1)))
	dst = binary.AppendUvarint(dst, uint64(len(r.List)))
	for i := range r.List {
		dst = r.List[i].Append(dst)
	}
	return dst
}

// Decode decodes what Append encoded.
func (r *InfoPage) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.More = d.Byte() == 1
	r.Next = decodeKey(&d)

	r.List = make([]Info, d.Count(minInfoBytes))
	for i := range r.List {
		r.List[i].decode(&d)
	}
	return d.Finish("sessions")
}

func list(v *fsm.View, req *ListRequest) (*InfoPage, error) {
	var page InfoPage
	err := sessionsOf(v, req.User, func(k Key, row *row) {
		if row.expiryReason(v.Now()) == 0 {
			page.List = append(page.List, row.info(k))
		}
	})
	return &page, err
}

// sessionsOf calls f for each of a user's stored sessions, including expired ones that have not been swept yet.
func sessionsOf(v *fsm.View, userKey UserKey, f func(Key, *row)) error {
	u, err := loadUser(v, userKey)
	if err != nil {
		return err
	}

	for _, e := range u.live {
		k := Key{userKey, e.number}
		row, err := loadListed(v, k)
		if err != nil {
			return err
		}
		f(k, row)
	}
	return nil
}

// history returns the ended sessions of a user, in the order in which they were created. It includes expired sessions
// that were not swept yet, because list no longer returns them.
func history(v *fsm.View, req *ListRequest) (*InfoPage, error) {
	var page InfoPage
	from := req.User.storageKey(prefixEnded)
	err := message.EachRaw(v, from, kv.PrefixEnd(from), func(key, value []byte) (bool, error) {
		e, err := decodeEnded(value)
		if err != nil {
			return false, err
		}
		page.List = append(page.List, e.info(DecodeKey(key[1:])))
		return true, nil
	})
	if err != nil {
		return nil, err
	}

	err = sessionsOf(v, req.User, func(k Key, row *row) {
		if reason := row.expiryReason(v.Now()); reason != 0 {
			e := ended{kind: row.kind, reason: reason, created: row.created, lastSeen: row.lastSeen, endedAt: row.expiry(), profile: row.profile}
			page.List = append(page.List, e.info(k))
		}
	})

	slices.SortFunc(page.List, func(a, b Info) int { return cmp.Compare(a.Session.Number, b.Session.Number) })
	return &page, err
}

// ScanRequest reads the live sessions of a shard, up to Limit at a time.
type ScanRequest struct {
	After Key // zero for the first page, then InfoPage.Next
	Limit uint32
}

// MaxScan is the maximum number of sessions in a page.
const MaxScan = 1000

// maxPageBytes is a soft limit on the total size of the profiles or saved sessions in a page.
const maxPageBytes = 1 << 20

// Append appends the encoding.
func (req *ScanRequest) Append(dst []byte) []byte {
	return binary.AppendUvarint(req.After.Append(dst), uint64(req.Limit))
}

// Decode decodes what Append encoded.
func (req *ScanRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.After = decodeKey(&d)
	req.Limit = uint32(d.InRange(1, MaxScan))
	return d.Finish("scan sessions")
}

func scan(v *fsm.View, req *ScanRequest) (*InfoPage, error) {
	var page InfoPage
	var visited, size int
	from := append(req.After.storageKey(prefixSession), 0)
	err := message.EachRaw(v, from, []byte{prefixSession + 1}, func(key, value []byte) (bool, error) {
		if visited == int(req.Limit) || size > maxPageBytes {
			page.More = true
			return false, nil
		}
		visited++

		k := DecodeKey(key[1:])
		stored, err := decodeRow(value)
		if err != nil {
			return false, err
		}

		page.Next = k
		if row := stored.(*row); row.expiryReason(v.Now()) == 0 {
			page.List = append(page.List, row.info(k))
			size += len(row.profile)
		}
		return true, nil
	})

	return &page, err
}

// CountsRequest asks for the session statistics of a shard.
type CountsRequest struct{}

// Append appends the encoding.
func (req *CountsRequest) Append(dst []byte) []byte { return dst }

// Decode decodes what Append encoded.
func (req *CountsRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	return d.Finish("counts")
}

// Counts are the session statistics of a shard.
type Counts struct {
	Active, Created map[Kind]uint64
	Ended           map[Reason]uint64
}

func readCounts(v *fsm.View, _ *CountsRequest) (fsm.Row, error) {
	stored, err := v.Row([]byte(keyCounts), decodeCounts)
	if stored == nil {
		stored = new(counts)
	}
	return stored, err
}

// Decode decodes the result of a CountsRequest.
func (r *Counts) Decode(b []byte) error {
	stored, err := decodeCounts(b)
	if err != nil {
		return err
	}

	c := stored.(*counts)
	r.Active = make(map[Kind]uint64)
	r.Created = make(map[Kind]uint64)
	r.Ended = make(map[Reason]uint64)

	for k := Web; k <= numKinds; k++ {
		r.Active[k], r.Created[k] = c.active[k], c.created[k]
	}

	for x := LoggedOut; x <= numReasons; x++ {
		r.Ended[x] = c.ended[x]
	}
	return nil
}
