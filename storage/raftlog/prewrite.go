package raftlog

import (
	"errors"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// prewriter is a file system that gives Pebble write-ahead logs (WALs) whose blocks have already been written with
// zeros. Syncing a growing file is slower, because the file system must also journal the new size and block
// allocations.
//
// Pebble recycles old WALs for the same reason, but that helps only once they have reached full size: the first WALs
// are small, and each reuse extends a file only a little. prewriter fills a full-size file, the spare, in the background and
// renames it into place as the next WAL.
type prewriter struct {
	vfs.FS
	spare string // path of the spare file
	size  int64  // size of a full WAL in bytes

	mu        sync.Mutex // guards the next four fields
	takeCalls int        // number of calls to takeSpare
	ready     bool       // the spare is complete and durable
	making    bool       // a goroutine is writing the spare
	closed    bool

	stop chan struct{} // closed by close
	work sync.WaitGroup
}

// newPrewriter returns a prewriter that keeps a spare of size bytes in dir. A spare left by a previous process may be
// incomplete, so it is ignored and later overwritten. newPrewriter does not touch the disk, so that a database can be
// opened read-only.
func newPrewriter(fs vfs.FS, dir string, size int64) *prewriter {
	return &prewriter{FS: fs, spare: fs.PathJoin(dir, "spare"), size: size, stop: make(chan struct{})}
}

func isLog(name string) bool { return strings.HasSuffix(name, ".log") }

// Create implements vfs.FS.
func (p *prewriter) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if isLog(name) {
		f, err := p.takeSpare(name, category)
		if err != nil {
			return nil, err
		}
		if f != nil {
			return f, nil
		}
	}
	return p.FS.Create(name, category)
}

// ReuseForWrite implements vfs.FS. If the recycled WAL is not full size and a spare is ready, the spare is used instead.
func (p *prewriter) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if !isLog(to) || p.isFullSize(from) {
		return p.FS.ReuseForWrite(from, to, category)
	}

	f, err := p.takeSpare(to, category)
	if err != nil {
		return nil, err
	}
	if f == nil {
		return p.FS.ReuseForWrite(from, to, category)
	}
	if err := p.Remove(from); err != nil {
		return nil, errors.Join(err, f.Close())
	}

	return f, nil
}

func (p *prewriter) isFullSize(name string) bool {
	info, err := p.Stat(name)
	return err == nil && info.Size() >= p.size
}

// takeSpare renames the spare to name and opens it, or returns a nil file if no spare is ready. It also starts writing
// the next spare, except on the first call, because many databases never need a second WAL.
func (p *prewriter) takeSpare(name string, category vfs.DiskWriteCategory) (f vfs.File, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.ready {
		p.ready = false
		if f, err = p.FS.ReuseForWrite(p.spare, name, category); err != nil {
			return nil, err
		}
	}

	p.takeCalls++
	if !p.making && !p.closed && p.takeCalls > 1 {
		p.making = true
		p.work.Go(p.makeSpare)
	}
	return f, nil
}

// makeSpare writes the next spare. Errors are ignored: without a spare Pebble creates its WALs as usual, and a failing
// disk is detected on the WAL itself.
func (p *prewriter) makeSpare() {
	err := p.fill()
	p.mu.Lock()
	p.making = false
	p.ready = err == nil
	p.mu.Unlock()
}

// The spare is written in small, paced steps, because a WAL sync has to wait for other writes to the same disk. If the
// current WAL fills up before the spare is ready, the next WAL is created without one.
const (
	fillBytes = 64 << 10
	fillPause = 15 * time.Millisecond

	// minFreeFactor is the free disk space that writing a spare requires, as a multiple of the spare's size.
	minFreeFactor = 8
)

// fill creates the spare and fills it with zeros.
func (p *prewriter) fill() (err error) {
	if u, err := p.GetDiskUsage(p.PathDir(p.spare)); err == nil && u.AvailBytes < minFreeFactor*uint64(p.size) {
		return errors.New("no space for a spare")
	}

	f, err := p.FS.Create(p.spare, "pebble-wal")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	zeros := make([]byte, min(fillBytes, p.size))
	for written := int64(0); written < p.size; written += int64(len(zeros)) {
		// Pause even after a slow write: the slower the disk, the more the WAL syncs need it to be idle.
		if written > 0 && sleep.ClosedWithin(fillPause, p.stop) {
			return errors.New("closed")
		}
		if _, err := f.Write(zeros); err != nil {
			return err
		}
		if err := f.SyncData(); err != nil {
			return err
		}
	}

	return f.Sync()
}

// close stops the goroutine that writes the spare and waits for it to exit.
func (p *prewriter) close() {
	p.mu.Lock()
	p.closed = true
	close(p.stop)
	p.mu.Unlock()
	p.work.Wait()
}
