package sessions

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"net/netip"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

var errSessionID = serve.Invalidf("session_id is not the id of a session")

// planValidate plans the query for a validation. If the token cannot be valid in this cluster, a request in a frame is rejected
// without a query. A gRPC or REST call still queries the shard, for a decoy session, so that response times do not reveal what is
// wrong with the token.
func (s *service) planValidate(req *pb.PresentedToken, w serve.RequestIdentity) (serve.Step, error) {
	var device *structpb.Struct
	if len(req.Device) > 0 {
		device = &structpb.Struct{}
		if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(req.Device, device); err != nil {
			return serve.Step{}, serve.Invalidf("device: %v", err)
		}
	}

	p, err := presentationOf(req.Ip, device)
	if err != nil {
		return serve.Step{}, err
	}

	var rejection *pb.HeldValidation
	token, err := sessiontoken.Parse(req.Token, sessiontoken.Access, s.acceptedTag())
	if err != nil {
		rejection = &pb.HeldValidation{Reason: tokenReason(err)}
		if w.Frame != nil {
			return serve.Step{FastPath: func(serve.StepResult) (proto.Message, error) { return rejection, nil }}, nil
		}
		token = decoyToken(req.Token)
	}

	k := keyOf(token.Session)
	if w.Frame != nil {
		s.uncacheMoved(w.Frame.Shard, k)
	}

	c := sessions.ValidateRequest{Session: k, Token: token.Secret.Hash(), Attributes: !req.WithoutAttributes}
	return serve.Step{
		Slot: k.User.Slot(), Call: call(sessions.OpValidate, &c),
		FastPath: func(r serve.StepResult) (proto.Message, error) {
			if err := r.Err(); err != nil {
				return nil, err
			}
			if rejection != nil {
				return rejection, nil
			}

			var info sessions.Info
			if err := info.Decode(r.Body); err != nil {
				return nil, err
			}

			if allowed, err := s.owns(w.Principal, access.Read, &info); !allowed && info.Verdict != sessions.Superseded { // Superseded carries no profile to authorize
				return &pb.HeldValidation{Reason: verdictReasons[sessions.UnknownToken]}, err
			}
			return s.validationResponse(&info, p, r.ExecutedAt)
		},
	}, nil
}

// decoyToken returns a token to look up in place of an unparsable one. It is deterministic and matches no session, because its
// user key is a hash with no known preimage among user IDs.
func decoyToken(text string) (t sessiontoken.Token) {
	sum := sha256.Sum256([]byte(text[:min(len(text), sessiontoken.MaxText)]))
	copy(t.Session[:], sum[:])
	t.Secret = sum
	return t
}

// presentation is the address and device that presented a token.
type presentation struct {
	ip     netip.Addr
	device []byte // encoded
	hash   uint64 // deviceHash of the device, or 0 if there is none
}

// presentationOf parses a request's address and device, either of which may be empty. It validates both, because they may be stored
// in the session's profile.
func presentationOf(ip string, device *structpb.Struct) (_ *presentation, err error) {
	p := &presentation{}
	if ip != "" {
		if p.ip, err = parseIP(ip); err != nil {
			return nil, err
		}
	}

	if len(device.GetFields()) == 0 {
		return p, nil
	}
	if err := checkDevice(device); err != nil {
		return nil, err
	}

	p.hash = deviceHash(device)
	p.device, err = encodeDevice(device)
	return p, err
}

// validationResponse builds the validation response from the shard's result and the request's address and device.
func (s *service) validationResponse(info *sessions.Info, p *presentation, now fsm.Time) (*pb.HeldValidation, error) {
	buf := &struct { // one allocation for all three
		resp    pb.HeldValidation
		session pb.HeldSession
		profile pb.SessionProfile
	}{}

	m := &buf.resp
	profile := &buf.profile
	if info.Verdict == sessions.UnknownToken || info.Verdict == sessions.Superseded {
		m.Reason = verdictReasons[info.Verdict]
		return m, nil // without a current token, the client must not see the session
	}

	m.Session = &buf.session
	if err := s.fillFramed(m.Session, info); err != nil {
		return nil, err
	}

	if info.Verdict != sessions.Valid {
		m.Reason = verdictReasons[info.Verdict]
		return m, nil
	}

	err := codec.Unmarshal(m.Session.Profile, profile)
	if err != nil {
		return nil, err
	}

	if m.Reason, err = s.assessRisk(info, profile, p, now); err != nil {
		return nil, err
	}
	if m.Valid = m.Reason == ""; m.Valid {
		s.activity.recordUse(info, now)
	}
	return m, nil
}

// framedSession returns a session in the form used in SDK frames (pb.HeldSession).
func (s *service) framedSession(info *sessions.Info) (*pb.HeldSession, error) {
	m := &pb.HeldSession{}
	return m, s.fillFramed(m, info)
}

