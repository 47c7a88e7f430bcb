package sessions

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/api/apierror"
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// Type is the type of a session. Each type has a Policy with the defaults for its sessions.
type Type string

// The session types.
const (
	Web    Type = "web"
	Mobile Type = "mobile"
	API    Type = "api"
)

// IPBinding says whether a session is bound to the IP address of its login.
type IPBinding string

// The values of IPBinding.
const (
	BindOff    IPBinding = "off"    // valid from any address
	BindSubnet IPBinding = "subnet" // valid from the subnet of the login
	BindExact  IPBinding = "exact"  // valid from the address of the login
)

// OnLimit says what happens when a login exceeds the maximum number of sessions or devices of a user.
type OnLimit string

// The values of OnLimit.
const (
	RejectLogin OnLimit = "refuse"       // the login fails with a client.ErrExhausted
	EvictOldest OnLimit = "evict_oldest" // the user's oldest sessions end
)

// Reason says why a token is not valid.
type Reason string

// The reasons why a token is not valid.
const (
	ReasonMalformed Reason = "malformed"        // not a token, or an incomplete one
	ReasonForeign   Reason = "foreign"          // from another cluster or, with package httpsession, for another service
	ReasonUnknown   Reason = "unknown"          // the session does not exist, or ended long ago
	ReasonExpired   Reason = "expired"          // the absolute timeout has passed
	ReasonIdle      Reason = "idle"             // the session was not used for too long
	ReasonRotated   Reason = "rotated"          // exchanged for a newer token
	ReasonEnded     Reason = "ended"            // the session has ended; see Session.Ended
	ReasonStepUp    Reason = "step_up_required" // the user must authenticate again
	ReasonIP        Reason = "ip_mismatch"      // presented from an address that the session is not bound to
	ReasonDevice    Reason = "device_mismatch"  // presented on a device that the session is not bound to
	ReasonReuse     Reason = "refresh_reuse"    // a replaced refresh token was used again, which revoked the session
)

// ReasonOf returns why [Service.Refresh], [Service.Rotate] or [Service.Logout] rejected a token. It returns "" for other errors.
func ReasonOf(err error) Reason {
	rejection, ok := errors.AsType[*apierror.Error](err)
	if !ok || !errors.Is(rejection.Kind, conn.ErrToken) {
		return ""
	}
	return Reason(rejection.Message) // the protocol defines the message of this error to be the reason
}

// EndReason says why a session ended.
type EndReason string

// The reasons why a session ended.
const (
	EndedLogout     EndReason = "logged_out"    // the user logged out
	EndedRevoked    EndReason = "revoked"       // revoked by Revoke, RevokeUser or RevokeMatching
	EndedIdle       EndReason = "idle"          // not used for too long
	EndedExpired    EndReason = "expired"       // the absolute timeout has passed
	EndedEvicted    EndReason = "evicted"       // replaced by a newer session; see OnLimit
	EndedReuse      EndReason = "refresh_reuse" // an exchanged refresh token was used again, so it was probably stolen
	EndedSuspicious EndReason = "suspicious"    // revoked because of a risk signal; see Policy
	EndedErased     EndReason = "erased"        // all data of the user was deleted
)

// NoIdleTimeout disables the idle timeout. The session lasts until its absolute timeout.
const NoIdleTimeout time.Duration = -1

// NoLimit disables a limit on sessions or devices. The built-in maximum of the cluster still applies.
const NoLimit = -1

// limitToProto converts a session or device limit to its wire form: 0 (the default) becomes nil, and NoLimit becomes 0.
func limitToProto(n int) *uint32 {
	if n == 0 {
		return nil
	}
	return new(uint32(max(n, 0)))
}

// timeoutToProto converts a timeout to its wire form, in seconds: 0 (the default) becomes nil.
func timeoutToProto(name string, d time.Duration) (*float64, error) {
	switch {
	case d == 0:
		return nil, nil
	case d < 0:
		return nil, fmt.Errorf("%w: %s is %v, but must not be negative", conn.ErrInvalid, name, d)
	}
	return new(conn.FloatSeconds(d)), nil
}

// idleTimeoutToProto is like timeoutToProto, but also accepts NoIdleTimeout, which becomes 0.
func idleTimeoutToProto(d time.Duration) (*float64, error) {
	if d == NoIdleTimeout {
		return new(0.0), nil
	}
	return timeoutToProto("IdleTimeout", d)
}

