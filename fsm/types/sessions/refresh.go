package sessions

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// RefreshRequest exchanges a refresh token for a new refresh token and a new access token. A refresh token has two secrets: its own,
// and a family secret shared by all refresh tokens of the session. The family secret proves that the session issued the token, which
// distinguishes a reused token from a forged one. Only reuse revokes the session (RFC 9700, section 4.14.2).
type RefreshRequest struct {
	Session             Key
	Family, Token       Hash // presented by the client
	Access, NextRefresh Hash // the new access token and refresh token
	// Grace is how long the exchanged tokens stay valid. There is one value per Kind, because only the shard knows the session's
	// kind. 0 selects the default grace period.
	Grace [numKinds]fsm.Millis
	// FirstAttemptAt is when this refresh was first executed, if the request is a retry after a lost response. Otherwise it is 0.
	FirstAttemptAt fsm.Time
}

// Append appends the encoding.
func (req *RefreshRequest) Append(dst []byte) []byte {
	dst = req.Session.Append(dst)
	for _, h := range [...]*Hash{&req.Family, &req.Token, &req.Access, &req.NextRefresh} {
		dst = append(dst, h[:]...)
	}

	if !req.hasOptionalFields() {
		return dst
	}

	for _, grace := range req.Grace {
		dst = appendMillis(dst, grace)
	}
	return binary.AppendVarint(dst, int64(req.FirstAttemptAt))
}

// hasOptionalFields reports whether Grace or FirstAttemptAt is set. They are encoded only in that case.
func (req *RefreshRequest) hasOptionalFields() bool {
	return req.Grace != [numKinds]fsm.Millis{} || req.FirstAttemptAt != 0
}

// Decode decodes what Append encoded.
func (req *RefreshRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session = decodeKey(&d)
	req.Family, req.Token, req.Access, req.NextRefresh = decodeHash(&d), decodeHash(&d), decodeHash(&d), decodeHash(&d)

	if len(d.Rest()) > 0 {
		for i := range req.Grace {
			req.Grace[i] = d.InRange(0, MaxGrace)
		}

		if req.FirstAttemptAt = fsm.Time(d.Varint()); !req.hasOptionalFields() {
			d.Fail()
		}
	}

	return d.Finish("refresh session")
}

// Verdict is the result of checking a token. The values are stored in results and must not change. 9 is reserved.
type Verdict uint8

// Verdicts.
const (
	Valid           Verdict = 1
	UnknownToken    Verdict = 2 // the token is forged, was replaced long ago, or belongs to a session that ended long ago
	Ended           Verdict = 3 // the accompanying Reason says why
	IdleExpired     Verdict = 4 // the idle timeout has passed
	LifetimeExpired Verdict = 5 // the token has reached the end of its lifetime
	Superseded      Verdict = 6 // the token was replaced by a refresh or a rotation
	StepUp          Verdict = 7 // the user must authenticate again
	ReusedToken     Verdict = 8 // a refresh token was reused, which ended the session
)

// RefreshResult is the result of a refresh or of a rotation.
type RefreshResult struct {
	Verdict      Verdict
	Reason       Reason // if the session has ended
	Until        fsm.Time
	RefreshUntil fsm.Time
}

// Append appends the encoding.
func (r *RefreshResult) Append(dst []byte) []byte {
	dst = append(dst, byte(r.Verdict), byte(r.Reason))
	return binary.AppendVarint(binary.AppendVarint(dst, int64(r.Until)), int64(r.RefreshUntil))
}

// Decode decodes what Append encoded.
func (r *RefreshResult) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.Verdict, r.Reason = Verdict(d.Byte()), Reason(d.Byte())
	r.Until, r.RefreshUntil = fsm.Time(d.Varint()), fsm.Time(d.Varint())
	return d.Finish("refreshed session")
}

// familyVerdict returns the verdict that rejects a refresh token family at time t, or 0 if the family is accepted. r is nil for an ended
// session.
func (r *row) familyVerdict(family *Hash, t fsm.Time) Verdict {
	switch {
	case r == nil || r.refreshUntil == 0:
		return UnknownToken
	case !equalHashes(&r.family, family) && containsPrefix(r.replaced, family):
		return Superseded
	case !equalHashes(&r.family, family):
		return UnknownToken
	case t >= r.refreshUntil:
		return LifetimeExpired
	}
	return 0
}

