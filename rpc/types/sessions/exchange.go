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

// replace executes a command that reissues tokens after a lost response. If the session has since ended, the new tokens are
// invalid, just as the lost ones would be. That is not an error, because the original command succeeded.
func (s *service) replace(ctx context.Context, k sessions.Key, call fsm.Call) error {
	if _, err := s.do(ctx, k.User.Slot(), call); err != nil {
		return fmt.Errorf("%w: the response was lost, and new tokens could not be issued: %w", fsm.ErrOutcomeUnknown, err)
	}
	return nil
}

// tokenReasons maps the errors of package sessiontoken to API reasons.
var tokenReasons = []struct {
	err    error
	reason string
}{
	{sessiontoken.ErrMalformed, "malformed"}, {sessiontoken.ErrKind, "malformed"}, {sessiontoken.ErrForeign, "foreign"},
}

func tokenReason(err error) string {
	for _, r := range tokenReasons {
		if errors.Is(err, r.err) {
			return r.reason
		}
	}
	return "malformed"
}

var verdictReasons = [...]string{
	sessions.UnknownToken: "unknown", sessions.Ended: "ended", sessions.IdleTooLong: "idle", sessions.TimeOver: "expired",
	sessions.RotatedAway: "rotated", sessions.StepUp: "step_up_required", sessions.ReusedToken: "refresh_reuse",
}

// rejectToken returns the error for a token that is not valid.
func rejectToken(reason string) error {
	return serve.Errorf(serve.TokenRejected, "token not accepted: %s", reason)
}

// planRefresh plans the exchange of a refresh token.
func (s *service) planRefresh(req *pb.RefreshSessionRequest, w serve.Who) (serve.Step, error) {
	old, err := sessiontoken.Parse(req.RefreshToken, sessiontoken.Refresh, s.acceptedTag())
	if err != nil {
		return serve.Step{}, rejectToken(tokenReason(err))
	}

	p, err := presentationOf(req.Ip, req.Device)
	if err != nil {
		return serve.Step{}, err
	}

	token := sessions.ValidateRequest{Session: keyOf(old.Session), Token: old.Family.Hash(), Family: true}
	return s.planExchange(req, w, token, p, false, func(k sessions.Key, _ []byte) serve.Step {
		t := tokens{cluster: old.Cluster, access: secret(), refresh: secret(), family: old.Family, hasRefresh: true}
		c := sessions.RefreshRequest{
			Session: k, Family: old.Family.Hash(), Token: old.Secret.Hash(), Access: t.access.Hash(), Next: t.refresh.Hash(),
		}
		c.Grace = s.policies.graces()

		again := func(_ *tokens, _ sessions.Key, at fsm.Time) fsm.Call {
			c.Again = at
			return call(sessions.OpRefresh, &c)
		}
		return s.exchange(c.Session, call(sessions.OpRefresh, &c), t, again)
	}), nil
}

// planRotate plans the exchange of an access token.
func (s *service) planRotate(req *pb.RotateSessionRequest, w serve.Who) (serve.Step, error) {
	old, err := sessiontoken.Parse(req.Token, sessiontoken.Access, s.acceptedTag())
	if err != nil {
		return serve.Step{}, rejectToken(tokenReason(err))
	}

	p, err := presentationOf(req.Ip, req.Device)
	if err != nil {
		return serve.Step{}, err
	}

	token := sessions.ValidateRequest{Session: keyOf(old.Session), Token: old.Secret.Hash()}
	return s.planExchange(req, w, token, p, req.StepUpDone, func(k sessions.Key, moved []byte) serve.Step {
		t := tokens{cluster: old.Cluster, access: secret()}
		c := sessions.RotateRequest{Session: k, Token: old.Secret.Hash(), Access: t.access.Hash(), Proved: req.StepUpDone}
		if serve.AllHaveLevel(s.node, fsm.RulesLevel) {
			t.refresh, t.family, t.hasRefresh = secret(), s.familyOf(w, k.User), true
			c.Refresh, c.Family = t.refresh.Hash(), t.family.Hash()
		}

		if moved != nil {
			c.Profile = moved
			c.Device = p.hash
		}
		return s.exchange(c.Session, call(sessions.OpRotate, &c), t, (*tokens).reissue)
	}), nil
}

// planExchange plans a token exchange like planWrite, but first checks the client's address and device p against the session's
// bindings and risk policy. The check is skipped if p is empty. If proved is set, the user has reauthenticated, and plan receives
// the encrypted profile updated with p.
func (s *service) planExchange(req proto.Message, w serve.Who, token sessions.ValidateRequest, p *presentation, proved bool,
	plan func(k sessions.Key, moved []byte) serve.Step,
) serve.Step {
	if !p.ip.IsValid() && p.hash == 0 {
		return s.planWrite(req, w, token.Session, func(k sessions.Key) serve.Step { return plan(k, nil) })
	}

	return serve.Step{Slot: token.Session.User.Slot(), Complete: func(ctx context.Context, _ serve.Done) (_ proto.Message, err error) {
		repeated := w.Frame != nil || w.Key != ""
		if token.Session, err = s.authorizeWrite(ctx, token.Session, repeated); err != nil {
			return nil, err
		}

		moved, err := s.checkPresentation(ctx, &token, p, proved)
		if err != nil && repeated && serve.KindOf(err) != serve.TokenRejected {
			return nil, fmt.Errorf("%w: read the session: %w", fsm.ErrOutcomeUnknown, err)
		}
		if err != nil {
			return nil, err
		}
		if w.Frame != nil {
			ctx = serve.WithWho(ctx, w)
		}

		return serve.Run(ctx, s.node, req, plan(token.Session, moved), sessions.TypeID)
	}}
}