// fillFramed fills m from info, decrypting the profile and the attributes.
func (s *service) fillFramed(m *pb.HeldSession, info *sessions.Info) error {
	m.SessionId = info.Session.Append(make([]byte, 0, sessions.KeyBytes))
	m.Type = kinds[info.Kind].name
	m.CreatedAtMs = int64(info.Created)
	m.LastSeenAtMs = int64(info.LastSeen)
	m.ExpiresAtMs = int64(info.Until)
	m.RefreshExpiresAtMs = int64(info.RefreshUntil)
	m.IdleTimeoutMs = info.IdleTimeout
	m.Flagged = info.Flagged
	m.StepUpRequired = info.StepUp
	m.AttributesVersion = uint32(info.Version)

	if info.Verdict == sessions.Ended {
		m.Ended = info.Reason.String()
		m.EndedAtMs = int64(info.Until)
		m.ExpiresAtMs = 0
	}

	var err error
	if m.Profile, err = s.decrypt(info.Profile, info.Session.User, profilePart); err != nil {
		return err
	}

	m.Attributes, err = s.decrypt(info.Attributes, info.Session.User, attributesPart)
	return err
}

// apiSession converts a session from the form used in SDK frames to the gRPC and REST form.
func apiSession(h *pb.HeldSession) (*pb.Session, error) {
	if h == nil {
		return nil, nil
	}

	var p pb.SessionProfile
	if err := codec.Unmarshal(h.Profile, &p); err != nil {
		return nil, err
	}

	id := sessiontoken.ID(h.SessionId)
	m := &pb.Session{
		SessionId: id.String(), UserId: p.UserId, Type: h.Type, CreatedAt: serve.Timestamp(fsm.Time(h.CreatedAtMs)),
		LastSeenAt: serve.Timestamp(fsm.Time(h.LastSeenAtMs)), ExpiresAt: serve.Timestamp(fsm.Time(h.ExpiresAtMs)),
		RefreshExpiresAt: serve.Timestamp(fsm.Time(h.RefreshExpiresAtMs)), Ip: p.Ip, OtherIp: p.OtherIp, IpBinding: p.IpBinding,
		DeviceBinding: p.DeviceBinding, Login: p.Login, Service: p.Service, Impersonator: p.Impersonator, Flagged: h.Flagged,
		StepUpRequired: h.StepUpRequired, AttributesVersion: h.AttributesVersion, IdleTimeout: float64(h.IdleTimeoutMs) / 1000,
		LoginIp: p.LoginIp, Ended: h.Ended, EndedAt: serve.Timestamp(fsm.Time(h.EndedAtMs)),
	}

	for _, part := range [...]struct {
		encoded []byte
		to      **structpb.Struct
	}{{p.Device, &m.Device}, {p.LoginDevice, &m.LoginDevice}, {h.Attributes, &m.Attributes}} {
		if len(part.encoded) == 0 {
			continue
		}
		*part.to = &structpb.Struct{}
		if err := proto.Unmarshal(part.encoded, *part.to); err != nil {
			return nil, err
		}
	}

	return m, nil
}

// planGet plans the query for a session.
func (s *service) planGet(req *pb.GetSessionRequest, w serve.RequestIdentity) (serve.Step, error) {
	id, err := sessiontoken.ParseID(req.SessionId)
	if err != nil {
		return serve.Step{}, errSessionID
	}

	get := call(sessions.OpGet, &sessions.GetRequest{Session: keyOf(id)})
	return stepTo(id.Slot(), get, func(info *sessions.Info) (proto.Message, error) {
		if allowed, err := s.owns(w.Principal, access.Read, info); !allowed {
			return nil, cmp.Or(err, errNoSession)
		}
		return s.framedSession(info)
	}), nil
}

func (s *service) listStep(user sessions.UserKey, op uint8) serve.Step {
	return stepTo(user.Slot(), call(op, &sessions.ListRequest{User: user}), func(list *sessions.InfoPage) (_ proto.Message, err error) {
		m := &pb.HeldSessions{Sessions: make([]*pb.HeldSession, len(list.List))}
		for i := range list.List {
			if m.Sessions[i], err = s.listedSession(&list.List[i]); err != nil {
				return nil, err
			}
		}
		return m, nil
	})
}

// listedSession is like framedSession, for lists and searches. If the session's data cannot be decrypted, the session is returned
// without it rather than omitted, because it can still be revoked.
func (s *service) listedSession(info *sessions.Info) (*pb.HeldSession, error) {
	m, err := s.framedSession(info)
	if errors.Is(err, fieldcrypt.ErrUnreadable) {
		info.Profile = nil
		info.Attributes = nil
		return s.framedSession(info)
	}
	return m, err
}

