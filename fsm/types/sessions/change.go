package sessions

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// TouchRequest records when sessions were last used. Sessions that have expired stay expired.
type TouchRequest struct{ Uses []Use }

// Use is the last use of a session.
type Use struct {
	Session Key
	At      fsm.Time
}

// MaxTouch is the maximum number of uses in a request.
const MaxTouch = 4096

// Append appends the encoding.
func (q *TouchRequest) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(q.Uses)))
	for _, u := range q.Uses {
		dst = binary.AppendVarint(u.Session.Append(dst), int64(u.At))
	}
	return dst
}

// Decode decodes what Append encoded.
func (q *TouchRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	n := d.Count(KeyBytes + 1)
	if n > MaxTouch {
		d.Fail()
		n = 0
	}

	q.Uses = make([]Use, n)
	for i := range q.Uses {
		q.Uses[i] = Use{decodeKey(&d), fsm.Time(d.Varint())}
	}
	return d.End("touch sessions")
}

func touch(tx *fsm.Tx, q *TouchRequest) (*Count, error) {
	var c Count
	for _, u := range q.Uses {
		r, err := load(tx, u.Session)
		if err != nil {
			return nil, err
		}

		at := min(u.At, tx.Now())
		if r == nil || at <= r.seen || tx.Now() >= r.accessEnd() {
			continue
		}

		r.divide()
		r.seen = at
		r.access.forget(tx.Now())
		r.refresh.forget(tx.Now())
		r.put(tx, u.Session)
		c.N++
	}

	return &c, nil
}

// RotateRequest replaces a session's tokens, for example when its user's privileges change. The old tokens are invalid at
// once, but their holders may still log out.
type RotateRequest struct {
	Session Key
	Token   Hash // presented by the caller
	Access  Hash // the new token
	Proved  bool // the user has authenticated again, which completes a required step-up and removes the flag
	// Family and Refresh replace all refresh tokens, if the session has some. Before fsm.RulesLevel they are zero, and the
	// refresh tokens stay.
	Family, Refresh Hash
	// Profile replaces the session's profile unless it is empty. It needs a Family.
	Profile []byte
	// Device replaces the device by which limits count the session, unless it is 0. It needs a Family.
	Device uint64
}

// Append appends the encoding.
func (q *RotateRequest) Append(dst []byte) []byte {
	dst = append(append(q.Session.Append(dst), q.Token[:]...), q.Access[:]...)
	dst = append(dst, bit(q.Proved, 1))
	if q.Family == (Hash{}) {
		return dst
	}

	dst = appendSealed(append(append(dst, q.Family[:]...), q.Refresh[:]...), q.Profile)
	return binary.LittleEndian.AppendUint64(dst, q.Device)
}

// Decode decodes what Append encoded.
func (q *RotateRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Session, q.Token, q.Access = decodeKey(&d), decodeHash(&d), decodeHash(&d)
	q.Proved = d.Byte() == 1

	if len(d.Rest()) > 0 {
		q.Family, q.Refresh, q.Profile = decodeHash(&d), decodeHash(&d), decodeSealed(&d, MaxProfile)
		q.Device = d.Uint64()
		if q.Family == (Hash{}) {
			d.Fail()
		}
	}
	return d.End("rotate session")
}

