package activity

import "time"

// TypeID identifies this data type in stored data.
const TypeID = 13

// The kinds of query.
const (
	Trend      = "trend"
	Funnel     = "funnel"
	Paths      = "paths"
	Experiment = "experiment"
	Schema     = "schema"
)

// The modes of user erasure.
const (
	Erase     = "erase"
	Anonymize = "anonymize"
)

// The kinds of a person's id.
const (
	UserID      = "user"
	AnonymousID = "anonymous"
)

// The formats of an import.
const (
	FormatSegment   = "segment"
	FormatAccessLog = "access-log"
)

// MaxImportLines is the maximum number of lines in one Import call.
const MaxImportLines = 10_000

// MaxQueryTime is the longest time that a query or an export may spend queued and running on a node.
const MaxQueryTime = 90 * time.Second

// Predefined cursors for the event stream.
const (
	// CursorNow starts the stream after the newest event.
	CursorNow = "now"
	// CursorRecent starts the stream a few batches before the newest event.
	CursorRecent = "recent"
)

// HeaderRejected is the response header with the number of rejected events in a batch. It is omitted if there are none.
const HeaderRejected = "Holdfast-Rejected"
