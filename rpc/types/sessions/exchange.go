package sessions

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// tokens has the secrets of new tokens.
type tokens struct {
	cluster         sessiontoken.Cluster
	access, refresh sessiontoken.Secret
	family          sessiontoken.Secret
	both            bool // whether there is a refresh token
}

func (t *tokens) message(k sessions.Key, until, refreshUntil fsm.Time) *pb.SessionTokens {
	id := idOf(k)
	access := sessiontoken.Token{Kind: sessiontoken.Access, Cluster: t.cluster, Session: id, Secret: t.access}
	m := &pb.SessionTokens{
		SessionId: id.String(), Token: access.String(), ExpiresAt: serve.Timestamp(until), RefreshExpiresAt: serve.Timestamp(refreshUntil),
	}
	if t.both {
		refresh := sessiontoken.Token{Kind: sessiontoken.Refresh, Cluster: t.cluster, Session: id, Secret: t.refresh, Family: t.family}
		text := refresh.String()
		m.RefreshToken = &text
	}
	return m
}

// reissue returns the command that replaces the tokens of a command whose answer was lost. at is the time of that
// command.
func (t *tokens) reissue(k sessions.Key, at fsm.Time) fsm.Call {
	q := sessions.ReissueRequest{Session: k, At: at, Access: t.access.Hash()}
	if t.both {
		q.Refresh = t.refresh.Hash()
	}
	return call(sessions.OpReissue, &q)
}

// replace executes a command that replaces tokens whose answer was lost. If the session has ended since then, the new
// tokens are invalid, like the lost ones would be. This is not an error, because the original command was executed.
func (s *service) replace(ctx context.Context, k sessions.Key, call fsm.Call) error {
	if _, err := s.do(ctx, k.User.Slot(), call); err != nil {
		return fmt.Errorf("%w: the answer was lost, and new tokens could not be issued: %w", fsm.ErrOutcomeUnknown, err)
	}
	return nil
}

// tokenReasons has the reason in the API for each error of package sessiontoken.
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

// refuse returns the error for a token that is not valid.
func refuse(reason string) error {
	return serve.Errorf(serve.TokenRefused, "token not accepted: %s", reason)
}

// planRefresh plans the exchange of a refresh token.
func (s *service) planRefresh(q *pb.RefreshSessionRequest, w serve.Who) (serve.Step, error) {
	old, err := sessiontoken.Parse(q.RefreshToken, sessiontoken.Refresh, s.accepted())
	if err != nil {
		return serve.Step{}, refuse(tokenReason(err))
	}
	return s.changing(q, w, keyOf(old.Session), func(k sessions.Key) serve.Step {
		t := tokens{cluster: old.Cluster, access: secret(), refresh: secret(), family: old.Family, both: true}
		c := sessions.RefreshRequest{
			Session: k, Family: old.Family.Hash(), Token: old.Secret.Hash(), Access: t.access.Hash(), Next: t.refresh.Hash(),
		}
		c.Grace = s.policies.graces()
		again := func(_ sessions.Key, at fsm.Time) fsm.Call {
			c.Again = at
			return call(sessions.OpRefresh, &c)
		}
		return s.exchange(c.Session, call(sessions.OpRefresh, &c), t, again)
	}), nil
}

// planRotate plans the exchange of an access token.
func (s *service) planRotate(q *pb.RotateSessionRequest, w serve.Who) (serve.Step, error) {
	old, err := sessiontoken.Parse(q.Token, sessiontoken.Access, s.accepted())
	if err != nil {
		return serve.Step{}, refuse(tokenReason(err))
	}
	return s.changing(q, w, keyOf(old.Session), func(k sessions.Key) serve.Step {
		t := tokens{cluster: old.Cluster, access: secret()}
		c := sessions.RotateRequest{Session: k, Token: old.Secret.Hash(), Access: t.access.Hash(), Proved: q.StepUpDone}
		return s.exchange(c.Session, call(sessions.OpRotate, &c), t, t.reissue)
	}), nil
}

// exchange returns the step that exchanges tokens of a session for t. If its answer is lost, again returns the command
// that issues t instead of the lost tokens.
func (s *service) exchange(k sessions.Key, call fsm.Call, t tokens, again func(sessions.Key, fsm.Time) fsm.Call) serve.Step {
	decode := func(r serve.Done) (*sessions.RefreshResult, error) {
		if err := r.Err(); err != nil {
			return nil, err
		}
		var made sessions.RefreshResult
		if err := made.Decode(r.Body); err != nil {
			return nil, err
		}
		if made.Verdict != sessions.Valid {
			return nil, refuse(verdictReasons[made.Verdict])
		}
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
			if err := s.replace(ctx, k, again(k, r.At)); err != nil {
				return nil, err
			}
			return t.message(k, made.Until, made.RefreshUntil), nil
		},
	}
}

// familyOf returns the secret that all refresh tokens of a session share. It is derived from the identity of the
// request, so that a repeated request has the same one. This is safe because clients choose random ids and keys.
func familyOf(w serve.Who) (s sessiontoken.Secret) {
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