func rotate(tx *fsm.Tx, q *RotateRequest) (*RefreshResult, error) {
	r, err := load(tx, q.Session)
	if err != nil {
		return nil, err
	}

	now := tx.Now()
	if r == nil {
		return &RefreshResult{Verdict: UnknownToken}, nil
	}

	switch verdict := r.judge(&q.Token, now); {
	case verdict != Valid && verdict != StepUp:
		return &RefreshResult{Verdict: verdict}, nil
	case find(r.access.current, &q.Token) == nil: // tokens in their grace period can be used but not exchanged
		return &RefreshResult{Verdict: RotatedAway}, nil
	}

	if q.Device != 0 && q.Device != r.device {
		if err := r.moveTo(tx, q.Session, q.Device); err != nil {
			return nil, err
		}
	}

	r.divide()
	next := *find(r.access.current, &q.Token)

	next.Hash = q.Access
	if q.Family != (Hash{}) && r.refreshUntil != 0 {
		r.replaced = append(r.replaced, proofOf(&r.family))
		r.family = q.Family
		r.refresh = ring{current: []token{{Hash: q.Refresh, line: next.line}}}
	}

	if len(q.Profile) > 0 {
		r.profile = append([]byte(nil), q.Profile...)
	}

	r.retireAccess(now, func(*token) bool { return true })
	r.flagged = r.flagged && !q.Proved
	r.access = ring{current: []token{next}}
	r.stepUp = r.stepUp && !q.Proved
	r.seen = now
	r.issued = now
	r.put(tx, q.Session)
	r.emit(tx, Event{Kind: EventChanged, Session: q.Session})
	return &RefreshResult{Verdict: Valid, Until: cmp.Or(next.end, r.until), RefreshUntil: r.refreshUntil}, nil
}

// moveTo changes the device of a session, also in its user's record. The caller stores r.
func (r *row) moveTo(tx *fsm.Tx, k Key, device uint64) error {
	u, err := loadUser(tx, k.User)
	if err != nil {
		return err
	}

	for i := range u.live {
		if u.live[i].number == k.Number {
			u.live[i].device = device
		}
	}

	r.device = device
	u.put(tx, k.User)
	return nil
}

// SetAttributesRequest replaces a session's attributes, unless they have changed since Version was read.
type SetAttributesRequest struct {
	Session Key
	Version uint64 // 0 if the session had no attributes
	Sealed  []byte
}

// Append appends the encoding.
func (q *SetAttributesRequest) Append(dst []byte) []byte {
	return appendVersioned(q.Session.Append(dst), q.Version, q.Sealed)
}

// Decode decodes what Append encoded.
func (q *SetAttributesRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Session, q.Version, q.Sealed = decodeKey(&d), d.Uvarint(), decodeSealed(&d, MaxAttributes)
	return d.End("set attributes")
}

func appendVersioned(dst []byte, version uint64, sealed []byte) []byte {
	return appendSealed(binary.AppendUvarint(dst, version), sealed)
}

// Version is the result of SetAttributes: the new version of the attributes.
type Version struct{ V uint64 }

// Append appends the encoding.
func (r *Version) Append(dst []byte) []byte { return binary.AppendUvarint(dst, r.V) }

// Decode decodes what Append encoded.
func (r *Version) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.V = d.Uvarint()
	return d.End("version")
}

// attributes are the attributes of a session, stored under its Key.
type attributes struct {
	version uint64
	sealed  []byte
}

// Append implements fsm.Row.
func (a *attributes) Append(dst []byte) []byte { return appendVersioned(dst, a.version, a.sealed) }

func decodeAttributes(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	a := &attributes{version: d.Uvarint()}
	a.sealed = append([]byte(nil), decodeSealed(&d, MaxAttributes)...)
	if err := d.End("attributes"); err != nil {
		return nil, err
	}
	return a, nil
}

// attributesOf returns a session's attributes, or version 0 if it has none. The caller must not change them.
func attributesOf(r interface {
	Row(key []byte, decode func([]byte) (fsm.Row, error)) (fsm.Row, error)
}, k Key, has bool) (attributes, error) {
	if !has {
		return attributes{}, nil
	}

	stored, err := r.Row(k.under(prefixAttributes), decodeAttributes)
	if err != nil {
		return attributes{}, fmt.Errorf("read attributes: %w", err)
	}

	a, _ := stored.(*attributes)
	if a == nil {
		return attributes{}, fmt.Errorf("%w: the attributes of session %x are not stored", fsm.ErrCorrupt, k.Append(nil))
	}
	return *a, nil
}

