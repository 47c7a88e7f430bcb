// Package pace slows down the writing of memtables to tables. Pebble writes a full memtable as fast as it can. The
// replicas of a shard fill their memtables with the same entries, so all of them do this at the same moment, and
// requests wait for processors and disks on all nodes at once. There is no need to hurry: a table only has to be
// complete before the next memtables are full.
//
// Compactions are not slowed down. It is not known in advance how much they have to write, and Pebble stops accepting
// writes if they fall behind.
package pace

import (
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// Flush is the write category of the tables that Pebble creates from memtables.
const Flush vfs.DiskWriteCategory = "pebble-memtable-flush"

const (
	// ahead is roughly how many times faster a table is written than its log was filled. It is not exact because Pebble
	// starts some logs early.
	ahead = 4
	// slowest is the lowest rate in bytes per second. It applies if a memtable took hours to fill.
	slowest = 16 << 20
	// step is the shortest pause. Pebble writes a few KiB at a time, and a timer for each write would cost more than
	// the write itself. After a delay of up to maxCredit, the following pauses are shorter to compensate.
	step      = 10 * time.Millisecond
	maxCredit = 4 * step
)

// FS is a file system for one database. Its methods are safe for concurrent use.
type FS struct {
	vfs.FS
	logBytes float64

	mu      sync.Mutex
	rate    int64         // bytes per second
	log     time.Time     // when the newest write-ahead log was created
	due     time.Time     // when the next bytes may be written; one table is written at a time
	hurried int           // calls of Hurry without a matching Relax
	hurry   chan struct{} // closed while hurried is positive
}

// New returns the file system of a database that starts a new write-ahead log after logBytes. There are no pauses until
// the first call of Relax, because opening a database waits until the memtables left in its logs are written.
func New(fs vfs.FS, logBytes int64) *FS {
	p := &FS{FS: fs, logBytes: float64(logBytes), log: time.Now(), rate: slowest, hurry: make(chan struct{})}
	p.Hurry()
	return p
}

// Hurry ends all pauses until Relax has been called as often. Call it while something waits for a table to be written.
func (p *FS) Hurry() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hurried++; p.hurried == 1 {
		close(p.hurry)
	}
}

// Relax undoes one call of Hurry.
func (p *FS) Relax() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hurried--; p.hurried == 0 {
		p.hurry = make(chan struct{})
	}
}

// Listen ends the pauses while Pebble blocks writes because it has fallen behind.
func (p *FS) Listen(events *pebble.EventListener) {
	events.WriteStallBegin = func(pebble.WriteStallBeginInfo) { p.Hurry() }
	events.WriteStallEnd = func() { p.Relax() }
}

// Create implements vfs.FS.
func (p *FS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	p.begun(name)
	f, err := p.FS.Create(name, category)
	if err != nil || category != Flush {
		return f, err
	}
	return &file{f, p}, nil
}

// ReuseForWrite implements vfs.FS.
func (p *FS) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	p.begun(to)
	return p.FS.ReuseForWrite(from, to, category)
}

// begun adapts the rate to the time that it took to fill the last log.
func (p *FS) begun(name string) {
	if !strings.HasSuffix(name, ".log") {
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	took := max(now.Sub(p.log), time.Millisecond)
	p.log = now
	p.rate = max(int64(ahead*p.logBytes/took.Seconds()), slowest)
}

type file struct {
	vfs.File
	p *FS
}

// Write implements vfs.File.
func (f *file) Write(b []byte) (int, error) {
	if early, hurry := f.p.take(len(b)); early > 0 {
		t := time.NewTimer(early)
		defer t.Stop()
		select {
		case <-hurry:
		case <-t.C:
		}
	}
	return f.File.Write(b)
}

// take accounts for n bytes and returns how long to wait before writing them.
func (p *FS) take(n int) (early time.Duration, hurry <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	if p.hurried > 0 {
		p.due = now
		return 0, nil
	}

	if longest := now.Add(-maxCredit); p.due.Before(longest) {
		p.due = longest
	}
	if early = p.due.Sub(now); early < step {
		early = 0
	}

	p.due = p.due.Add(time.Duration(float64(n) / float64(p.rate) * float64(time.Second)))
	return early, p.hurry
}
