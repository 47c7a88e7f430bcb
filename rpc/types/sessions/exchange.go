package sessions

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// tokens holds the secrets of newly generated tokens.
type tokens struct {
	cluster         sessiontoken.Cluster
	access, refresh sessiontoken.Secret
	family          sessiontoken.Secret
	hasRefresh      bool // whether there is a refresh token
}

// successorsOf generates the secrets of the tokens that are issued in exchange for old.
func successorsOf(old *sessiontoken.Token) tokens {
	return tokens{cluster: old.Cluster, access: old.Secret.Successor(secret()), refresh: old.Secret.Successor(secret())}
}

// rootOf returns the hash of a token's root for a command, or zero if some nodes could not decode a command that has it.
func (s *service) rootOf(token *sessiontoken.Token) sessions.Hash {
	if !serve.AllHaveLevel(s.node, sessions.ProofLevel) {
		return sessions.Hash{}
	}
	return token.Secret.RootHash()
}

// message encodes the tokens of session k as an API response.
func (t *tokens) message(k sessions.Key, until, refreshUntil fsm.Time) *pb.SessionTokens {
	id := idOf(k)
	access := sessiontoken.Token{Kind: sessiontoken.Access, Cluster: t.cluster, Session: id, Secret: t.access}
	m := &pb.SessionTokens{
		SessionId: id.String(), Token: access.String(), ExpiresAt: serve.Timestamp(until), RefreshExpiresAt: serve.Timestamp(refreshUntil),
	}

	if t.hasRefresh {
		refresh := sessiontoken.Token{Kind: sessiontoken.Refresh, Cluster: t.cluster, Session: id, Secret: t.refresh, Family: t.family}
		text := refresh.String()
		m.RefreshToken = &text
	}
	return m
}

// reissue returns the command that issues t in place of tokens whose response was lost. at is when the original command ran.
func (t *tokens) reissue(k sessions.Key, at fsm.Time) fsm.Call {
	req := sessions.ReissueRequest{Session: k, At: at, Access: t.access.Hash()}
	if t.hasRefresh {
		req.Refresh = t.refresh.Hash()
	}
	return call(sessions.OpReissue, &req)
}

// reissueTokens executes a command that reissues tokens after a lost response. If the session has since ended, the new tokens are
// invalid, just as the lost ones would be. That is not an error, because the original command succeeded.
func (s *service) reissueTokens(ctx context.Context, k sessions.Key, call fsm.Call) error {
	_, err := s.do(ctx, k.User.Slot(), call)
	switch {
	case err == nil:
		return nil
	case serve.KindOf(err) == serve.Conflict, serve.KindOf(err) == serve.Exhausted: // no later retry can succeed
		return fsm.Errorf(fsm.Conflict, "the request was executed before, and its tokens cannot be issued again: %v", err)
	}
	return fmt.Errorf("%w: the response was lost, and new tokens could not be issued: %w", fsm.ErrOutcomeUnknown, err)
}

// tokenReason returns the API reason for an error of package sessiontoken.
func tokenReason(err error) string {
	if errors.Is(err, sessiontoken.ErrForeign) {
		return "foreign"
	}
	return "malformed"
}

var verdictReasons = [...]string{
	sessions.UnknownToken: "unknown", sessions.Ended: "ended", sessions.IdleExpired: "idle", sessions.LifetimeExpired: "expired",
	sessions.Superseded: "rotated", sessions.StepUp: "step_up_required", sessions.ReusedToken: "refresh_reuse",
}

// rejectToken returns the error for a token that is not valid.
func rejectToken(reason string) error {
	return serve.Errorf(serve.TokenRejected, "token not accepted: %s", reason)
}

