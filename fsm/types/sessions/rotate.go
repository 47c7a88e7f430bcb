package sessions

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// RotateRequest replaces a session's tokens, for example when its user's privileges change. The old tokens become invalid
// immediately, but can still be used to log out.
type RotateRequest struct {
	Session    Key
	Token      Hash // the access token that the client presented
	Access     Hash // the new access token
	StepUpDone bool // the user has authenticated again, which completes a required step-up and unflags the session
	// Family and Refresh are the new family secret and refresh token. They replace the session's refresh tokens, if it has any.
	// Below fsm.RulesLevel both are zero, and the existing refresh tokens stay valid.
	Family, Refresh Hash
	// Profile replaces the session's profile unless it is empty. It requires Family.
	Profile []byte
	// Device replaces the device hash used for device limits, unless it is 0. It requires Family.
	Device uint64

	// Root is the root of Token, which the new tokens share. It requires Family and ProofLevel, and the fields below require Root.
	Root Hash
	// OldFamily and OldRefresh are the refresh token that the client presented, or zero if it presented none. In that case the
	// session's refresh tokens are invalidated without a replacement.
	OldFamily, OldRefresh Hash
	// Grace is how long a replaced refresh token is rejected without counting as reuse.
	Grace GracePeriods
}

// Append appends the encoding.
func (req *RotateRequest) Append(dst []byte) []byte {
	dst = append(append(req.Session.Append(dst), req.Token[:]...), req.Access[:]...)
	dst = append(dst, wire.Bit(req.StepUpDone, 1))
	if req.Family == (Hash{}) {
		return dst
	}

	dst = appendCiphertext(append(append(dst, req.Family[:]...), req.Refresh[:]...), req.Profile)
	dst = binary.LittleEndian.AppendUint64(dst, req.Device)
	if req.Root == (Hash{}) {
		return dst
	}

	for _, h := range [...]*Hash{&req.Root, &req.OldFamily, &req.OldRefresh} {
		dst = append(dst, h[:]...)
	}
	return req.Grace.append(dst)
}

// Decode decodes what Append encoded.
func (req *RotateRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session = decodeKey(&d)
	req.Token = decodeHash(&d)
	req.Access = decodeHash(&d)
	req.StepUpDone = d.Byte() == 1

	if len(d.Rest()) > 0 {
		req.Family = decodeHash(&d)
		req.Refresh = decodeHash(&d)
		req.Profile = decodeCiphertext(&d, MaxProfile)
		req.Device = d.Uint64()
		if req.Family == (Hash{}) {
			d.Fail()
		}
	}

	if len(d.Rest()) > 0 {
		req.Root = decodeRoot(&d)
		req.OldFamily = decodeHash(&d)
		req.OldRefresh = decodeHash(&d)
		req.Grace = decodeGracePeriods(&d)
	}
	return d.Finish("rotate session")
}

func rotate(tx *fsm.Tx, req *RotateRequest) (*RefreshResult, error) {
	r, err := loadForExchange(tx, req.Session, &req.Root)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return rejectEnded(tx, req.Session, &req.Token, &req.Root)
	}

	// The refresh token is checked first, because its reuse must be detected even if the access token was replaced as well.
	now := tx.Now()
	withProofs := usesProofs(tx, &req.Root)
	var refreshVerdict Verdict // 0 if the request has no refresh token
	if withProofs && req.OldRefresh != (Hash{}) {
		refreshVerdict = r.refreshVerdict(&req.OldFamily, &req.OldRefresh, &req.Root, now)
	}

	switch refreshVerdict {
	case ReusedToken:
		return endOnReuse(tx, req.Session, r)
	case UnknownToken, Superseded:
		return &RefreshResult{Verdict: refreshVerdict}, nil
	}

	presented := findToken(r.access.current, &req.Token)
	switch verdict := r.accessVerdict(&req.Token, now); {
	case verdict == UnknownToken && withProofs && r.hasReplaced(&req.Token, &req.Root):
		return &RefreshResult{Verdict: Superseded}, nil
	case verdict != Valid && verdict != StepUp:
		return &RefreshResult{Verdict: verdict}, nil
	case presented == nil: // tokens in their grace period can be used but not exchanged
		return &RefreshResult{Verdict: Superseded}, nil
	}

	if req.Device != 0 && req.Device != r.device {
		if err := r.changeDevice(tx, req.Session, req.Device); err != nil {
			return nil, err
		}
	}
	if len(req.Profile) > 0 {
		r.profile = append([]byte(nil), req.Profile...)
	}

	r.upgradeFormat()
	if withProofs {
		r.addProof(&req.Root)
	}

	// The new access token inherits the token line and the expiry of the presented token.
	newToken := *presented
	newToken.Hash = req.Access
	r.lastSeen = now
	r.issued = now

	if req.Family != (Hash{}) && r.isRefreshable() {
		r.replaceFamily(tx, req, newToken.line, refreshVerdict == Valid)
	}

	// Unlike a refresh, a rotation grants no grace period.
	r.retireAccess(now, func(*token) bool { return true })
	r.access = ring{current: []token{newToken}}

	r.flagged = r.flagged && !req.StepUpDone
	r.stepUp = r.stepUp && !req.StepUpDone
	r.putChanged(tx, req.Session)
	return &RefreshResult{Verdict: Valid, Until: cmp.Or(newToken.expiry, r.until), RefreshUntil: r.refreshExpiry()}, nil
}

// replaceFamily invalidates the session's refresh tokens and starts a new token family. isExchange says that the client presented a
// valid refresh token, which entitles it to a new one on the given token line.
func (r *row) replaceFamily(tx *fsm.Tx, req *RotateRequest, line uint32, isExchange bool) {
	r.replaced = append(r.replaced, hashPrefixOf(&r.family))
	r.family = req.Family

	if !usesProofs(tx, &req.Root) {
		r.refresh = ring{current: []token{{Hash: req.Refresh, line: line}}}
		return
	}

	// The old tokens are invalid because of their family. They stay in the ring for a grace period, so that a refresh that raced
	// with the rotation is not mistaken for theft.
	now := tx.Now()
	r.refresh.dropExpired(now)
	r.refresh.retire(req.Grace.end(r.kind, now), func(*token) bool { return true })

	if isExchange {
		r.refresh.add(req.Refresh, line)
		return
	}

	// Without refresh tokens, the session ends with its access token, which is earlier than the expiry index says.
	r.refreshUntil = min(r.refreshUntil, now)
	tx.ExpireAt(req.Session.storageKey(prefixSession), sweepAt(tx, r.expiry()))
}

// changeDevice sets the device hash in the session and in its user's record. The caller must store r.
func (r *row) changeDevice(tx *fsm.Tx, k Key, device uint64) error {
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
