// Package notifications is the state machine of the notifications data type.
//
// A job is one send request. It creates a notification for each recipient, and a notification has one delivery per channel. A
// delivery may take several attempts, each of which is a request to a provider.
//
// All of a user's rows are in one hash slot, so one command can atomically check preferences, frequency caps and cancellations,
// and start a delivery. Shard leaders read their work from queues ordered by due time, and do everything that needs a time zone, a
// template or the network. docs/design/notifications.md explains the design.
package notifications

import (
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// Operation numbers, as stored in the Raft log. Requests and results are in package notificationstate.
const (
	OpPutTemplate    = 1  // PutTemplate → Template
	OpDeleteTemplate = 2  // TemplateRef → Empty
	OpPutProfile     = 3  // PutProfile → User
	OpPutPreferences = 4  // PutPreferences → User
	OpStageDevice    = 5  // StageDevice → Staged
	OpActivateDevice = 6  // DeviceRef → Empty
	OpDropDevice     = 7  // DeviceRef → Dropped
	OpClaim          = 8  // Claim → Owner
	OpErase          = 9  // UserRef → Dropped
	OpStorePages     = 10 // StorePages → Empty
	OpCreateJob      = 11 // CreateJob → Job
	OpFanOut         = 12 // FanOut → FannedOut
	OpAdvance        = 13 // Advance → Empty
	OpCancelJob      = 14 // JobRef → Empty
	OpMarkCancelled  = 15 // JobRef → Empty
	OpStep           = 16 // Step → Stepped
	OpReport         = 17 // Report → Dropped
	OpReceipt        = 18 // Receipt → Suppression
	OpMarkRead       = 19 // MarkRead → InboxHead
	OpUnlist         = 20 // Unlist → Unlist
	OpEditItems      = 28 // EditItems → InboxHead
	OpResend         = 29 // Resend → Resent

	OpSuppress           = 32 // Suppression → Suppression
	OpImportSuppressions = 33 // Suppressions → Empty
	OpLift               = 34 // Lift → Lifted
	OpLiftInProfile      = 35 // LiftInProfile → Lifted

	OpSuppressions     = 85 // a message.ListQuery of Suppression
	OpFindSuppressions = 86 // FindSuppressions → FoundSuppressions
	OpFindRecipient    = 87 // FindRecipient → UserRef

	OpTemplate  = 64 // TemplateRef → Template
	OpVersion   = 65 // TemplateRef → TemplateRef
	OpTemplates = 66 // a message.ListQuery of Template
	OpUser      = 67 // UserRef → User
	OpFindUsers = 68 // FindUsers → FoundUsers
	OpJob       = 69 // JobRef → JobState
	OpJobTotals = 70 // JobRef → Totals
	OpJobs      = 71 // ListJobs → Jobs
	OpDays      = 72 // ReadDays → Days
	OpQueues    = 73 // Empty → Lanes
	OpFindWork  = 74 // FindWork → FoundWork
	OpLog       = 75 // ReadLog → Log
	OpInbox     = 76 // ReadInbox → InboxPage
	OpWaiting   = 77 // FindWaiting → Waiting

	OpRecipients = 84 // FindRecipients → FoundRecipients
)

// UnlistLevel is the feature level that added OpUnlist and the tombstones of erased users.
const UnlistLevel = 15

// DigestKeyLevel is the feature level that added digest keys and variant buckets. It also changed the rules for fallback, digests,
// frequency caps and partial updates of preferences.
const DigestKeyLevel = fsm.SuppressionLevel

// ResendLevel is the feature level that added resending, express queues, archiving and deletion in the inbox, and preferences by ticket.
const ResendLevel = fsm.SuppressionLevel

// Durations in milliseconds.
const (
	Day = 24 * 3600 * 1000
	// Retention is how long a notification is kept after its start time.
	Retention = 30 * Day
)

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID: pb.TypeID, Name: "notifications", Level: 8,
		Slot: rowSlot, Load: load, Inherit: inherit, CallSlots: touches, Sweep: sweep, CanSweep: sweeps, Rewind: rewind, Check: check,
		Ops: []fsm.Op{
			message.Command(OpPutTemplate, "put_template", putTemplate),
			message.Command(OpDeleteTemplate, "delete_template", deleteTemplate).Essential(),
			message.Command(OpPutProfile, "put_profile", putProfile),
			message.Command(OpPutPreferences, "put_preferences", putPreferences).Essential(),
			message.Command(OpStageDevice, "stage_device", stageDevice),
			message.Command(OpActivateDevice, "activate_device", activateDevice).Essential(),
			message.Command(OpDropDevice, "drop_device", dropDevice).Essential(),
			message.Command(OpClaim, "claim", claim).Essential(),
			message.Command(OpErase, "erase", erase).Essential(),
			message.Command(OpStorePages, "store_pages", storePages).Bulk(),
			message.Command(OpCreateJob, "create_job", createJob),
			message.Command(OpFanOut, "fan_out", fanOut).Bulk(),
			message.Command(OpAdvance, "advance", advance).Essential(),
			message.Command(OpCancelJob, "cancel_job", cancelJob).Essential(),
			message.Command(OpMarkCancelled, "mark_cancelled", markCancelled).Essential().WholeShard(),
			message.Command(OpStep, "step", step).Essential(),
			message.Command(OpReport, "report", report).Essential(),
			message.Command(OpReceipt, "receipt", receipt).Essential(),
			message.Command(OpMarkRead, "mark_read", markRead).Essential(),
			message.Command(OpUnlist, "unlist", unlist).Essential().WholeShard().Since(UnlistLevel),
			message.Command(OpEditItems, "edit_items", editItems).Essential().Since(ResendLevel),
			message.Command(OpResend, "resend", resend).Bulk().Since(ResendLevel),

			message.Command(OpSuppress, "suppress", suppress).Essential().Since(fsm.SuppressionLevel),
			message.Command(OpImportSuppressions, "import_suppressions", importSuppressions).Bulk().Since(fsm.SuppressionLevel),
			message.Command(OpLift, "lift", lift).Essential().Since(fsm.SuppressionLevel),
			message.Command(OpLiftInProfile, "lift_in_profile", liftInProfile).Essential().Since(fsm.SuppressionLevel),
			message.ListQuery(OpSuppressions, "suppressions", suppressions).Since(fsm.SuppressionLevel),
			message.Scan(OpFindSuppressions, "find_suppressions", findSuppressions).Since(fsm.SuppressionLevel),
			message.Scan(OpFindRecipient, "find_recipient", findRecipient).Since(fsm.SuppressionLevel),

			message.Query(OpTemplate, "template", readTemplate),
			message.Query(OpVersion, "version", readVersion),
			message.ListQuery(OpTemplates, "templates", templates),
			message.Query(OpUser, "user", readUser),
			message.Scan(OpFindUsers, "find_users", findUsers).WholeShard(),
			message.Query(OpJob, "job", readJob),
			message.Query(OpJobTotals, "job_totals", readJobTotals).WholeShard(),
			message.Scan(OpJobs, "jobs", listJobs).WholeShard(),
			message.Scan(OpDays, "days", readDays).WholeShard(),
			message.Scan(OpQueues, "lanes", listQueues).WholeShard(),
			message.Scan(OpFindWork, "find_work", findWork).WholeShard(),
			message.Scan(OpLog, "log", readLog),
			message.Scan(OpInbox, "inbox", readInbox),
			message.Scan(OpRecipients, "recipients", findRecipients).WholeShard().Since(ResendLevel),
			message.Scan(OpWaiting, "waiting", findWaiting).WholeShard().Since(fsm.IsolationLevel),
		},
	}
}