// planRefresh plans the exchange of a refresh token.
func (s *service) planRefresh(req *pb.RefreshSessionRequest, who serve.RequestIdentity) (serve.Step, error) {
	old, err := sessiontoken.Parse(req.RefreshToken, sessiontoken.Refresh, s.acceptedTag())
	if err != nil {
		return serve.Step{}, rejectToken(tokenReason(err))
	}

	p, err := presentationOf(req.Ip, req.Device)
	if err != nil {
		return serve.Step{}, err
	}

	token := sessions.ValidateRequest{Session: keyOf(old.Session), Token: old.Family.Hash(), Family: true}
	return s.planExchange(who, token, &old, p, false, func(k sessions.Key, _ []byte) serve.Step {
		t := successorsOf(&old)
		t.family = old.Family
		t.hasRefresh = true

		cmd := sessions.RefreshRequest{
			Session: k, Family: old.Family.Hash(), Token: old.Secret.Hash(), Access: t.access.Hash(), NextRefresh: t.refresh.Hash(),
			Grace: s.policies.gracePeriods(), Root: s.rootOf(&old),
		}

		retryCall := func(_ *tokens, _ sessions.Key, at fsm.Time) fsm.Call {
			cmd.FirstAttemptAt = at
			return call(sessions.OpRefresh, &cmd)
		}
		return s.exchange(cmd.Session, call(sessions.OpRefresh, &cmd), t, retryCall)
	}), nil
}

// planRotate plans the exchange of an access token and, if the request has one, of a refresh token.
func (s *service) planRotate(req *pb.RotateSessionRequest, who serve.RequestIdentity) (serve.Step, error) {
	old, err := sessiontoken.Parse(req.Token, sessiontoken.Access, s.acceptedTag())
	if err != nil {
		return serve.Step{}, rejectToken(tokenReason(err))
	}

	var oldRefresh *sessiontoken.Token
	if req.RefreshToken != "" {
		oldRefresh = new(sessiontoken.Token)
		if *oldRefresh, err = sessiontoken.Parse(req.RefreshToken, sessiontoken.Refresh, s.acceptedTag()); err != nil {
			return serve.Step{}, rejectToken(tokenReason(err))
		}
		if oldRefresh.Session != old.Session {
			return serve.Step{}, serve.Invalidf("token and refresh_token belong to different sessions")
		}
	}

	p, err := presentationOf(req.Ip, req.Device)
	if err != nil {
		return serve.Step{}, err
	}

	token := sessions.ValidateRequest{Session: keyOf(old.Session), Token: old.Secret.Hash()}
	return s.planExchange(who, token, oldRefresh, p, req.StepUpDone, func(k sessions.Key, newProfile []byte) serve.Step {
		t := successorsOf(&old)
		cmd := sessions.RotateRequest{
			Session: k, Token: old.Secret.Hash(), Access: t.access.Hash(), StepUpDone: req.StepUpDone,
			Root: s.rootOf(&old), Grace: s.policies.gracePeriods(),
		}
		if req.RefreshToken != "" {
			cmd.OldFamily = oldRefresh.Family.Hash()
			cmd.OldRefresh = oldRefresh.Secret.Hash()
		}

		// The shard decides whether the client is entitled to the new refresh token.
		if serve.AllHaveLevel(s.node, fsm.RulesLevel) {
			t.hasRefresh = true
			t.family = s.nextFamily(who, k.User, &old)
			cmd.Family = t.family.Hash()
			cmd.Refresh = t.refresh.Hash()
		}

		if newProfile != nil {
			cmd.Profile = newProfile
			cmd.Device = p.hash
		}
		return s.exchange(cmd.Session, call(sessions.OpRotate, &cmd), t, (*tokens).reissue)
	}), nil
}