func setAttributes(tx *fsm.Tx, q *SetAttributesRequest) (*Version, error) {
	r, err := load(tx, q.Session)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return nil, errEnded
	}

	old, err := attributesOf(tx, q.Session, r.attributes)
	if err != nil {
		return nil, err
	}
	if old.version != q.Version {
		return nil, fsm.Errorf(fsm.Conflict, "the attributes are at version %d, not %d", old.version, q.Version)
	}

	tx.PutRow(q.Session.under(prefixAttributes), &attributes{old.version + 1, append([]byte(nil), q.Sealed...)})
	if !r.attributes {
		r.attributes = true
		r.put(tx, q.Session)
	}

	r.emit(tx, Event{Kind: EventChanged, Session: q.Session})
	return &Version{old.version + 1}, nil
}

var errEnded = fsm.Errorf(fsm.NotFound, "there is no such session, or it has ended")

// MarkRequest records a suspicious sign and the reaction to it.
type MarkRequest struct {
	Session Key
	Sign    Sign
	Act     Act
	// Profile replaces the session's profile unless it is empty, so that the next request from the same place is not
	// suspicious again.
	Profile []byte
}

// Act is the reaction to a suspicious sign. The values are stored and must not change.
type Act uint8

// Reactions to a sign.
const (
	Flag       Act = 1 // the session is flagged but stays valid
	AskAgain   Act = 2 // the session is not valid until its user has authenticated again
	EndSession Act = 3
)

// Append appends the encoding.
func (q *MarkRequest) Append(dst []byte) []byte {
	return appendSealed(append(q.Session.Append(dst), byte(q.Sign), byte(q.Act)), q.Profile)
}

// Decode decodes what Append encoded.
func (q *MarkRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Session, q.Sign, q.Act = decodeKey(&d), Sign(d.Byte()), Act(d.Byte())
	q.Profile = decodeSealed(&d, MaxProfile)
	if q.Sign < NetworkChanged || q.Sign > TwoNetworks || q.Act < Flag || q.Act > EndSession {
		d.Fail()
	}
	return d.End("mark session")
}

func mark(tx *fsm.Tx, q *MarkRequest) (*Done, error) {
	r, err := load(tx, q.Session)
	if err != nil || r == nil {
		return &Done{}, err
	}

	r.emit(tx, Event{Kind: EventMarked, Session: q.Session, Mark: q.Sign})
	if q.Act == EndSession {
		return &Done{true}, end(tx, q.Session, r, Suspicious)
	}

	r.flagged = true
	r.stepUp = r.stepUp || q.Act == AskAgain
	if len(q.Profile) > 0 {
		r.profile = append([]byte(nil), q.Profile...)
	}

	r.put(tx, q.Session)
	r.emit(tx, Event{Kind: EventChanged, Session: q.Session})
	return &Done{true}, nil
}

// AmendRequest changes a session without recording a suspicious sign.
type AmendRequest struct {
	Session Key
	// Unflag removes the flag, after an operator has looked at the session.
	Unflag bool
	// Profile replaces the session's profile unless it is empty.
	Profile []byte
}

// Append appends the encoding.
func (q *AmendRequest) Append(dst []byte) []byte {
	return appendSealed(append(q.Session.Append(dst), bit(q.Unflag, 1)), q.Profile)
}

// Decode decodes what Append encoded.
func (q *AmendRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Session, q.Unflag = decodeKey(&d), d.Byte() == 1
	q.Profile = decodeSealed(&d, MaxProfile)
	return d.End("amend session")
}

func amend(tx *fsm.Tx, q *AmendRequest) (*Done, error) {
	r, err := load(tx, q.Session)
	if err != nil || r == nil {
		return &Done{}, err
	}

	r.flagged = r.flagged && !q.Unflag
	if len(q.Profile) > 0 {
		r.profile = append([]byte(nil), q.Profile...)
	}

	r.put(tx, q.Session)
	r.emit(tx, Event{Kind: EventChanged, Session: q.Session})
	return &Done{true}, nil
}

// requireStepUp makes a session invalid until its user has authenticated again, without a suspicious sign.
func requireStepUp(tx *fsm.Tx, q *GetRequest) (*Done, error) {
	r, err := load(tx, q.Session)
	if err != nil || r == nil {
		return &Done{}, err
	}

	r.stepUp = true
	r.put(tx, q.Session)
	r.emit(tx, Event{Kind: EventChanged, Session: q.Session})
	return &Done{true}, nil
}
