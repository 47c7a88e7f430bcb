package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// TouchRequest records when sessions were last used, which resets their idle timeouts. It does not revive expired sessions.
type TouchRequest struct{ Uses []Use }

// Use is the last use of a session.
type Use struct {
	Session Key
	At      fsm.Time
}

// MaxTouch is the maximum number of uses in a request.
const MaxTouch = 4096

// Append appends the encoding.
func (req *TouchRequest) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(req.Uses)))
	for _, u := range req.Uses {
		dst = binary.AppendVarint(u.Session.Append(dst), int64(u.At))
	}
	return dst
}

// Decode decodes what Append encoded.
func (req *TouchRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Uses = make([]Use, d.CountUpTo(MaxTouch, KeyBytes+1))
	for i := range req.Uses {
		req.Uses[i] = Use{decodeKey(&d), fsm.Time(d.Varint())}
	}
	return d.Finish("touch sessions")
}

func touch(tx *fsm.Tx, req *TouchRequest) (*Count, error) {
	var c Count
	for _, u := range req.Uses {
		r, err := loadSession(tx, u.Session)
		if err != nil {
			return nil, err
		}

		at := min(u.At, tx.Now())
		if r == nil || at <= r.lastSeen || tx.Now() >= r.accessExpiry() {
			continue
		}

		r.upgradeFormat()
		r.lastSeen = at
		r.access.dropExpired(tx.Now())
		r.refresh.dropExpired(tx.Now())
		r.put(tx, u.Session)
		c.N++
	}

	return &c, nil
}

// SetAttributesRequest replaces a session's attributes, unless they have changed since Version was read.
type SetAttributesRequest struct {
	Session    Key
	Version    uint64 // 0 if the session had no attributes
	Ciphertext []byte
}

// Append appends the encoding.
func (req *SetAttributesRequest) Append(dst []byte) []byte {
	return appendVersioned(req.Session.Append(dst), req.Version, req.Ciphertext)
}

// Decode decodes what Append encoded.
func (req *SetAttributesRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session, req.Version, req.Ciphertext = decodeKey(&d), d.Uvarint(), decodeCiphertext(&d, MaxAttributes)
	return d.Finish("set attributes")
}

func appendVersioned(dst []byte, version uint64, ciphertext []byte) []byte {
	return appendCiphertext(binary.AppendUvarint(dst, version), ciphertext)
}

// Version is the result of SetAttributes: the new version of the attributes.
type Version struct{ V uint64 }

// Append appends the encoding.
func (r *Version) Append(dst []byte) []byte { return binary.AppendUvarint(dst, r.V) }

// Decode decodes what Append encoded.
func (r *Version) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.V = d.Uvarint()
	return d.Finish("version")
}

// attributes are the attributes of a session, stored under its Key.
type attributes struct {
	version    uint64
	ciphertext []byte
}

// Append implements fsm.Row.
func (a *attributes) Append(dst []byte) []byte { return appendVersioned(dst, a.version, a.ciphertext) }

func decodeAttributes(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	a := &attributes{version: d.Uvarint()}
	a.ciphertext = append([]byte(nil), decodeCiphertext(&d, MaxAttributes)...)
	return a, d.Finish("attributes")
}

// attributesOf returns a session's attributes, or version 0 if hasAttributes is false. The caller must not modify the result.
func attributesOf(from message.Reader, k Key, hasAttributes bool) (attributes, error) {
	if !hasAttributes {
		return attributes{}, nil
	}

	stored, err := message.ReadRow(from, k.storageKey(prefixAttributes), decodeAttributes)
	if err != nil {
		return attributes{}, fmt.Errorf("read attributes: %w", err)
	}

	a, _ := stored.(*attributes)
	if a == nil {
		return attributes{}, fmt.Errorf("%w: the attributes of session %x are not stored", fsm.ErrCorrupt, k.Append(nil))
	}
	return *a, nil
}

