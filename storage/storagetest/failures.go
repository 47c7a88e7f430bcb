package storagetest

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Writes are the operations that change a disk, by the names of subtests.
var Writes = map[string][]errorfs.OpKind{
	"write":  {errorfs.OpFileWrite, errorfs.OpFileWriteAt},
	"sync":   {errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo},
	"create": {errorfs.OpCreate, errorfs.OpReuseForWrite, errorfs.OpFilePreallocate, errorfs.OpMkdirAll, errorfs.OpOpenDir, errorfs.OpLock},
	"rename": {errorfs.OpRename, errorfs.OpLink},
	"remove": {errorfs.OpRemove, errorfs.OpRemoveAll},
}

// Reads are the operations that do not change a disk.
var Reads = map[string][]errorfs.OpKind{
	"open": {errorfs.OpOpen, errorfs.OpStat, errorfs.OpFileStat, errorfs.OpList},
	"read": {errorfs.OpFileRead, errorfs.OpFileReadAt},
}

// Life is what one process, or several in succession, do with a store.
type Life interface {
	// Run uses the store with fatal as its OnFatal. It returns the error of the first call that failed.
	Run(disk vfs.FS, fatal func(error)) error
	// Acknowledged returns a check for the disk that remains after a power cut. The check fails if a change that is
	// acknowledged now is missing, or if there is anything that was never written.
	Acknowledged() func(left vfs.FS) error
}

// TestFailures runs a life many times, each time with another disk operation that fails. A failed write or sync must be
// reported, either to the caller or, once, to OnFatal. If the power is cut at the failure or at the end, everything
// acknowledged must still be there.
func TestFailures(t *testing.T, operations map[string][]errorfs.OpKind, life func(*testing.T) Life) {
	for name, kinds := range operations {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for nth := 1; !t.Failed(); nth++ {
				if d := NewDisk(nth, kinds...); !d.fails(t, life(t)) {
					return // every operation has failed once
				}
			}
		})
	}
}

// fails runs a life and reports whether a disk operation failed in it.
func (d *Disk) fails(t *testing.T, life Life) bool {
	t.Helper()
	var checks []func()
	cut := func(when string, kept ...bool) {
		check := life.Acknowledged() // what is acknowledged before the power cut
		for _, unsynced := range kept {
			left := d.Crash(unsynced)
			checks = append(checks, func() {
				if err := check(left); err != nil {
					t.Errorf("power cut %s, unsynced data survives: %t: %v", when, unsynced, err)
				}
			})
		}
	}

	d.broken = func() { cut("at the failure", false) }
	told := make(chan error, 1)
	go func() { told <- life.Run(d, d.End) }()

	var answer error
	select {
	case answer = <-told:
	case <-d.gone:
	case <-time.After(time.Minute):
		t.Error("after a minute the run has not returned, and the process has not ended")
	}

	cut("at the end", false, true)
	for _, check := range checks {
		check()
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	switch {
	case d.failed == nil && (answer != nil || len(d.ends) > 0):
		t.Errorf("no disk operation failed, but a call returned %v, and the process ended with %v", answer, d.ends)
	case len(d.ends) > 1:
		t.Errorf("the process ended more than once: %v", d.ends)
	case answer == nil && len(d.ends) == 0 && d.failed != nil && matters(*d.failed):
		t.Error("the failure was not reported")
	}

	if d.failed == nil {
		return false
	}
	if t.Failed() {
		t.Errorf("the failed disk operation was on %s", d.failed.Path)
	}
	return true
}

// matters reports whether the failure of an operation must be reported. Tables and spare files that cannot be written
// are written again, and files that cannot be removed do no harm.
func matters(op errorfs.Op) bool {
	written := slices.Contains(Writes["write"], op.Kind) || slices.Contains(Writes["sync"], op.Kind)
	return written && !strings.HasSuffix(op.Path, ".sst") && !strings.HasSuffix(op.Path, "spare")
}