// CreateOptions are the options of [Service.Create]. Timeouts, limits and IPBinding default to the [Policy] of the session's type.
// Timeouts are from 1 second to 400 days. Unless its policy was changed, a [Web] session ends after 30 minutes without use, or after
// 12 hours.
type CreateOptions struct {
	// Type is [Web] by default.
	Type Type
	// IP is the user's address, without a port.
	IP string
	// Device describes the device. Values must be of the types that encoding/json decodes into. The device is identified by the
	// string under the key "fingerprint" or, if that key is absent, under the key "id". Check data from a browser with
	// [CheckDevice] first.
	Device map[string]any
	// Attributes are the application's data: up to 64 values of the types that encoding/json decodes into, and 16 KiB in total.
	Attributes map[string]any

	// IdleTimeout ends the session if it is not used for this long. It may be [NoIdleTimeout]. Not every use is recorded, so the
	// session can end early, by up to 1/16 of the timeout and at most a minute.
	IdleTimeout time.Duration
	// AbsoluteTimeout is the longest time for which the access token is valid.
	AbsoluteTimeout time.Duration
	// RememberMe also creates a refresh token, which is valid for RefreshTimeout.
	RememberMe     bool
	RefreshTimeout time.Duration

	// IPBinding and DeviceBinding make the session valid only from IP and on Device.
	IPBinding     IPBinding
	DeviceBinding bool

	// Login is an id shared by the sessions of one single sign-on. Service is the service that this session belongs to.
	Login   string
	Service string
	// Impersonator identifies the person who is acting as the user, such as a support agent.
	Impersonator string

	// MaxSessions and MaxDevices limit the number of sessions and devices of the user, including this one. Each may be [NoLimit].
	MaxSessions int
	MaxDevices  int
	// OnLimit says what happens when the login exceeds a limit.
	OnLimit OnLimit
}

// createRequest validates the arguments of Create and converts them to a request.
func createRequest(userID string, o CreateOptions) (*pb.CreateSessionRequest, error) {
	err := checkFieldLengths(
		namedField{"user_id", userID}, namedField{"type", string(o.Type)}, namedField{"ip", o.IP},
		namedField{"ip_binding", string(o.IPBinding)}, namedField{"login", o.Login}, namedField{"service", o.Service},
		namedField{"impersonator", o.Impersonator}, namedField{"on_limit", string(o.OnLimit)},
	)
	if err != nil {
		return nil, err
	}

	device, err := deviceObject(o.Device)
	if err != nil {
		return nil, err
	}

	attributes, err := attributesObject(o.Attributes)
	if err != nil {
		return nil, err
	}

	idle, idleErr := idleTimeoutToProto(o.IdleTimeout)
	absolute, absoluteErr := timeoutToProto("AbsoluteTimeout", o.AbsoluteTimeout)
	refresh, refreshErr := timeoutToProto("RefreshTimeout", o.RefreshTimeout)
	if err := cmp.Or(idleErr, absoluteErr, refreshErr); err != nil {
		return nil, err
	}

	return &pb.CreateSessionRequest{
		UserId: userID, Type: string(o.Type), Ip: o.IP, Device: device, Attributes: attributes,
		IdleTimeout: idle, AbsoluteTimeout: absolute, RememberMe: o.RememberMe, RefreshTimeout: refresh,
		IpBinding: string(o.IPBinding), DeviceBinding: o.DeviceBinding,
		Login: o.Login, Service: o.Service, Impersonator: o.Impersonator,
		MaxSessions: limitToProto(o.MaxSessions), MaxDevices: limitToProto(o.MaxDevices), OnLimit: string(o.OnLimit),
	}, nil
}

// Tokens are the result of Create, Refresh and Rotate. The cluster stores only hashes, so it cannot return the tokens
// again.
type Tokens struct {
	SessionID string
	// Token is the access token.
	Token string
	// RefreshToken is empty unless CreateOptions.RememberMe was set. A rotation returns one only for RotateOptions.RefreshToken.
	RefreshToken string
	// ExpiresAt is when the access token expires. It may become invalid earlier, because of the idle timeout.
	ExpiresAt time.Time
	// RefreshExpiresAt is when the refresh tokens of the session expire. It is zero if the session has none.
	RefreshExpiresAt time.Time
	// Evicted is the number of older sessions that were evicted to make room for this one; see OnLimit.
	Evicted int
}

