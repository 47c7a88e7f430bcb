package storagetest

import (
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Disk is an in-memory file system that injects a failure into one operation. As on a real disk, data whose sync failed
// is never stored: the operating system marks the cached pages as clean, so the next sync succeeds without writing them
// (Rebello et al., "Can Applications Recover from fsync Failures?", 2020).
type Disk struct {
	*errorfs.FS
	mem       *vfs.MemFS
	kinds     []errorfs.OpKind
	onFailure func() // called when the operation fails, before it returns

	mu     sync.Mutex
	nth    int // how many operations of these kinds remain until one fails
	failed *errorfs.Op
	lost   map[string]bool // files whose sync has failed
	exits  []error         // errors passed to Exit
	exited chan struct{}   // closed when the simulated process has exited
}

// NewDisk returns an empty disk on which the nth operation of the given kinds fails, counted from 1.
func NewDisk(nth int, kinds ...errorfs.OpKind) *Disk {
	d := &Disk{
		mem: vfs.NewCrashableMem(), kinds: kinds, onFailure: func() {}, nth: nth,
		lost: make(map[string]bool), exited: make(chan struct{}),
	}
	d.FS = errorfs.Wrap(pageCacheFS{d.mem, d}, errorfs.InjectorFunc(d.inject))
	return d
}

// inject is the errorfs injector. It returns EIO for the nth matching operation.
func (d *Disk) inject(op errorfs.Op) error {
	d.blockIfExited()
	if !slices.Contains(d.kinds, op.Kind) {
		return nil
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	d.nth--
	if d.nth != 0 {
		return nil
	}

	d.failed = &op
	if slices.Contains(Writes["sync"], op.Kind) {
		d.lost[op.Path] = true
	}

	d.onFailure()
	return syscall.EIO
}

// Exit is an OnFatal callback that simulates a process exit: it never returns, and every other goroutine blocks at its
// next disk operation.
func (d *Disk) Exit(err error) {
	d.mu.Lock()
	d.exits = append(d.exits, err)
	if len(d.exits) == 1 {
		close(d.exited)
	}
	d.mu.Unlock()
	d.blockIfExited()
}

// blockIfExited blocks forever if the simulated process has exited.
func (d *Disk) blockIfExited() {
	select {
	case <-d.exited:
		select {}
	default:
	}
}

// Crash returns a copy of the disk as it would be after a power loss, including the unsynced data if unsynced is true.
func (d *Disk) Crash(unsynced bool) vfs.FS {
	cfg := vfs.CrashCloneCfg{}
	if unsynced {
		cfg = vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))}
	}
	return d.mem.CrashClone(cfg)
}

// ReuseForWrite implements vfs.FS. Unlike errorfs, it also injects failures into the returned file.
func (d *Disk) ReuseForWrite(old, name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := d.FS.ReuseForWrite(old, name, category)
	if err != nil {
		return nil, err
	}

	return errorfs.WrapFile(f, errorfs.InjectorFunc(func(op errorfs.Op) error {
		op.Path = name
		return d.inject(op)
	})), nil
}

// pageCacheFS is the layer below the failure injection. It drops the data of files whose sync has failed.
type pageCacheFS struct {
	vfs.FS
	d *Disk
}

func (p pageCacheFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return p.wrapNewFile(name)(p.FS.Create(name, category))
}

func (p pageCacheFS) ReuseForWrite(old, name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return p.wrapNewFile(name)(p.FS.ReuseForWrite(old, name, category))
}

func (p pageCacheFS) Open(name string, options ...vfs.OpenOption) (vfs.File, error) {
	return p.wrapFile(name)(p.FS.Open(name, options...))
}

func (p pageCacheFS) OpenDir(name string) (vfs.File, error) {
	return p.wrapFile(name)(p.FS.OpenDir(name))
}

func (p pageCacheFS) wrapNewFile(name string) func(vfs.File, error) (vfs.File, error) {
	p.d.mu.Lock()
	delete(p.d.lost, name)
	p.d.mu.Unlock()
	return p.wrapFile(name)
}

func (p pageCacheFS) wrapFile(name string) func(vfs.File, error) (vfs.File, error) {
	return func(f vfs.File, err error) (vfs.File, error) {
		if err != nil {
			return nil, err
		}
		return pageCacheFile{f, p.d, name}, nil
	}
}

type pageCacheFile struct {
	vfs.File
	d    *Disk
	name string
}

// Sync implements vfs.File.
func (p pageCacheFile) Sync() error {
	p.d.mu.Lock()
	lost := p.d.lost[p.name]
	p.d.mu.Unlock()

	if lost {
		return nil
	}
	return p.File.Sync()
}

// SyncData implements vfs.File.
func (p pageCacheFile) SyncData() error { return p.Sync() }

// Close implements vfs.File. It never fails, but blocks if the simulated process has exited.
func (p pageCacheFile) Close() error {
	p.d.blockIfExited()
	return p.File.Close()
}
