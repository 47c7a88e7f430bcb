// Package files is the state machine of file uploads.
//
// A file's content is a sequence of parts, each stored as one blob. The list of parts is divided into rows called pages, and
// the pages of one upload form a segment. A file that is joined (concatenated) from partial uploads has one segment per partial
// upload. Processing steps, such as a virus scan, run after the upload and can attach derived files, such as thumbnails.
//
// A file's id begins with its hash slot, and all of its rows and blobs are in that slot. An append is rejected unless its
// offset and fencing token match the upload's, so uploads need no locks. The append that reaches the declared length also
// finishes the file and schedules its steps. See docs/design/files.md for the design.
package files

import (
	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// Operation numbers in the log. Package blobs defines additional ones. Requests and results are in package filestate.
const (
	OpCreate     = 1  // Create → File
	OpAppend     = 2  // Append → Appended
	OpUpdate     = 3  // Update → File
	OpDelete     = 4  // Ref → Empty
	OpReport     = 5  // Report → File
	OpAddShare   = 6  // AddShare → Share
	OpDropShare  = 7  // ShareRef → Empty
	OpUseShare   = 8  // ShareRef → Empty
	OpChecked    = 9  // Checked → Empty
	OpDropReader = 10 // Ref, whose User field holds the reader → Empty
	OpRerun      = 14 // Rerun → File
	OpTakeOver   = 15 // TakeOver → Appended

	OpFile   = 64 // Ref → File
	OpRow    = 65 // Ref → Appended, with a file of any kind and phase
	OpPage   = 66 // PageRef → Page
	OpSearch = 67 // Search → Found
	OpUsage  = 68 // ReadUsage → Totals
	OpTodo   = 69 // Ids → Ids
	OpShared = 70 // ShareRef → File
	OpKeyed  = 71 // Ref, whose File field holds an idempotency key → File

	OpOwnerUsage = 75 // ReadOwnerUsage → OwnerUsage
)

// Level is the feature level in which files were added.
const Level = 9

// ReadersLevel is the feature level that added OpDropReader.
const ReadersLevel = 15

// ReviewLevel is the feature level that added required steps, rejection by any step, the event file.refused and OpRerun.
const ReviewLevel = fsm.FileReviewLevel

// TakeOverLevel is the feature level that added OpTakeOver and Ref.KeepComplete.
const TakeOverLevel = fsm.FileReviewLevel

// OwnersLevel is the feature level that added the usage of owners, the name index and emptyUploadLifetime.
const OwnersLevel = fsm.FileReviewLevel

// Day is the length of a day in milliseconds.
const Day = 24 * 3600 * 1000

// UploadLifetime is how long an unfinished upload is kept after its last byte, in milliseconds.
const UploadLifetime = Day

// singleRequestLifetime replaces UploadLifetime for an upload that cannot be resumed. It is much longer than a request's idle
// timeout.
const singleRequestLifetime = 10 * 60 * 1000

// emptyUploadLifetime replaces UploadLifetime until an upload has received its first byte.
const emptyUploadLifetime = 3600 * 1000

// IDSize is the size of the id of a file in bytes.
const IDSize = blobs.IDSize

// Limits that keep the row of a file small.
const (
	// PartsPerPage is the maximum number of parts in a page, and maxPages is the maximum number of pages in a file.
	PartsPerPage, maxPages = 64, 1024
	// MaxPartials is the maximum number of partial uploads that can be joined into one file.
	MaxPartials = 100
	maxDerived  = 32
	maxShares   = 100
	maxWords    = 2 * pb.MaxWords
)

var (
	files            = message.Table[state.File, *state.File]{Prefix: 'f'}   // by file id
	pages            = message.Table[state.Page, *state.Page]{Prefix: 'p'}   // by upload id and page number
	outbox           = message.Table[state.Empty, *state.Empty]{Prefix: 'w'} // the leader's outbox: ids of files with pending work
	index            = message.Table[state.Empty, *state.Empty]{Prefix: 'i'} // see indexKeys
	byIdempotencyKey = message.Table[state.Keyed, *state.Keyed]{             // by idempotency key (File.Key)
		Prefix: 'k', ExpiresAt: func(k *state.Keyed) fsm.Time { return fsm.Time(k.KeepUntil) },
	}

	// These tables hold per-shard totals, so their rows have no slot.
	usages = message.Table[state.Usage, *state.Usage]{Prefix: 'u'} // by space
	days   = message.Table[state.Day, *state.Day]{                 // daily totals; see dayKey
		Prefix: 'd', ExpiresAt: func(d *state.Day) fsm.Time { return fsm.Time(d.KeepUntil) },
	}
)

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID: pb.TypeID, Name: "files", Level: Level,
		Slot: rowSlot, Load: load, Inherit: inherit, CallSlots: callSlots, Sweep: sweep, CanSweep: canSweep, Rewind: rewind, Check: check,
		Ops: append(blobs.Ops(),
			message.Command(OpCreate, "create", create).Bulk(),
			message.Command(OpAppend, "append", appendPart).Essential(),
			message.Command(OpTakeOver, "take_over", takeOver).Essential().Since(TakeOverLevel),
			message.Command(OpUpdate, "update", update),
			message.Command(OpDelete, "delete", deleteFile).Essential(),
			message.Command(OpReport, "report", report).Essential(),
			message.Command(OpAddShare, "add_share", addShare),
			message.Command(OpDropShare, "drop_share", dropShare).Essential(),
			message.Command(OpUseShare, "use_share", useShare).Essential(),
			message.Command(OpChecked, "checked", recordLeaderWork).Essential(),
			message.Command(OpDropReader, "drop_reader", dropReader).Essential().Since(ReadersLevel),
			message.Command(OpRerun, "rerun", rerun).Since(ReviewLevel),

			message.Query(OpFile, "file", readFile),
			message.Query(OpRow, "row", readRow),
			message.Query(OpShared, "shared", readShared),
			message.Query(OpKeyed, "keyed", readKeyed),
			message.Query(OpPage, "page", readPage),
			message.Scan(OpSearch, "search", search).WholeShard(),
			message.Query(OpUsage, "usage", readUsage).WholeShard(),
			message.Scan(OpOwnerUsage, "owner_usage", readOwnerUsage).WholeShard().Since(OwnersLevel),
			message.Scan(OpTodo, "todo", listOutbox).WholeShard(),
		),
	}
}