// revokeStep returns a step for a command that revokes sessions.
func revokeStep(slot uint16, call fsm.Call) serve.Step {
	return stepTo(slot, call, func(c *sessions.Count) (proto.Message, error) { return &pb.RevokedSessions{Revoked: c.N}, nil })
}

func (s *service) planRevoke(req *pb.RevokeSessionRequest, w serve.RequestIdentity) (serve.Step, error) {
	id, err := sessiontoken.ParseID(req.SessionId)
	if err != nil {
		return serve.Step{}, errSessionID
	}

	return s.planWrite(w, keyOf(id), func(k sessions.Key) serve.Step {
		cmd := sessions.RevokeRequest{Reason: sessions.Revoked, Sessions: []sessions.Key{k}}
		return revokeStep(id.Slot(), call(sessions.OpRevoke, &cmd))
	}), nil
}

func planRevokeUser(req *pb.RevokeUserRequest, _ serve.RequestIdentity) (serve.Step, error) {
	if err := check.StoredUserID(req.UserId); err != nil {
		return serve.Step{}, err
	}

	cmd := sessions.RevokeUserRequest{User: userKey(req.UserId), Reason: sessions.Revoked, Login: nameHash(req.Login)}
	if req.Except != "" {
		id, err := sessiontoken.ParseID(req.Except)
		if err != nil {
			return serve.Step{}, errSessionID
		}

		k := keyOf(id)
		if k.User != cmd.User {
			return serve.Step{}, serve.Invalidf("except is a session of another user")
		}
		cmd.Except = k.Number
	}

	return revokeStep(cmd.User.Slot(), call(sessions.OpRevokeUser, &cmd)), nil
}

func planErase(req *pb.EraseUserRequest, _ serve.RequestIdentity) (serve.Step, error) {
	if err := check.StoredUserID(req.UserId); err != nil {
		return serve.Step{}, err
	}
	return eraseStep(userKey(req.UserId)), nil
}

func eraseStep(user sessions.UserKey) serve.Step {
	return revokeStep(user.Slot(), call(sessions.OpPurgeUser, &sessions.PurgeUserRequest{User: user}))
}

// planClearFlag plans the command that clears a session's "suspicious" flag.
func (s *service) planClearFlag(req *pb.ClearSessionFlagRequest, w serve.RequestIdentity) (serve.Step, error) {
	return s.planWriteLive(w, req.SessionId, &pb.ClearSessionFlagResponse{}, func(k sessions.Key) fsm.Call {
		return call(sessions.OpAmend, &sessions.AmendRequest{Session: k, Unflag: true})
	})
}

// planWriteLive plans a command on one session. The step returns resp on success, and errNoSession if the session has ended.
func (s *service) planWriteLive(w serve.RequestIdentity, sessionID string, resp proto.Message, command func(sessions.Key) fsm.Call) (serve.Step, error) {
	id, err := sessiontoken.ParseID(sessionID)
	if err != nil {
		return serve.Step{}, errSessionID
	}

	return s.planWrite(w, keyOf(id), func(k sessions.Key) serve.Step {
		return stepTo(id.Slot(), command(k), func(done *sessions.FoundResult) (proto.Message, error) {
			if !done.Found {
				return nil, errNoSession
			}
			return resp, nil
		})
	}), nil
}

// planLogout plans the command that revokes the session to which a token belongs.
func (s *service) planLogout(req *pb.LogoutRequest, w serve.RequestIdentity) (serve.Step, error) {
	token, err := sessiontoken.ParseAny(cmp.Or(req.RefreshToken, req.Token), s.acceptedTag())
	if err != nil {
		return serve.Step{}, rejectToken(tokenReason(err))
	}

	if req.Token != "" && req.RefreshToken != "" {
		other, err := sessiontoken.ParseAny(req.Token, s.acceptedTag())
		if err != nil || other.Session != token.Session {
			return serve.Step{}, serve.Invalidf("token and refresh_token belong to different sessions: send only one of them")
		}
	}

	return s.planWrite(w, keyOf(token.Session), func(k sessions.Key) serve.Step {
		cmd := sessions.LogoutRequest{Session: k, Token: token.Secret.Hash(), Root: s.rootOf(&token)}
		if token.Kind == sessiontoken.Refresh {
			cmd.Token = token.Family.Hash()
		}

		switch {
		case req.Everywhere:
			cmd.Scope = sessions.Everywhere
		case req.WholeLogin:
			cmd.Scope = sessions.WholeLogin
		}

		return stepTo(token.Session.Slot(), call(sessions.OpLogout, &cmd), func(done *sessions.LogoutResult) (proto.Message, error) {
			if done.Verdict == sessions.UnknownToken || done.Verdict == sessions.Superseded {
				return nil, rejectToken(verdictReasons[done.Verdict])
			}
			return &pb.RevokedSessions{Revoked: done.Ended.N}, nil
		})
	}), nil
}
