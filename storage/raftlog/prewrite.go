package raftlog

import (
	"errors"
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// prewriter gives Pebble write-ahead logs whose blocks were written before. A sync of a growing file is slower, because
// the file system must also make the new size and blocks durable in its own journal. Pebble reuses old logs, which
// avoids this too, but only once they are large: its first logs are small, and each reuse makes a file only a little
// longer. With a spare file of full size, a log has all its blocks from the start.
type prewriter struct {
	vfs.FS
	spare string // path of the spare file
	size  int64

	mu     sync.Mutex
	logs   int  // created so far
	ready  bool // the spare is complete and durable
	making bool
	closed bool
	stop   chan struct{} // closed by close
	work   sync.WaitGroup
}

// newPrewriter returns a prewriter that keeps a spare of size bytes in dir. An existing spare may be incomplete, so it
// is written again when one is needed. newPrewriter itself changes nothing on disk, so that a database can be opened
// read-only.
func newPrewriter(fs vfs.FS, dir string, size int64) *prewriter {
	return &prewriter{FS: fs, spare: fs.PathJoin(dir, "spare"), size: size, stop: make(chan struct{})}
}

func isLog(name string) bool { return strings.HasSuffix(name, ".log") }

// Create implements vfs.FS.
func (p *prewriter) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if isLog(name) {
		if f, err := p.take(name, category); f != nil || err != nil {
			return f, err
		}
	}
	return p.FS.Create(name, category)
}

// ReuseForWrite implements vfs.FS. If the old log is too short, it is replaced by the spare.
func (p *prewriter) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if !isLog(to) || p.full(from) {
		return p.FS.ReuseForWrite(from, to, category)
	}

	f, err := p.take(to, category)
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

func (p *prewriter) full(name string) bool {
	info, err := p.Stat(name)
	return err == nil && info.Size() >= p.size
}

// take turns the spare, if there is one, into the log of the given name, and starts to write the next spare. The first
// log does not start one, because many databases never need a second log.
func (p *prewriter) take(name string, category vfs.DiskWriteCategory) (f vfs.File, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.ready {
		p.ready = false
		if f, err = p.FS.ReuseForWrite(p.spare, name, category); err != nil {
			return nil, err
		}
	}

	p.logs++
	if !p.making && !p.closed && p.logs > 1 {
		p.making = true
		p.work.Go(p.make)
	}
	return f, nil
}

// make writes a spare. It ignores errors: without a spare Pebble creates its logs as usual, and a failing disk also
// shows in the log itself.
func (p *prewriter) make() {
	err := p.fill()
	p.mu.Lock()
	p.making = false
	p.ready = err == nil
	p.mu.Unlock()
}

// A spare is written in small steps with pauses, because a sync of the log waits for everything else that is being
// written to the disk. This takes about ten seconds. If a log is full earlier, the next one does without a spare.
const (
	fillBytes = 64 << 10
	fillPause = 15 * time.Millisecond
)

func (p *prewriter) fill() (err error) {
	if u, err := p.GetDiskUsage(p.PathDir(p.spare)); err == nil && u.AvailBytes < 8*uint64(p.size) {
		return errors.New("no space for a spare")
	}

	f, err := p.FS.Create(p.spare, "pebble-wal")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	zeros := make([]byte, min(fillBytes, p.size))
	for written := int64(0); written < p.size; written += int64(len(zeros)) {
		if written > 0 && p.stopped(fillPause) { // pause after slow steps too: a slow disk needs more time for the log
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

// stopped waits and reports whether the prewriter was closed in the meantime.
func (p *prewriter) stopped(wait time.Duration) bool {
	t := time.NewTimer(wait)
	defer t.Stop()

	select {
	case <-p.stop:
		return true
	case <-t.C:
		return false
	}
}

// close stops writing the spare and waits until that has ended.
func (p *prewriter) close() {
	p.mu.Lock()
	p.closed = true
	close(p.stop)
	p.mu.Unlock()
	p.work.Wait()
}