func refresh(tx *fsm.Tx, req *RefreshRequest) (*RefreshResult, error) {
	r, err := loadSession(tx, req.Session)
	if err != nil {
		return nil, err
	}

	now := tx.Now()
	if rejection := r.familyVerdict(&req.Family, now); rejection != 0 {
		switch {
		case rejection != Superseded:
		case tx.Level() < fsm.RulesLevel:
			rejection = UnknownToken
		case req.FirstAttemptAt != 0:
			return nil, errExchanged
		}
		return &RefreshResult{Verdict: rejection}, nil
	}

	// The family matches, but the token is neither current nor in its grace period. Treat that as reuse, unless the token may have
	// been dropped from a full ring or the request is a retry.
	if findToken(r.refresh.current, &req.Token) == nil && !r.refresh.inGracePeriod(&req.Token, now) && !inject.On(inject.AcceptReusedToken) {
		switch {
		case req.FirstAttemptAt == 0 && r.refresh.mayHaveOverflowed(tx):
			return &RefreshResult{Verdict: Superseded}, nil
		case req.FirstAttemptAt == 0:
			return endOnReuse(tx, req.Session, r)
		case req.FirstAttemptAt < r.issued:
			return nil, errExchanged
		}
	}

	// A retry must not retire the oldest line, which may hold the tokens that the client has received.
	if req.FirstAttemptAt != 0 && len(r.refresh.current) >= maxLines && tx.Level() >= fsm.IdempotencyLevel {
		return nil, errTooManyLines
	}

	r.upgradeFormat()
	for i := range r.access.current { // pin the expiry of existing tokens, because finishRefresh extends r.until
		if r.access.current[i].expiry == 0 {
			r.access.current[i].expiry = r.until
		}
		if accessExpiry := r.accessExpiry(); accessExpiry <= now && tx.Level() >= fsm.RulesLevel { // resetting the idle timeout must not revive them
			r.access.current[i].expiry = min(r.access.current[i].expiry, accessExpiry)
		}
	}

	graceEnd := now + fsm.Time(cmp.Or(req.Grace[r.kind-1], DefaultGrace))

	// If the token was already exchanged, by a concurrent request or by one whose response was lost, start a new token line so that both
	// clients can continue.
	line := r.lines + 1
	if current := findToken(r.refresh.current, &req.Token); current != nil {
		line = current.line
		r.retireLine(line, now, graceEnd)
		r.issued = now
	}

	r.lines = max(r.lines, line)
	r.refresh.add(req.NextRefresh, line)
	r.access.add(req.Access, line)
	if len(r.refresh.current) > maxLines {
		r.retireLine(r.refresh.current[0].line, now, graceEnd)
	}

	r.refresh.dropExpired(now)
	r.access.dropExpired(now)
	return r.finishRefresh(tx, req.Session), nil
}

// retireLine retires the current tokens of a line, which stay valid until graceEnd. It also retires expired access tokens of any
// line.
func (r *row) retireLine(line uint32, now, graceEnd fsm.Time) {
	r.refresh.retire(graceEnd, func(t *token) bool { return t.line == line })
	r.retireAccess(graceEnd, func(t *token) bool { return t.line == line || (t.expiry != 0 && t.expiry <= now) })
}

// retireAccess retires access tokens and keeps their hash prefixes, so that their holders can still log out.
func (r *row) retireAccess(graceEnd fsm.Time, match func(*token) bool) {
	for _, t := range r.access.retire(graceEnd, match) {
		r.replaced = append(r.replaced, hashPrefixOf(&t.Hash))
	}
	r.replaced = r.replaced[max(0, len(r.replaced)-maxHashPrefixes):]
}

