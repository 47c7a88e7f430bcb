package client

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The names in this file have moved to the packages limits, sessions and conn. They remain here so that existing
// programs still compile. Run go fix ./... to update programs that use them.

// Types that have moved.
type (
	//go:fix inline
	Trace = conn.Trace
	//go:fix inline
	Limits = limits.Limits
	//go:fix inline
	Request = limits.Request
	//go:fix inline
	Decision = limits.Decision
	//go:fix inline
	LimitState = limits.State
	//go:fix inline
	Reservation = limits.Reservation
	//go:fix inline
	Sessions = sessions.Sessions
	//go:fix inline
	Login = sessions.Login
	//go:fix inline
	Tokens = sessions.Tokens
	//go:fix inline
	Session = sessions.Session
	//go:fix inline
	SessionType = sessions.Type
	//go:fix inline
	IPBinding = sessions.IPBinding
	//go:fix inline
	OnLimit = sessions.OnLimit
	//go:fix inline
	Reason = sessions.Reason
	//go:fix inline
	EndReason = sessions.EndReason
	//go:fix inline
	Validation = sessions.Validation
	//go:fix inline
	ValidateOption = sessions.ValidateOption
	//go:fix inline
	LogoutScope = sessions.LogoutScope
	//go:fix inline
	RevokeOption = sessions.RevokeOption
	//go:fix inline
	AttributeChange = sessions.AttributeChange
	//go:fix inline
	Attributes = sessions.Attributes
	//go:fix inline
	Saved = sessions.Saved
	//go:fix inline
	SavedKey = sessions.SavedKey
	//go:fix inline
	SavedSession = sessions.SavedSession
	//go:fix inline
	SessionEvent = sessions.Event
	//go:fix inline
	SessionEventKind = sessions.EventKind
	//go:fix inline
	SessionFilter = sessions.Filter
	//go:fix inline
	Sweep = sessions.Sweep
	//go:fix inline
	SessionStats = sessions.Stats
	//go:fix inline
	SessionPolicy = sessions.Policy
	//go:fix inline
	SignAct = sessions.SignAct
)

// Constants that have moved.
//
//go:fix inline
const (
	Unlimited       = limits.Unlimited
	NoIdleTimeout   = sessions.NoIdleTimeout
	NoLimit         = sessions.NoLimit
	WebSession      = sessions.Web
	MobileSession   = sessions.Mobile
	APISession      = sessions.API
	BindOff         = sessions.BindOff
	BindSubnet      = sessions.BindSubnet
	BindExact       = sessions.BindExact
	RefuseLogin     = sessions.RefuseLogin
	EvictOldest     = sessions.EvictOldest
	ReasonMalformed = sessions.ReasonMalformed
	ReasonForeign   = sessions.ReasonForeign
	ReasonUnknown   = sessions.ReasonUnknown
	ReasonExpired   = sessions.ReasonExpired
	ReasonIdle      = sessions.ReasonIdle
	ReasonRotated   = sessions.ReasonRotated
	ReasonEnded     = sessions.ReasonEnded
	ReasonStepUp    = sessions.ReasonStepUp
	ReasonIP        = sessions.ReasonIP
	ReasonDevice    = sessions.ReasonDevice
	EndedLogout     = sessions.EndedLogout
	EndedRevoked    = sessions.EndedRevoked
	EndedIdle       = sessions.EndedIdle
	EndedExpired    = sessions.EndedExpired
	EndedEvicted    = sessions.EndedEvicted
	EndedReuse      = sessions.EndedReuse
	EndedSuspicious = sessions.EndedSuspicious
	EndedErased     = sessions.EndedErased
	WholeLogin      = sessions.WholeLogin
	Everywhere      = sessions.Everywhere
	EventCreated    = sessions.EventCreated
	EventEnded      = sessions.EventEnded
	EventChanged    = sessions.EventChanged
	EventSuspicious = sessions.EventSuspicious
	EventFollowed   = sessions.EventFollowed
	EventLost       = sessions.EventLost
	SignIgnore      = sessions.SignIgnore
	SignFlag        = sessions.SignFlag
	SignStepUp      = sessions.SignStepUp
	SignRevoke      = sessions.SignRevoke
)

// WithTrace has moved to package conn.
//
//go:fix inline
func WithTrace(ctx context.Context, t *conn.Trace) context.Context { return conn.WithTrace(ctx, t) }

// CheckDevice has moved to package sessions.
//
//go:fix inline
func CheckDevice(device map[string]any) error { return sessions.CheckDevice(device) }

// MaxStale has moved to package sessions.
//
//go:fix inline
func MaxStale(d time.Duration) sessions.ValidateOption { return sessions.MaxStale(d) }

// FromIP has moved to package sessions.
//
//go:fix inline
func FromIP(ip string) sessions.ValidateOption { return sessions.FromIP(ip) }

// OnDevice has moved to package sessions.
//
//go:fix inline
func OnDevice(device map[string]any) sessions.ValidateOption { return sessions.OnDevice(device) }

// WithoutAttributes has moved to package sessions.
//
//go:fix inline
func WithoutAttributes() sessions.ValidateOption { return sessions.WithoutAttributes() }

// Except has moved to package sessions.
//
//go:fix inline
func Except(sessionID string) sessions.RevokeOption { return sessions.Except(sessionID) }

// OfLogin has moved to package sessions.
//
//go:fix inline
func OfLogin(login string) sessions.RevokeOption { return sessions.OfLogin(login) }

// KeyOf has moved to package sessions.
//
//go:fix inline
func KeyOf(token string) sessions.SavedKey { return sessions.KeyOf(token) }

// ParseSavedKey has moved to package sessions.
//
//go:fix inline
func ParseSavedKey(text string) (key sessions.SavedKey, ok bool) { return sessions.ParseSavedKey(text) }
