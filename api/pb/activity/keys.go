package activity

// TypeID is the number of the data type on disk.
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

// The formats of an import.
const (
	FormatSegment   = "segment"
	FormatAccessLog = "access-log"
)

// MaxImportLines is the number of lines in one call of Import.
const MaxImportLines = 10_000

// The cursors that have a name.
const (
	// CursorNow is after the newest event.
	CursorNow = "now"
	// CursorRecent is a few batches before that.
	CursorRecent = "recent"
)

// HeaderRejected holds the number of rejected events in a batch. It is omitted if there are none.
const HeaderRejected = "Holdfast-Rejected"