// hashPrefixes returns the hash prefixes for ended.otherTokens: the family secret, then the current access tokens and
// r.replaced, each from newest to oldest. The newest access token is omitted, because it is stored separately.
func (r *row) hashPrefixes() (list []hashPrefix) {
	if r.refreshUntil != 0 {
		list = append(list, hashPrefixOf(&r.family))
	}

	for i := len(r.access.current) - 2; i >= 0 && len(list) < maxHashPrefixes; i-- {
		list = append(list, hashPrefixOf(&r.access.current[i].Hash))
	}

	for i := len(r.replaced) - 1; i >= 0 && len(list) < maxHashPrefixes; i-- {
		list = append(list, r.replaced[i])
	}
	return list
}

// finishRefresh stores the session after one of its refresh tokens was exchanged.
func (r *row) finishRefresh(tx *fsm.Tx, k Key) *RefreshResult {
	r.lastSeen = tx.Now()

	// Never shorten the lifetime: the existing entry in the expiry index would then fire too late.
	r.until = max(r.until, min(tx.Now()+fsm.Time(r.accessTTL), r.refreshUntil))
	r.putChanged(tx, k)
	return &RefreshResult{Verdict: Valid, Until: r.until, RefreshUntil: r.refreshUntil}
}

// endOnReuse ends a session whose refresh token was used again after its grace period, which suggests theft.
func endOnReuse(tx *fsm.Tx, k Key, r *row) (*RefreshResult, error) {
	if err := endSession(tx, k, r, Reused); err != nil {
		return nil, err
	}
	return &RefreshResult{Verdict: ReusedToken}, nil
}

// ReissueRequest issues new tokens to a client that lost the response to a create, refresh or rotate. The original tokens stay
// valid, because the response may have arrived after all.
type ReissueRequest struct {
	Session Key
	// At is when the original command ran. The reissue is rejected if the session's tokens have been exchanged since.
	At      fsm.Time
	Access  Hash
	Refresh Hash // new refresh token of the same family, or zero for none
}

// Append appends the encoding.
func (req *ReissueRequest) Append(dst []byte) []byte {
	dst = binary.AppendVarint(req.Session.Append(dst), int64(req.At))
	return append(append(dst, req.Access[:]...), req.Refresh[:]...)
}

// Decode decodes what Append encoded.
func (req *ReissueRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session, req.At, req.Access, req.Refresh = decodeKey(&d), fsm.Time(d.Varint()), decodeHash(&d), decodeHash(&d)
	return d.Finish("reissue tokens")
}

// FoundResult is the result of commands that change one session. Found is false if there is no such session.
type FoundResult struct{ Found bool }

// Append appends the encoding.
func (r *FoundResult) Append(dst []byte) []byte { return append(dst, wire.Bit(r.Found, 1)) }

// Decode decodes what Append encoded.
func (r *FoundResult) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	r.Found = d.Byte() == 1
	return d.Finish("changed session")
}

func reissue(tx *fsm.Tx, req *ReissueRequest) (*FoundResult, error) {
	r, err := loadSession(tx, req.Session)
	if err != nil || r == nil {
		return &FoundResult{}, err
	}

	withRefresh := req.Refresh != Hash{}
	if withRefresh && r.refreshUntil == 0 {
		return nil, fsm.Errorf(fsm.Conflict, "the session has no refresh tokens")
	}
	if req.At < r.issued {
		return nil, errExchanged
	}
	if findToken(r.access.current, &req.Access) != nil { // a retry of the same command
		return &FoundResult{true}, nil
	}
	if len(r.access.current) >= maxLines || (withRefresh && len(r.refresh.current) >= maxLines) {
		return nil, errTooManyLines
	}

	r.upgradeFormat()
	line := uint32(0)
	if n := len(r.access.current); n > 0 {
		line = r.access.current[n-1].line
	}

	if withRefresh {
		r.lines++
		line = r.lines
		r.refresh.add(req.Refresh, line)
	}

	r.access.add(req.Access, line)
	r.put(tx, req.Session)
	return &FoundResult{true}, nil
}

var (
	errExchanged    = fsm.Errorf(fsm.Conflict, "the tokens were exchanged since")
	errTooManyLines = fsm.Errorf(fsm.Exhausted, "the result was requested %d times: begin another session", maxLines)
)
