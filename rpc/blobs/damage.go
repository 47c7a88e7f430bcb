package blobs

import (
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// damageWindow is how long a damaged blob is reported after its last failed read. Without a limit, the health issue would outlive
	// the deletion of the blob.
	damageWindow = time.Hour
	// maxTrackedDamage bounds the memory of a damageTracker.
	maxTrackedDamage = 1024
)

// damageTracker remembers the blobs that this node has recently found missing or corrupt. The zero value is ready to use, and it is
// safe for concurrent use.
type damageTracker struct {
	mu    sync.Mutex
	blobs map[string]failedRead // by blob id
}

// failedRead is the most recent read of a blob that returned ErrDamaged. start and end are offsets in the blob.
type failedRead struct {
	start, end int64
	at         time.Time
}

// observe records the outcome of reading size bytes of a blob from start.
func (t *damageTracker) observe(id []byte, start, size int64, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// The intact blocks of a corrupt blob can still be read, so only a read of the range that failed shows a repair.
	failed, isTracked := t.blobs[string(id)]
	if err == nil && isTracked && start <= failed.start && start+size >= failed.end {
		delete(t.blobs, string(id))
	}
	if !errors.Is(err, ErrDamaged) {
		return
	}

	// One entry is enough to raise the health issue, so a full tracker can start over.
	if t.blobs == nil || len(t.blobs) == maxTrackedDamage {
		t.blobs = make(map[string]failedRead)
	}
	t.blobs[string(id)] = failedRead{start: start, end: start + size, at: time.Now()}
}

// any reports whether a blob was found damaged within damageWindow, and has not been repaired since.
func (t *damageTracker) any() bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	maps.DeleteFunc(t.blobs, func(_ string, failed failedRead) bool { return time.Since(failed.at) >= damageWindow })
	return len(t.blobs) > 0
}

// damageIssue returns the health issue for damaged blobs of a data type.
func damageIssue(typeName string) serve.HealthIssue {
	advice := "reads on " + serve.NodePlaceholder + " found missing or corrupt objects of " + typeName +
		": check the bucket's lifecycle rules, and restore the objects that the log names"
	if typeName == "files" {
		advice += "; holdfast file damaged SPACE lists the affected files"
	}
	return serve.HealthIssue{Kind: "objects_damaged", Advice: advice}
}
