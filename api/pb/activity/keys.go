package activity

// TypeID is the number of the data type on disk.
const TypeID = 13

// The kinds of questions.
const (
	Trend      = "trend"
	Funnel     = "funnel"
	Paths      = "paths"
	Experiment = "experiment"
	Schema     = "schema"
)

// The modes of a deletion.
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

// HeaderRejected has the number of events of a batch that were set aside, unless that is 0.
const HeaderRejected = "Holdfast-Rejected"