func tokens(m *pb.SessionTokens) Tokens {
	return Tokens{
		SessionID: m.SessionId, Token: m.Token, RefreshToken: m.GetRefreshToken(), ExpiresAt: conn.TimeOf(m.ExpiresAt),
		RefreshExpiresAt: conn.TimeOf(m.RefreshExpiresAt), Evicted: int(m.Evicted),
	}
}

// Session describes a session. Fields without a comment are those of [CreateOptions].
type Session struct {
	ID, UserID string
	Type       Type
	CreatedAt  time.Time
	// LastSeenAt is the last recorded use of the session. Not every use is recorded.
	LastSeenAt time.Time
	// ExpiresAt is when the session ends if it is not used again.
	ExpiresAt time.Time
	// RefreshExpiresAt is when the refresh tokens expire. It is zero if the session has none.
	RefreshExpiresAt time.Time
	IdleTimeout      time.Duration // 0 for none
	Device           map[string]any
	IP               string
	// OtherIP is the user's second address, if the user has both IPv4 and IPv6.
	OtherIP string
	// LoginIP and LoginDevice are empty unless the session has moved to another address or device since its login.
	LoginIP        string
	LoginDevice    map[string]any
	IPBinding      IPBinding
	DeviceBinding  bool
	Login, Service string
	Impersonator   string
	// Flagged is set by a risk signal, and stays set until ClearFlag is called or the user reauthenticates. If StepUpRequired is
	// set, the session is invalid until the user reauthenticates.
	Flagged, StepUpRequired bool
	Attributes              map[string]any
	// AttributesVersion changes with every change of the attributes. It is 0 if there are none.
	AttributesVersion uint32
	// Ended and EndedAt say why and when the session ended. They are zero while it is active.
	Ended   EndReason
	EndedAt time.Time
}

// session decodes a session. The result does not share memory with the frame that contains m.
func session(m *pb.HeldSession) (*Session, error) {
	if m == nil {
		return nil, nil
	}

	var id sessiontoken.ID
	if copy(id[:], m.SessionId) != len(id) || len(m.SessionId) != len(id) {
		return nil, fmt.Errorf("%w: invalid response: a session id of %d bytes", conn.ErrInternal, len(m.SessionId))
	}

	p := pb.SessionProfileFromVTPool() // safe to recycle: the strings that s takes from p point into the clone below, not into p
	defer p.ReturnToVTPool()

	if err := codec.Unmarshal(slices.Clone(m.Profile), p); err != nil {
		return nil, fmt.Errorf("%w: invalid response: %w", conn.ErrInternal, err)
	}

	s := &Session{
		ID: id.String(), UserID: p.UserId, Type: internType(m.Type), CreatedAt: shardTime(m.CreatedAtMs),
		LastSeenAt: shardTime(m.LastSeenAtMs), ExpiresAt: shardTime(m.ExpiresAtMs), RefreshExpiresAt: shardTime(m.RefreshExpiresAtMs),
		IdleTimeout: time.Duration(m.IdleTimeoutMs) * time.Millisecond, IP: p.Ip, OtherIP: p.OtherIp, IPBinding: IPBinding(p.IpBinding),
		DeviceBinding: p.DeviceBinding, Login: p.Login, Service: p.Service, Impersonator: p.Impersonator, Flagged: m.Flagged,
		StepUpRequired: m.StepUpRequired, AttributesVersion: m.AttributesVersion, Ended: EndReason(strings.Clone(m.Ended)),
		EndedAt: shardTime(m.EndedAtMs), LoginIP: p.LoginIp,
	}

	var err error
	if s.Device, err = decodeObject(p.Device); err != nil {
		return nil, err
	}

	if s.LoginDevice, err = decodeObject(p.LoginDevice); err != nil {
		return nil, err
	}

	s.Attributes, err = decodeObject(m.Attributes)
	return s, err
}

// internType converts a name to a Type. It does not allocate for known types.
func internType(name string) Type {
	for _, t := range [...]Type{Web, Mobile, API} {
		if name == string(t) {
			return t
		}
	}
	return Type(strings.Clone(name))
}

// shardTime converts a shard time in milliseconds. 0 becomes the zero time.
func shardTime(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}
