// Package disk simulates a disk in memory. It can lose unsynced data, return errors, fill up and be slow.
//
// It also checks durability. Disk.WrapLog wraps the Raft logs and records every entry, term and vote that they report as
// durable (a promise). When a log is reopened after a crash, anything promised but missing is reported by Disk.DurabilityViolations.
package disk

import (
	"math/rand/v2"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Disk is a vfs.FS that represents the disk for the lifetime of one process. Its methods are safe for concurrent use.
type Disk struct {
	vfs.FS
	mem *vfs.MemFS

	promises *promises

	mu             sync.Mutex
	fault          error         // returned by writes
	full           bool          // no space is left
	onFatal        func(error)   // called on a write error that is fatal to the process
	released       chan struct{} // closed when the process is gone
	stalled        chan struct{} // non-nil during a stall, and closed when the stall ends
	syncLatency    time.Duration
	failures       int
	delayed        int
	syncs          int       // number of Raft log syncs
	logBytes       int       // total size of the Raft entries written
	cut            func()    // callback from CutAt that cuts the power; nil if none is set
	cutKind        WriteKind // the kind of write that counts towards the power cut
	writesUntilCut int       // writes remaining until the power cut
}

// Errors to pass to Fail: EIO simulates a broken disk, and ENOSPC a full one.
var (
	EIO    error = syscall.EIO
	ENOSPC error = syscall.ENOSPC
)

// New returns an empty disk.
func New() *Disk { return newDisk(vfs.NewCrashableMem(), newPromises(), nil) }

func newDisk(mem *vfs.MemFS, p *promises, onFatal func(error)) *Disk {
	return &Disk{FS: mem, mem: mem, promises: p, onFatal: onFatal, released: make(chan struct{})}
}

// Crash returns the disk as the next process will find it. keepPercent is the percentage of unsynced data that is kept: 100
// after a kill, less after a power cut.
func (d *Disk) Crash(keepPercent int, rng *rand.Rand) *Disk {
	var clone *vfs.MemFS
	p := d.promises.copy(func() { clone = d.mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: keepPercent, RNG: rng}) })
	return newDisk(clone, p, nil)
}

// Reopen returns the disk for the next process. onFatal is called on a write error that is fatal to the process. It runs on
// the writing goroutine, which then blocks until Release.
func (d *Disk) Reopen(onFatal func(error)) *Disk { return newDisk(d.mem, d.promises, onFatal) }

// Fail makes writes return err until Fail(nil) is called. A failed write to a write-ahead log or a manifest crashes the
// process, which can no longer know what is on disk. Such a write is torn: half of it is stored.
func (d *Disk) Fail(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.fault = err
}

// Fill makes the disk report that no space is left, until Fill(false) is called. Writes still succeed.
func (d *Disk) Fill(full bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.full = full
}

// GetDiskUsage implements vfs.FS.
func (d *Disk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	u := vfs.DiskUsage{TotalBytes: 1 << 40}
	if !d.full {
		u.AvailBytes = u.TotalBytes
	}
	return u, nil
}

// Failures returns how many writes failed.
func (d *Disk) Failures() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.failures
}

// DelayedWrites returns how many writes a slow or stalled disk has delayed.
func (d *Disk) DelayedWrites() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.delayed
}

// Release lets all waiting writes continue. It is called when the process is gone and its writes no longer matter.
func (d *Disk) Release() {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.fault = nil
	d.onFatal = nil

	select {
	case <-d.released:
	default:
		close(d.released)
	}
}

// injectedError returns the injected error, if any, for a write to the named file. If fatal is true, the error crashes the process,
// and the caller must call die after any partial write.
func (d *Disk) injectedError(name string) (err error, fatal bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.fault == nil {
		return nil, false
	}

	d.failures++
	base := name[strings.LastIndexByte(name, '/')+1:]
	isData := strings.HasSuffix(base, ".log") || strings.HasSuffix(base, ".blob")
	return d.fault, isData || strings.HasPrefix(base, "MANIFEST") || strings.HasPrefix(base, "marker")
}

// die reports a fatal write error and blocks the writing goroutine until Release.
func (d *Disk) die(err error) {
	d.mu.Lock()
	onFatal := d.onFatal
	released := d.released
	d.mu.Unlock()

	if onFatal != nil {
		onFatal(err)
		<-released
	}
}

// beforeWrite returns the injected error, if any, for a write. If the error is fatal, it crashes the process instead and returns
// nil after Release.
func (d *Disk) beforeWrite(name string) error {
	err, fatal := d.injectedError(name)
	if fatal {
		d.die(err)
		return nil
	}
	return err
}

// Create implements vfs.FS.
func (d *Disk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := d.beforeWrite(name); err != nil {
		return nil, err
	}

	f, err := d.FS.Create(name, category)
	if err != nil {
		return nil, err
	}
	return &file{f, d, name}, nil
}

// ReuseForWrite implements vfs.FS.
func (d *Disk) ReuseForWrite(old, name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := d.beforeWrite(name); err != nil {
		return nil, err
	}

	f, err := d.FS.ReuseForWrite(old, name, category)
	if err != nil {
		return nil, err
	}
	return &file{f, d, name}, nil
}

// file is a file that is open for writing.
type file struct {
	vfs.File
	d    *Disk
	name string
}

// Write implements vfs.File.
func (f *file) Write(b []byte) (int, error) {
	err, fatal := f.d.injectedError(f.name)
	switch {
	case fatal:
		half := len(b) / 2
		if _, err := f.File.Write(b[:half]); err != nil {
			return 0, err
		}
		f.d.die(err)
		count, err := f.File.Write(b[half:])
		return half + count, err
	case err != nil:
		return 0, err
	}

	return f.File.Write(b)
}

// Sync implements vfs.File.
func (f *file) Sync() error {
	if err := f.d.beforeWrite(f.name); err != nil {
		return err
	}
	return f.File.Sync()
}

// SyncData implements vfs.File.
func (f *file) SyncData() error {
	if err := f.d.beforeWrite(f.name); err != nil {
		return err
	}
	return f.File.SyncData()
}

// SyncTo implements vfs.File.
func (f *file) SyncTo(length int64) (bool, error) {
	if err := f.d.beforeWrite(f.name); err != nil {
		return false, err
	}
	return f.File.SyncTo(length)
}
