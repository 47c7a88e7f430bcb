// Package disk simulates a disk in memory. It can lose unsynced data, return errors, fill up and be slow.
package disk

import (
	"math/rand/v2"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Disk is the disk as one process sees it: a vfs.FS. Its methods are safe for concurrent use.
type Disk struct {
	vfs.FS
	mem *vfs.MemFS

	promises *promises

	mu       sync.Mutex
	fault    error         // returned by writes
	full     bool          // no space is left
	end      func(error)   // called on a write error that is fatal to the process
	released chan struct{} // closed when the process is gone
	stalled  chan struct{} // if not nil, closed at the end of the stall
	slow     time.Duration
	failures int
	delayed  int
	syncs    int    // of Raft logs
	logBytes int    // in the entries of Raft logs
	cut      func() // cuts the power
	cutIn    Write
	cutAt    int // how many more writes until then
}

// The errors of a broken disk and of a full one.
var (
	EIO    error = syscall.EIO
	ENOSPC error = syscall.ENOSPC
)

// New returns an empty disk.
func New() *Disk { return on(vfs.NewCrashableMem(), newPromises(), nil) }

func on(mem *vfs.MemFS, p *promises, end func(error)) *Disk {
	return &Disk{FS: mem, mem: mem, promises: p, end: end, released: make(chan struct{})}
}

// Crash returns the disk as the next process will find it. survives is the percentage of unsynced data that is kept: 100
// after a kill, less after a power cut.
func (d *Disk) Crash(survives int, rng *rand.Rand) *Disk {
	var left *vfs.MemFS
	p := d.promises.copy(func() { left = d.mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: survives, RNG: rng}) })
	return on(left, p, nil)
}

// Reopen returns the disk for the next process. end is called on a write error that is fatal to the process. It runs on
// the writing goroutine, which then blocks until Release.
func (d *Disk) Reopen(end func(error)) *Disk { return on(d.mem, d.promises, end) }

// Fail makes writes return err until it is called with nil. A failed write to a write-ahead log or a manifest crashes the
// process, which can no longer know what is on disk. Such a write is torn: half of it is stored.
func (d *Disk) Fail(err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.fault = err
}

// Fill makes the disk report that no space is left, until it is called with false. Writes still succeed.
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

// Delayed returns how many writes a slow or stalled disk has delayed.
func (d *Disk) Delayed() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.delayed
}

// Release lets all waiting writes continue. It is called when the process is gone and its writes no longer matter.
func (d *Disk) Release() {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.fault = nil
	d.end = nil

	select {
	case <-d.released:
	default:
		close(d.released)
	}
}

// check returns the error for a write to a file. If dead is set, the process does not survive the write: the caller
// must call die when it has done its part.
func (d *Disk) check(name string) (err error, dead bool) {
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

// die ends the process that writes, and waits for Release.
func (d *Disk) die(err error) {
	d.mu.Lock()
	end := d.end
	released := d.released
	d.mu.Unlock()

	if end != nil {
		end(err)
		<-released
	}
}

// survive returns the error for a write. If the process does not survive the write, it returns only after Release.
func (d *Disk) survive(name string) error {
	err, dead := d.check(name)
	if dead {
		d.die(err)
		return nil
	}
	return err
}

// Create implements vfs.FS.
func (d *Disk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if err := d.survive(name); err != nil {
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
	if err := d.survive(name); err != nil {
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
	err, dead := f.d.check(f.name)
	switch {
	case dead:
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
	if err := f.d.survive(f.name); err != nil {
		return err
	}
	return f.File.Sync()
}

// SyncData implements vfs.File.
func (f *file) SyncData() error {
	if err := f.d.survive(f.name); err != nil {
		return err
	}
	return f.File.SyncData()
}

// SyncTo implements vfs.File.
func (f *file) SyncTo(length int64) (bool, error) {
	if err := f.d.survive(f.name); err != nil {
		return false, err
	}
	return f.File.SyncTo(length)
}
