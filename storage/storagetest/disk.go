package storagetest

import (
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Disk is a disk in memory on which one operation fails. As on a real disk, data whose sync failed is never stored: the
// operating system marks its pages as clean, so that the next sync succeeds without writing them (Rebello et al., "Can
// Applications Recover from fsync Failures?", 2020).
type Disk struct {
	*errorfs.FS
	mem    *vfs.MemFS
	kinds  []errorfs.OpKind
	broken func() // called when the operation fails, before it returns

	mu     sync.Mutex
	nth    int // how many operations of these kinds remain until one fails
	failed *errorfs.Op
	lost   map[string]bool // files whose sync has failed
	ends   []error         // errors passed to End
	gone   chan struct{}   // closed when the process has ended
}

// NewDisk returns an empty disk on which the nth operation of the given kinds fails, counted from 1.
func NewDisk(nth int, kinds ...errorfs.OpKind) *Disk {
	d := &Disk{
		mem: vfs.NewCrashableMem(), kinds: kinds, broken: func() {}, nth: nth,
		lost: make(map[string]bool), gone: make(chan struct{}),
	}
	d.FS = errorfs.Wrap(pages{d.mem, d}, errorfs.InjectorFunc(d.fail))
	return d
}

// fail returns the result of an operation.
func (d *Disk) fail(op errorfs.Op) error {
	d.alive()
	if !slices.Contains(d.kinds, op.Kind) {
		return nil
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	if d.nth--; d.nth != 0 {
		return nil
	}

	d.failed = &op
	if slices.Contains(Writes["sync"], op.Kind) {
		d.lost[op.Path] = true
	}

	d.broken()
	return syscall.EIO
}

// End is an OnFatal that simulates the end of the process: it does not return, and every other goroutine stops at its
// next disk operation.
func (d *Disk) End(err error) {
	d.mu.Lock()
	if d.ends = append(d.ends, err); len(d.ends) == 1 {
		close(d.gone)
	}
	d.mu.Unlock()
	d.alive()
}

// alive returns if the process is alive. Otherwise it blocks forever.
func (d *Disk) alive() {
	select {
	case <-d.gone:
		select {}
	default:
	}
}

// Crash returns the disk as the next process finds it after a power cut, with or without the unsynced data.
func (d *Disk) Crash(unsynced bool) vfs.FS {
	cfg := vfs.CrashCloneCfg{}
	if unsynced {
		cfg = vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))}
	}
	return d.mem.CrashClone(cfg)
}

// ReuseForWrite implements vfs.FS. It makes operations on the returned file fail, which errorfs does not do.
func (d *Disk) ReuseForWrite(old, name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.ReuseForWrite(old, name, category)
	if err != nil {
		return nil, err
	}

	return errorfs.WrapFile(f, errorfs.InjectorFunc(func(op errorfs.Op) error {
		op.Path = name
		return d.fail(op)
	})), nil
}

// pages is the file system below the operations that fail. It drops the data of failed syncs.
type pages struct {
	vfs.FS
	d *Disk
}

func (p pages) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return p.fresh(name)(p.FS.Create(name, category))
}

func (p pages) ReuseForWrite(old, name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return p.fresh(name)(p.FS.ReuseForWrite(old, name, category))
}

func (p pages) Open(name string, options ...vfs.OpenOption) (vfs.File, error) {
	return p.file(name)(p.FS.Open(name, options...))
}

func (p pages) OpenDir(name string) (vfs.File, error) { return p.file(name)(p.FS.OpenDir(name)) }

func (p pages) fresh(name string) func(vfs.File, error) (vfs.File, error) {
	p.d.mu.Lock()
	delete(p.d.lost, name)
	p.d.mu.Unlock()
	return p.file(name)
}

func (p pages) file(name string) func(vfs.File, error) (vfs.File, error) {
	return func(f vfs.File, err error) (vfs.File, error) {
		if err != nil {
			return nil, err
		}
		return page{f, p.d, name}, nil
	}
}

type page struct {
	vfs.File
	d    *Disk
	name string
}

// Sync implements vfs.File.
func (p page) Sync() error {
	p.d.mu.Lock()
	lost := p.d.lost[p.name]
	p.d.mu.Unlock()

	if lost {
		return nil
	}
	return p.File.Sync()
}

// SyncData implements vfs.File.
func (p page) SyncData() error { return p.Sync() }

// Close implements vfs.File. It never fails, but blocks if the process has ended.
func (p page) Close() error {
	p.d.alive()
	return p.File.Close()
}
