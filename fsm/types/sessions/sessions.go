// Package sessions is the state machine of user sessions. It stores who is logged in, with which tokens, and until
// when.
//
// All of a user's sessions are in the same shard as the user's record, so revoking all of them or enforcing a limit takes a single
// command. The shard sees only the SHA-256 of a token and the UserKey of a user. Personal data is opaque to the shard; the
// proposing node encrypts it if it has keys.
//
// # Terms
//
//   - A session has short-lived access tokens and, optionally, refresh tokens that a client exchanges for new tokens.
//   - A token family is the set of a session's refresh tokens since its last rotation. They share a secret.
//   - A root is the half of a token's secret that the token passes on when it is exchanged.
//   - A proof is a short hash, usually of a root, by which a session recognizes tokens that it has replaced.
//   - A token line is the chain of tokens that one holder, such as a browser tab, obtains through successive refreshes.
//   - A profile is the encrypted description of a session's user, device and IP address.
//   - A login is a client-chosen name that groups sessions for single logout.
//   - A step-up is a required reauthentication. The session is invalid until the user completes it.
//   - A saved session is an opaque blob that a web framework stores under a token of its own.
//
// # Files
//
// sessions.go has the table of operations, and key.go the key layout. The stored records are in row.go (a session), ring.go (its
// tokens), proof.go (its replaced tokens), legacy.go (the legacy session format), user.go (a user's record), ended.go (the history)
// and counts.go (statistics).
//
// The commands are in create.go, refresh.go, rotate.go, revoke.go, logout.go and change.go, and the queries in query.go. saved.go
// stores the sessions of frameworks that generate their own tokens. outbox.go queues back-channel logout notices. load.go and
// split.go move rows to other shards, and rewind.go adjusts their timestamps.
//
// # Invariants
//
//   - An ended session never becomes valid again. Session numbers are never reused, and only create adds sessions. A saved
//     session that was dropped leaves a tombstone until it would have expired.
//   - A user never has more sessions or devices than the limits in the last successful CreateRequest.
//   - Every token that a session has issued can end it.
//   - An access token is never exchanged for a refresh token, or for an access token that expires later.
//   - If a refresh token is used after the grace period that follows its replacement, its session ends.
package sessions

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the data type's number.
const TypeID = 3

// Operation numbers, used in the log.
const (
	OpCreate        = 1
	OpReissue       = 2
	OpTouch         = 3
	OpRefresh       = 4
	OpRotate        = 5
	OpRevoke        = 6
	OpRevokeUser    = 7
	OpPurgeUser     = 8
	OpSetAttributes = 9
	OpMark          = 10
	OpSave          = 11
	OpDrop          = 12
	OpLogout        = 13
	OpAmend         = 14
	OpSubscribe     = 15
	OpAttempts      = 16
	OpRequireStepUp = 17
	OpTouchSaved    = 18

	OpValidate  = 64
	OpGet       = 65
	OpList      = 66
	OpHistory   = 67
	OpScan      = 68
	OpCounts    = 69
	OpFindSaved = 70
	OpScanSaved = 71
	OpOutboxes  = 72
	OpNotices   = 73
)

// Type returns the data type.
func Type() fsm.Type {
	return fsm.Type{
		ID:   TypeID,
		Name: "session",
		Ops: []fsm.Op{
			fsm.Command(OpCreate, "create", create),
			fsm.Command(OpReissue, "reissue", reissue).Essential(),
			fsm.Command(OpTouch, "touch", touch).Essential(),
			fsm.Command(OpRefresh, "refresh", refresh).Essential(),
			fsm.Command(OpRotate, "rotate", rotate),
			fsm.Command(OpRevoke, "revoke", revoke).Essential(),
			fsm.Command(OpRevokeUser, "revoke_user", revokeUser).Essential(),
			fsm.Command(OpPurgeUser, "purge_user", purgeUser).Essential(),
			fsm.Command(OpSetAttributes, "set_attributes", setAttributes),
			fsm.Command(OpMark, "mark", mark).Essential(),
			fsm.Command(OpSave, "save", save),
			fsm.Command(OpTouchSaved, "touch_saved", touchSaved).Since(TouchSavedLevel),
			fsm.Command(OpDrop, "drop", drop).Essential(),
			fsm.Command(OpLogout, "logout", logout).Essential(),
			fsm.Command(OpAmend, "amend", amend),
			message.Command(OpSubscribe, "subscribe", subscribe).Essential().WholeShard(),
			message.Command(OpAttempts, "attempts", recordAttempts).Essential().WholeShard(),
			fsm.Command(OpRequireStepUp, "require_step_up", requireStepUp).Essential(),
			fsm.PointOp(OpValidate, "validate", validate),
			fsm.PointOp(OpGet, "get", get),
			fsm.QueryOp(OpList, "list", list),
			fsm.QueryOp(OpHistory, "history", history),
			fsm.QueryOp(OpScan, "scan", scan).WholeShard(),
			fsm.PointOp(OpCounts, "counts", readCounts).WholeShard(),
			fsm.PointOp(OpFindSaved, "find_saved", findSaved),
			fsm.QueryOp(OpScanSaved, "scan_saved", scanSaved).WholeShard(),
			message.Query(OpOutboxes, "outboxes", readOutboxes).WholeShard(),
			message.Query(OpNotices, "notices", nextNotices).WholeShard(),
		},
		Sweep:     sweep,
		CanSweep:  isSweepable,
		Rewind:    rewind,
		Slot:      rowSlot,
		Load:      loadRow,
		CallSlots: callSlots,
		Inherit:   inherit,
		Check:     check,
	}
}

// Kind is the kind of client that uses a session. The values are stored and must not change.
type Kind uint8

// Kinds of sessions.
const (
	Web    Kind = 1
	Mobile Kind = 2
	API    Kind = 3
)

// numKinds is the number of session kinds, and the highest valid Kind.
const numKinds = 3

// Reason is why a session ended. The values are stored and must not change.
type Reason uint8

// Reasons.
const (
	LoggedOut  Reason = 1 // the user logged out
	Revoked    Reason = 2 // revoked by an operator or an application
	Idle       Reason = 3 // not used within its idle timeout
	Expired    Reason = 4 // reached its maximum lifetime
	Evicted    Reason = 5 // evicted by a new session to enforce a session or device limit
	Reused     Reason = 6 // a refresh token was used after its grace period
	Suspicious Reason = 7 // ended by the policy because of a risk signal
	Erased     Reason = 8 // the user's data was deleted
)

// numReasons is the number of reasons, and the highest valid Reason.
const numReasons = 8

var reasonNames = [...]string{"", "logged_out", "revoked", "idle", "expired", "evicted", "refresh_reuse", "suspicious", "erased"}

func (r Reason) String() string {
	if int(r) < len(reasonNames) {
		return reasonNames[r]
	}
	return "unknown"
}

// Limits for sessions.
const (
	MaxSessions   = 1000    // sessions of one user
	MaxProfile    = 4 << 10 // bytes
	MaxAttributes = 64 << 10
	MaxSaved      = 64 << 10
	// MaxLife is the maximum lifetime of a session in milliseconds: 400 days, the longest that browsers keep cookies.
	MaxLife fsm.Millis = 400 * 24 * 3600 * 1000
	// DefaultGrace is the default time in milliseconds for which a token stays valid after it was exchanged. It covers in-flight requests
	// and clients whose response was lost. A policy can raise it to MaxGrace.
	DefaultGrace fsm.Millis = 10_000
	MaxGrace     fsm.Millis = 120_000
)
