package files

// TypeID identifies this data type in stored data.
const TypeID = 12

// Queue is the name of the task queue for all file processing steps, such as virus scans. A task's type is the name of its step, and
// its payload is a Task in JSON.
const Queue = "files"

// Task is the payload of a step's task.
type Task struct {
	FileID string `json:"file_id"`
	Space  string `json:"space"`
	Run    uint32 `json:"run,omitempty"`
}

// The states of a file.
const (
	Uploading  = "uploading"
	Processing = "processing"
	Ready      = "ready"
	Refused    = "refused"
)

// The built-in steps, run by holdfast file worker. Digest is added automatically to concatenated files.
const (
	Scan   = "scan"
	Image  = "image"
	Video  = "video"
	Text   = "text"
	Digest = "digest"
)

// The states of a step.
const (
	Waiting  = "waiting"
	Running  = "running"
	Done     = "done"
	Skipped  = "skipped"
	Failed   = "failed"
	Rejected = "rejected"
)

// The verdicts of a scan.
const (
	Clean     = "clean"
	Infected  = "infected"
	Unscanned = "unscanned"
)

// The events of a space's webhook.
const (
	EventReady   = "file.ready"
	EventRefused = "file.refused"
	EventDeleted = "file.deleted"
)

// HeaderFileID is the header that carries the file id in tus responses.
const HeaderFileID = "Holdfast-File-Id"

// MaxWords is the maximum number of words that one processing step can report for a file.
const MaxWords = 200

// Thumbnail is the name of the derived file that the Image step always generates.
const Thumbnail = "thumbnail.jpg"

// WebPThumbnail is the name of the derived file that previews prefer to Thumbnail, if a space defines it.
const WebPThumbnail = "thumbnail.webp"

// IsPreview reports whether a derived file is a thumbnail that GetThumbnail can return.
func IsPreview(name, contentType string) bool {
	return (name == Thumbnail || name == WebPThumbnail) && (contentType == "image/jpeg" || contentType == "image/webp")
}