// checkPresentation checks p against the session's bindings and risk policy. After a step-up, it returns the updated, encrypted profile.
func (s *service) checkPresentation(ctx context.Context, token *sessions.ValidateRequest, p *presentation, proved bool) (moved []byte, _ error) {
	shard, err := serve.ShardAt(s.node, token.Session.User.Slot())
	if err != nil {
		return nil, err
	}

	results, applied, err := s.node.Query(ctx, shard, []fsm.Call{call(sessions.OpValidate, token)})
	if err != nil {
		return nil, err
	}

	var i sessions.Info
	if err := cmp.Or(results[0].Err(), i.Decode(results[0].Body)); err != nil {
		return nil, err
	}
	if i.Verdict != sessions.Valid && i.Verdict != sessions.StepUp {
		return nil, nil // the command rejects the token, so a forged one reveals nothing about the bindings
	}

	profile := &pb.SessionProfile{}
	switch err := s.decryptInto(i.Profile, token.Session.User, profilePart, profile); {
	case err != nil:
		return nil, err
	case p.ip.IsValid() && !boundIPAllows(profile, p.ip):
		return nil, rejectToken(reasonIP)
	case p.hash != 0 && !boundDeviceAllows(profile, p.hash):
		return nil, rejectToken(reasonDevice)
	case proved:
		return s.updatedProfile(token.Session, profile, p), nil
	case i.StepUp:
		return nil, nil
	}

	// A required step-up does not block the exchange, because the user needs a current token to complete it.
	reason, err := s.assessRisk(&i, profile, p, applied.Time)
	if reason == verdictReasons[sessions.Ended] {
		return nil, rejectToken(reason)
	}
	return nil, err
}

// exchange returns the step that exchanges a session's tokens for t. If the request is a retry after a lost response, again
// supplies the command that issues t in place of the lost tokens.
func (s *service) exchange(k sessions.Key, call fsm.Call, t tokens, again func(*tokens, sessions.Key, fsm.Time) fsm.Call) serve.Step {
	decode := func(r serve.Done) (*sessions.RefreshResult, error) {
		if err := r.Err(); err != nil {
			return nil, err
		}

		var made sessions.RefreshResult
		if err := made.Decode(r.Body); err != nil {
			return nil, err
		}
		if made.Verdict != sessions.Valid {
			return nil, rejectToken(verdictReasons[made.Verdict])
		}

		t.hasRefresh = t.hasRefresh && made.RefreshUntil != 0
		return &made, nil
	}

	return serve.Step{
		Slot: k.User.Slot(), Call: call,
		Finish: func(r serve.Done) (proto.Message, error) {
			made, err := decode(r)
			if err != nil {
				return nil, err
			}
			return t.message(k, made.Until, made.RefreshUntil), nil
		},
		Complete: func(ctx context.Context, r serve.Done) (proto.Message, error) {
			made, err := decode(r)
			if err != nil {
				return nil, err
			}

			if err := s.replace(ctx, k, again(&t, k, r.At)); err != nil {
				return nil, err
			}
			return t.message(k, made.Until, made.RefreshUntil), nil
		},
	}
}

// familyOf derives the family secret that all refresh tokens of a session share. A retry derives the same secret. The derivation
// is keyed with a cluster secret, because clients choose their own request identities.
func (s *service) familyOf(w serve.Who, user sessions.UserKey) sessiontoken.Secret {
	identity := identityOf(w)
	if !serve.AllHaveLevel(s.node, fsm.RulesLevel) { // the retry may reach a node that runs an older binary
		return identity
	}

	mac := hmac.New(sha256.New, []byte(s.node.JoinSecret()))
	mac.Write(slices.Concat([]byte("holdfast refresh family"), user[:], identity[:]))
	return sessiontoken.Secret(mac.Sum(nil))
}

// identityOf returns a hash that is the same for a request and its retries, or random bytes if the request has no idempotency key
// or frame identity.
func identityOf(w serve.Who) (s sessiontoken.Secret) {
	switch {
	case w.Frame != nil:
		h := sha256.New()
		h.Write([]byte("holdfast refresh family"))
		h.Write(w.Frame.Client)
		var b [16]byte
		binary.BigEndian.PutUint32(b[:], w.Frame.Shard)
		binary.BigEndian.PutUint64(b[4:], w.Frame.Seq)
		binary.BigEndian.PutUint32(b[12:], uint32(w.Index))
		h.Write(b[:])
		h.Sum(s[:0])
		return s
	case w.Key != "":
		return sha256.Sum256([]byte("holdfast refresh family of key " + w.Key))
	}

	return secret()
}
