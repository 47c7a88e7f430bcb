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
	// Grace is how long the exchanged tokens stay valid.
	Grace GracePeriods
	// FirstAttemptAt is when this refresh was first executed, if the request is a retry after a lost response. Otherwise it is 0.
	FirstAttemptAt fsm.Time
	// Root is the root of Token, which the new tokens share. It requires ProofLevel.
	Root Hash
}

// GracePeriods holds one grace period per Kind, because only the shard knows a session's kind. 0 selects DefaultGrace.
type GracePeriods [numKinds]fsm.Millis

// end returns when a grace period that begins at start ends for a session of the given kind.
func (g *GracePeriods) end(kind Kind, start fsm.Time) fsm.Time {
	return start + fsm.Time(cmp.Or(g[kind-1], DefaultGrace))
}

func (g *GracePeriods) append(dst []byte) []byte {
	for _, grace := range g {
		dst = appendMillis(dst, grace)
	}
	return dst
}

func decodeGracePeriods(d *wire.Decoder) (g GracePeriods) {
	for i := range g {
		g[i] = d.InRange(0, MaxGrace)
	}
	return g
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

	dst = binary.AppendVarint(req.Grace.append(dst), int64(req.FirstAttemptAt))
	if req.Root != (Hash{}) {
		dst = append(dst, req.Root[:]...)
	}
	return dst
}

// hasOptionalFields reports whether Grace, FirstAttemptAt or Root is set. They are encoded only in that case.
func (req *RefreshRequest) hasOptionalFields() bool {
	return req.Grace != GracePeriods{} || req.FirstAttemptAt != 0 || req.Root != Hash{}
}

// Decode decodes what Append encoded.
func (req *RefreshRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Session = decodeKey(&d)
	for _, h := range [...]*Hash{&req.Family, &req.Token, &req.Access, &req.NextRefresh} {
		*h = decodeHash(&d)
	}

	if len(d.Rest()) > 0 {
		req.Grace = decodeGracePeriods(&d)
		req.FirstAttemptAt = fsm.Time(d.Varint())
		if len(d.Rest()) > 0 {
			req.Root = decodeRoot(&d)
		}

		if !req.hasOptionalFields() {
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

// familyVerdict returns the verdict that rejects a refresh token family at time t, or 0 if the family is accepted.
func (r *row) familyVerdict(family *Hash, t fsm.Time) Verdict {
	switch {
	case r.refreshUntil == 0:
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

// refreshVerdict returns the verdict on a refresh token at time t. The token consists of a family secret and its own secret, and root
// is the hash of a root that the client holds. The verdict is ReusedToken for every replaced token whose grace period has ended,
// whether a refresh or a rotation replaced it.
func (r *row) refreshVerdict(family, secret, root *Hash, t fsm.Time) Verdict {
	isCurrentFamily := equalHashes(&r.family, family)
	isKnown := findToken(r.refresh.current, secret) != nil || r.refresh.inGracePeriod(secret, t)

	switch {
	case r.refreshUntil == 0 || (!isCurrentFamily && !r.hasReplaced(family, root)):
		return UnknownToken
	case r.expiryReason(t) != 0:
		return LifetimeExpired
	case !isKnown && !inject.On(inject.AcceptReusedToken):
		return ReusedToken
	case !isCurrentFamily:
		return Superseded
	case t >= r.refreshUntil:
		return LifetimeExpired
	}
	return Valid
}

// legacyRefreshVerdict is refreshVerdict for commands below ProofLevel, for which neither a token from before a rotation nor one
// that a full ring may have dropped counts as reused.
func (r *row) legacyRefreshVerdict(tx *fsm.Tx, req *RefreshRequest) Verdict {
	switch rejection := r.familyVerdict(&req.Family, tx.Now()); {
	case rejection == Superseded && tx.Level() < fsm.RulesLevel:
		return UnknownToken
	case rejection != 0:
		return rejection
	}

	verdict := r.refreshVerdict(&req.Family, &req.Token, &req.Root, tx.Now())
	if verdict == ReusedToken && req.FirstAttemptAt == 0 && r.refresh.mayHaveOverflowed(tx) {
		return Superseded
	}
	return verdict
}

func refresh(tx *fsm.Tx, req *RefreshRequest) (*RefreshResult, error) {
	r, err := loadForExchange(tx, req.Session, &req.Root)
	if err != nil {
		return nil, err
	}
	if r == nil {
		return rejectEnded(tx, req.Session, &req.Family, &req.Root)
	}

	now := tx.Now()
	withProofs := usesProofs(tx, &req.Root)
	var verdict Verdict
	if withProofs {
		verdict = r.refreshVerdict(&req.Family, &req.Token, &req.Root, now)
	} else {
		verdict = r.legacyRefreshVerdict(tx, req)
	}

	// A retry presents the token that its first attempt replaced, which is not reuse. It gets new tokens unless there has been
	// another exchange since.
	if req.FirstAttemptAt != 0 && (verdict == ReusedToken || verdict == Superseded) {
		if !equalHashes(&r.family, &req.Family) || req.FirstAttemptAt < r.issued {
			return nil, errExchanged
		}
		verdict = cmp.Or(r.familyVerdict(&req.Family, now), Valid)
	}

	if verdict == ReusedToken {
		return endOnReuse(tx, req.Session, r)
	}
	if verdict != Valid {
		return &RefreshResult{Verdict: verdict}, nil
	}

	// A retry must not retire the oldest line, which may hold the tokens that the client has received.
	if req.FirstAttemptAt != 0 && len(r.refresh.current) >= maxLines && tx.Level() >= fsm.IdempotencyLevel {
		return nil, errTooManyLines
	}

	r.upgradeFormat()
	if withProofs {
		r.addProof(&req.Root)
	}

	// Pin the expiry of existing tokens, because finishRefresh extends r.until.
	for i := range r.access.current {
		if r.access.current[i].expiry == 0 {
			r.access.current[i].expiry = r.until
		}
		if accessExpiry := r.accessExpiry(); accessExpiry <= now && tx.Level() >= fsm.RulesLevel { // resetting the idle timeout must not revive them
			r.access.current[i].expiry = min(r.access.current[i].expiry, accessExpiry)
		}
	}

	graceEnd := req.Grace.end(r.kind, now)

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

// retireAccess retires access tokens and keeps the hash prefixes of the most recent ones.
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
	if err != nil {
		return nil, err
	}
	if r == nil {
		return &FoundResult{}, nil
	}

	withRefresh := req.Refresh != Hash{}
	if withRefresh && !r.isRefreshable() {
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
	newToken := token{Hash: req.Access}
	if n := len(r.access.current); n > 0 {
		lost := r.access.current[n-1]
		newToken.line = lost.line

		// The token of a rotation can expire before r.until, and repeating the request must not extend it.
		if tx.Level() >= ProofLevel {
			newToken.expiry = lost.expiry
		}
	}

	if withRefresh {
		r.lines++
		newToken.line = r.lines
		r.refresh.add(req.Refresh, newToken.line)
	}

	r.access.current = append(r.access.current, newToken)
	r.put(tx, req.Session)
	return &FoundResult{true}, nil
}

var (
	errExchanged    = fsm.Errorf(fsm.Conflict, "the tokens were exchanged since")
	errTooManyLines = fsm.Errorf(fsm.Exhausted, "the result was requested %d times: begin another session", maxLines)
)