func setAttributes(tx *fsm.Tx, req *SetAttributesRequest) (*Version, error) {
	r, err := loadSession(tx, req.Session)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return nil, errNoSession
	}

	old, err := attributesOf(tx, req.Session, r.hasAttributes)
	if err != nil {
		return nil, err
	}
	if old.version != req.Version {
		return nil, fsm.Errorf(fsm.Conflict, "the attributes are at version %d, not %d", old.version, req.Version)
	}

	tx.PutRow(req.Session.storageKey(prefixAttributes), &attributes{old.version + 1, append([]byte(nil), req.Ciphertext...)})
	if !r.hasAttributes {
		r.hasAttributes = true
		r.put(tx, req.Session)
	}

	r.emit(tx, Event{Kind: EventChanged, Session: req.Session})
	return &Version{old.version + 1}, nil
}

var errNoSession = fsm.Errorf(fsm.NotFound, "there is no such session, or it has ended")

// MarkRequest records a risk signal and applies the policy's action.
type MarkRequest struct {
	Session Key
	Signal  RiskSignal
	Action  RiskAction
	// Profile replaces the session's profile unless it is empty, so that the next request from the same address or device does not
	// raise the signal again.
	Profile []byte
}

// RiskAction is the action taken for a risk signal. The values are stored and must not change.
type RiskAction uint8

// Actions, from weakest to strongest.
const (
	Flag          RiskAction = 1 // the session is flagged but stays valid
	RequireStepUp RiskAction = 2 // the session is not valid until its user has authenticated again
	EndSession    RiskAction = 3
)

// Append appends the encoding.
func (req *MarkRequest) Append(dst []byte) []byte {
	return appendCiphertext(append(req.Session.Append(dst), byte(req.Signal), byte(req.Action)), req.Profile)
}

// Decode decodes what Append encoded.
func (req *MarkRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session, req.Signal, req.Action = decodeKey(&d), RiskSignal(d.Byte()), RiskAction(d.Byte())
	req.Profile = decodeCiphertext(&d, MaxProfile)
	if req.Signal < NetworkChanged || req.Signal > TwoNetworks || req.Action < Flag || req.Action > EndSession {
		d.Fail()
	}
	return d.Finish("mark session")
}

func mark(tx *fsm.Tx, req *MarkRequest) (*FoundResult, error) {
	r, err := loadSession(tx, req.Session)
	if err != nil || r == nil {
		return &FoundResult{}, err
	}

	r.emit(tx, Event{Kind: EventMarked, Session: req.Session, Signal: req.Signal})
	if req.Action == EndSession {
		return &FoundResult{true}, endSession(tx, req.Session, r, Suspicious)
	}

	r.flagged = true
	r.stepUp = r.stepUp || req.Action == RequireStepUp
	if len(req.Profile) > 0 {
		r.profile = append([]byte(nil), req.Profile...)
	}

	r.putChanged(tx, req.Session)
	return &FoundResult{true}, nil
}

// AmendRequest changes a session without recording a risk signal.
type AmendRequest struct {
	Session Key
	// Unflag clears the flag set by a risk signal. It is typically used after an operator has reviewed the session.
	Unflag bool
	// Profile replaces the session's profile unless it is empty.
	Profile []byte
}

// Append appends the encoding.
func (req *AmendRequest) Append(dst []byte) []byte {
	return appendCiphertext(append(req.Session.Append(dst), wire.Bit(req.Unflag, 1)), req.Profile)
}

// Decode decodes what Append encoded.
func (req *AmendRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session, req.Unflag = decodeKey(&d), d.Byte() == 1
	req.Profile = decodeCiphertext(&d, MaxProfile)
	return d.Finish("amend session")
}

func amend(tx *fsm.Tx, req *AmendRequest) (*FoundResult, error) {
	r, err := loadSession(tx, req.Session)
	if err != nil || r == nil {
		return &FoundResult{}, err
	}

	r.flagged = r.flagged && !req.Unflag
	if len(req.Profile) > 0 {
		r.profile = append([]byte(nil), req.Profile...)
	}

	r.putChanged(tx, req.Session)
	return &FoundResult{true}, nil
}

// requireStepUp makes a session invalid until its user reauthenticates. It does not record a risk signal.
func requireStepUp(tx *fsm.Tx, req *GetRequest) (*FoundResult, error) {
	r, err := loadSession(tx, req.Session)
	if err != nil || r == nil {
		return &FoundResult{}, err
	}

	r.stepUp = true
	r.putChanged(tx, req.Session)
	return &FoundResult{true}, nil
}