// planExchange plans a token exchange. It first checks the client's address and device p against the session's bindings and risk
// policy; if p is empty, it just calls planWrite. If stepUpDone is set, the user has reauthenticated, and plan receives the
// encrypted profile updated with p. refresh is the request's refresh token, or nil.
func (s *service) planExchange(who serve.RequestIdentity, token sessions.ValidateRequest, refresh *sessiontoken.Token, p *presentation,
	stepUpDone bool, plan func(k sessions.Key, newProfile []byte) serve.Step,
) serve.Step {
	if !p.ip.IsValid() && p.hash == 0 {
		return s.planWrite(who, token.Session, func(k sessions.Key) serve.Step { return plan(k, nil) })
	}

	return serve.Step{Slot: token.Session.User.Slot(), SlowPath: func(ctx context.Context, _ serve.StepResult) (_ proto.Message, err error) {
		mayBeRetry := who.Frame != nil || who.Key != ""
		if token.Session, err = s.authorizeWrite(ctx, token.Session, mayBeRetry); err != nil {
			return nil, err
		}

		newProfile, err := s.checkPresentation(ctx, &token, p, stepUpDone)
		if err != nil && refresh != nil && serve.KindOf(err) == serve.TokenRejected {
			return nil, cmp.Or(s.detectReuse(ctx, token.Session, refresh), err)
		}
		if err != nil && mayBeRetry && serve.KindOf(err) != serve.TokenRejected {
			return nil, fmt.Errorf("%w: read the session: %w", fsm.ErrOutcomeUnknown, err)
		}
		if err != nil {
			return nil, err
		}
		return serve.Run(serve.WithIdentity(ctx, who), s.node, plan(token.Session, newProfile), sessions.TypeID)
	}}
}

// detectReuse revokes session k and returns an error if refresh is being reused. It is for requests that are rejected before their
// command runs: a stolen token is most likely to be presented from outside the session's bindings.
func (s *service) detectReuse(ctx context.Context, k sessions.Key, refresh *sessiontoken.Token) error {
	root := s.rootOf(refresh)
	if root == (sessions.Hash{}) {
		return nil
	}

	// A rotation checks its refresh token first, and with a random access token it can have no other effect.
	random := secret()
	cmd := sessions.RotateRequest{
		Session: k, Token: random.Hash(), Family: random.Hash(), Root: root, OldFamily: refresh.Family.Hash(), OldRefresh: refresh.Secret.Hash(),
	}

	// The command has no identity, so that it does not use up the idempotency key of the rejected request.
	body, err := s.do(ctx, k.User.Slot(), call(sessions.OpRotate, &cmd))
	if err != nil {
		return err
	}

	var result sessions.RefreshResult
	if err := result.Decode(body); err != nil {
		return err
	}
	if result.Verdict == sessions.ReusedToken {
		return rejectToken(verdictReasons[result.Verdict])
	}
	return nil
}

// checkPresentation checks p, the client's address and device, against the session's bindings and risk policy. After a step-up
// (reauthentication), it returns the updated, encrypted profile.
func (s *service) checkPresentation(ctx context.Context, token *sessions.ValidateRequest, p *presentation, stepUpDone bool) (newProfile []byte, _ error) {
	shard, err := serve.ShardAt(s.node, token.Session.User.Slot())
	if err != nil {
		return nil, err
	}

	results, applied, err := s.node.Query(ctx, shard, []fsm.Call{call(sessions.OpValidate, token)})
	if err != nil {
		return nil, err
	}

	var info sessions.Info
	if err := cmp.Or(results[0].Err(), info.Decode(results[0].Body)); err != nil {
		return nil, err
	}
	if info.Verdict != sessions.Valid && info.Verdict != sessions.StepUp {
		return nil, nil // let the command reject the token, so that a forged token reveals nothing about the bindings
	}

	profile := &pb.SessionProfile{}
	switch err := s.decryptInto(info.Profile, token.Session.User, profilePart, profile); {
	case err != nil:
		return nil, err
	case p.ip.IsValid() && !boundIPAllows(profile, p.ip):
		return nil, rejectToken(reasonIP)
	case p.hash != 0 && !boundDeviceAllows(profile, p.hash):
		return nil, rejectToken(reasonDevice)
	case stepUpDone:
		return s.updatedProfile(token.Session, profile, p), nil
	case info.StepUp:
		return nil, nil
	}

	// A required step-up does not block the exchange, because the user needs a current token to complete it.
	reason, err := s.assessRisk(&info, profile, p, applied.Time)
	if reason == verdictReasons[sessions.Ended] {
		return nil, rejectToken(reason)
	}
	return nil, err
}

