package storagetest

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Writes are the operations that change a disk, keyed by subtest name.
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

// Workload is a sequence of operations on a store, which may include restarts.
type Workload interface {
	// Run opens the store on disk, with fatal as its OnFatal callback, and performs the operations. It returns the error of the
	// first call that failed.
	Run(disk vfs.FS, fatal func(error)) error
	// Acknowledged returns a function that checks the disk after a power loss. The check fails if a change that was
	// acknowledged before the call to Acknowledged is missing, or if the disk contains anything that was never written.
	Acknowledged() func(crashed vfs.FS) error
}

// TestFailures runs a workload repeatedly, failing a different disk operation each time. A failed write or sync must be
// reported, either to the caller or exactly once to OnFatal. Every acknowledged change must survive a power loss,
// whether that occurs at the moment of the failure or at the end of the run.
func TestFailures(t *testing.T, operations map[string][]errorfs.OpKind, workload func(*testing.T) Workload) {
	for name, kinds := range operations {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for nth := 1; !t.Failed(); nth++ {
				if d := NewDisk(nth, kinds...); !d.runWorkload(t, workload(t)) {
					return // every operation has failed once
				}
			}
		})
	}
}

// runWorkload runs and checks a workload, and reports whether it reached the injected failure.
func (d *Disk) runWorkload(t *testing.T, workload Workload) bool {
	t.Helper()
	var checks []func()
	powerLoss := func(when string, unsyncedSurvives ...bool) {
		check := workload.Acknowledged() // capture the changes acknowledged before the power loss
		for _, unsynced := range unsyncedSurvives {
			crashed := d.Crash(unsynced)
			checks = append(checks, func() {
				if err := check(crashed); err != nil {
					t.Errorf("power loss %s, unsynced data survives: %t: %v", when, unsynced, err)
				}
			})
		}
	}

	d.onFailure = func() { powerLoss("at the failure", false) }
	result := make(chan error, 1)
	go func() { result <- workload.Run(d, d.Exit) }()

	var runErr error
	select {
	case runErr = <-result:
	case <-d.exited:
	case <-time.After(time.Minute):
		t.Error("after a minute the run has not returned, and the process has not exited")
	}

	powerLoss("at the end", false, true)
	for _, check := range checks {
		check()
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	switch {
	case d.failed == nil && (runErr != nil || len(d.exits) > 0):
		t.Errorf("no disk operation failed, but a call returned %v, and the process exited with %v", runErr, d.exits)
	case len(d.exits) > 1:
		t.Errorf("the process exited more than once: %v", d.exits)
	case runErr == nil && len(d.exits) == 0 && d.failed != nil && mustBeReported(*d.failed):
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

// mustBeReported reports whether the failure of op must reach the caller or OnFatal. Tables and spare WAL files are rewritten after a
// failure, and a file that cannot be removed is harmless.
func mustBeReported(op errorfs.Op) bool {
	written := slices.Contains(Writes["write"], op.Kind) || slices.Contains(Writes["sync"], op.Kind)
	return written && !strings.HasSuffix(op.Path, ".sst") && !strings.HasSuffix(op.Path, "spare")
}
