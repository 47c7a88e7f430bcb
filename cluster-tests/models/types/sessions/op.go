package sessions

import (
	"fmt"
	"time"
)

// sessionsName is the data type name under which operations on sessions are recorded.
const sessionsName = "sessions"

// Op is the Input of an operation on sessions. The Output is a Response, except for KindWatch.
type Op struct {
	Kind string `json:"kind"`
	User string `json:"user,omitempty"`
	// Session is the id of the session that the operation is about.
	Session string `json:"session,omitempty"`
	// Token is the token that the client presents: an access token, a refresh token, or that of a saved session.
	Token string `json:"token,omitempty"`
	// Refresh is the refresh token that a rotation presents in addition to Token.
	Refresh string `json:"refresh,omitempty"`
	// Login is the name of a login (all sessions that one sign-in created). KindLogin adds the new session to it, and a logout or
	// revocation ends its sessions. Device is the id of the new session's device.
	Login  string `json:"login,omitempty"`
	Device string `json:"device,omitempty"`
	// MaxSessions and MaxDevices are how many sessions and devices the user may have, including the new one; 0 means no
	// limit.
	MaxSessions int `json:"most,omitempty"`
	MaxDevices  int `json:"most_devices,omitempty"`
	// Evict ends the oldest sessions if the user has too many.
	Evict bool `json:"evict,omitempty"`
	// ShortLived is set if the new session expires during the history.
	ShortLived bool `json:"brief,omitempty"`
	// Forged is set if the token was never issued.
	Forged bool `json:"forged,omitempty"`
	// MaxStale is the maximum age that the client allows for a cached response.
	MaxStale time.Duration `json:"stale,omitempty"`
	// Except is the id of a session that KindRevokeUser must not revoke.
	Except string `json:"except,omitempty"`
	// With Everywhere, a logout ends all sessions of the user. With WholeLogin, it ends all sessions of the same login.
	Everywhere bool `json:"everywhere,omitempty"`
	WholeLogin bool `json:"whole_login,omitempty"`
	// Version is the expected version of the attributes in a compare-and-set, or nil for an unconditional write.
	Version *uint32 `json:"version,omitempty"`
	Value   string  `json:"value,omitempty"` // the value to write; unique, so that a read can be traced to its write
}

// DataType implements history.Input.
func (Op) DataType() string { return sessionsName }

// Describe implements history.Input.
func (o Op) Describe() string { return fmt.Sprintf("%s %s %.16s", o.Kind, o.User, o.Session) }

// The kinds of Op.
const (
	KindLogin      = "login"
	KindValidate   = "validate"
	KindRefresh    = "refresh"
	KindRotate     = "rotate"
	KindLogout     = "logout"
	KindRevoke     = "revoke"
	KindRevokeUser = "revoke_user"
	KindSet        = "set_attributes"
	KindErase      = "erase_user"
	KindGet        = "get"
	KindList       = "list"
	KindHistory    = "history"
	KindSave       = "save"
	KindDrop       = "drop"
	KindFind       = "find"
	KindWatch      = "watch" // all events that a watch received during the history; the Output is []WatchedEvent
)

// Response is the result of an operation on sessions. A rejected token is a result rather than an error, and
// Reason says why it was rejected.
type Response struct {
	Session    string        `json:"session,omitempty"`
	Token      string        `json:"token,omitempty"`
	Refresh    string        `json:"refresh,omitempty"`
	Until      int64         `json:"until,omitempty"` // expiry or end time, in Unix milliseconds
	Valid      bool          `json:"valid,omitempty"`
	Reason     string        `json:"reason,omitempty"`
	Age        time.Duration `json:"age,omitempty"`
	EndedCount int           `json:"n,omitempty"` // number of sessions that the operation ended
	Version    uint32        `json:"version,omitempty"`
	Value      string        `json:"value,omitempty"`
	Found      bool          `json:"found,omitempty"`
	// EndReason is why the session has ended, and Device is the device on which it was created.
	EndReason string `json:"ended,omitempty"`
	Device    string `json:"device,omitempty"`
	// SessionIDs lists the sessions that KindList or KindHistory returned. Devices and EndReasons contain each session's device
	// and end reason at the same index.
	SessionIDs []string `json:"list,omitempty"`
	Devices    []string `json:"devices,omitempty"`
	EndReasons []string `json:"ends,omitempty"`
}

// isActive reports whether the response to a KindGet is a session that has not ended.
func (a Response) isActive() bool { return a.Found && a.EndReason == "" }

// Values of Response.Reason that the checks treat specially.
const (
	reasonEnded  = "ended"
	reasonReused = "refresh_reuse"
)