// exchange returns the serve.Step that exchanges a session's tokens for t. If the request is a retry after a lost response, retryCall
// supplies the command that issues t in place of the lost tokens.
func (s *service) exchange(k sessions.Key, call fsm.Call, t tokens, retryCall func(*tokens, sessions.Key, fsm.Time) fsm.Call) serve.Step {
	respond := func(result *sessions.RefreshResult) (proto.Message, error) {
		if result.Verdict != sessions.Valid {
			return nil, rejectToken(verdictReasons[result.Verdict])
		}
		t.hasRefresh = t.hasRefresh && result.RefreshUntil != 0
		return t.message(k, result.Until, result.RefreshUntil), nil
	}

	step := stepTo(k.User.Slot(), call, respond)
	finish := step.FastPath
	step.SlowPath = func(ctx context.Context, r serve.StepResult) (proto.Message, error) {
		resp, err := finish(r)
		if err != nil {
			return nil, err
		}
		if err := s.reissueTokens(ctx, k, retryCall(&t, k, r.ExecutedAt)); err != nil {
			return nil, err
		}
		return resp, nil
	}
	return step
}

// keyedDigest returns the message that stands for a refresh or rotation in its idempotency record. A retry gets new tokens on the
// strength of that record alone, and the record's fingerprint is a fast hash. Without the cluster's secret in it, an attacker could
// craft a request for another session that passes for the retry of the attacker's own.
func (s *service) keyedDigest(req proto.Message, _ string) proto.Message {
	if !serve.AllHaveLevel(s.node, sessions.ProofLevel) { // the retry may reach a node that runs an older binary
		return req
	}

	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil { // the request has text that is not UTF-8, so it is rejected, and no tokens are reissued
		return req
	}

	mac := hmac.New(sha256.New, []byte(s.node.JoinSecret()))
	mac.Write(slices.Concat([]byte("holdfast exchange "), []byte(proto.MessageName(req)), encoded))
	return wrapperspb.Bytes(mac.Sum(nil))
}

// familyOf derives the family secret for the refresh tokens that a request issues. A retry derives the same secret. The derivation
// is keyed with a cluster secret, because clients choose their own request identities.
func (s *service) familyOf(who serve.RequestIdentity, user sessions.UserKey) sessiontoken.Secret {
	identity := identityOf(who)
	if !serve.AllHaveLevel(s.node, fsm.RulesLevel) { // the retry may reach a node that runs an older binary
		return identity
	}

	mac := hmac.New(sha256.New, []byte(s.node.JoinSecret()))
	mac.Write(slices.Concat([]byte("holdfast refresh family"), user[:], identity[:]))
	return sessiontoken.Secret(mac.Sum(nil))
}

// nextFamily derives the family secret for the rotation of the access token old. It differs from the session's previous family even
// if a client uses the same idempotency key for every rotation. Otherwise replaced refresh tokens would be valid during their grace
// period.
func (s *service) nextFamily(who serve.RequestIdentity, user sessions.UserKey, old *sessiontoken.Token) sessiontoken.Secret {
	family := s.familyOf(who, user)
	if !serve.AllHaveLevel(s.node, sessions.ProofLevel) { // the retry may reach a node that runs an older binary
		return family
	}
	return sha256.Sum256(slices.Concat(family[:], old.Secret[:]))
}

// identityOf returns a hash that is the same for a request and its retries, or random bytes if the request has no idempotency key
// or frame identity.
func identityOf(who serve.RequestIdentity) (s sessiontoken.Secret) {
	switch {
	case who.Frame != nil:
		h := sha256.New()
		h.Write([]byte("holdfast refresh family"))
		h.Write(who.Frame.Client)
		var b [16]byte
		binary.BigEndian.PutUint32(b[:], who.Frame.Shard)
		binary.BigEndian.PutUint64(b[4:], who.Frame.Seq)
		binary.BigEndian.PutUint32(b[12:], uint32(who.Index))
		h.Write(b[:])
		h.Sum(s[:0])
		return s
	case who.Key != "":
		return sha256.Sum256([]byte("holdfast refresh family of key " + who.Key))
	}

	return secret()
}
