// Package pace slows down Pebble's flushes and compactions to reduce tail latency. Pebble flushes a full memtable as fast as
// it can. The replicas of a shard fill their memtables with the same entries, so they all flush at the same moment, and
// requests then compete for CPU and disk on every node at once. A flush only has to finish before the next memtables
// fill up, so FS limits it to a small multiple of the recent write rate.
//
// The amount that compactions will write is not known in advance, so no such rate exists for them. They instead pause according to the
// latency of foreground calls, as long as the database keeps up; see FS.PaceCompactions.
package pace

import (
	"strings"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// The write categories of the tables that Pebble creates from memtables, and from other tables.
const (
	Flush      vfs.DiskWriteCategory = "pebble-memtable-flush"
	Compaction vfs.DiskWriteCategory = "pebble-compaction"
)

const (
	// speedup is the ratio of the flush rate to the rate at which the last write-ahead log (WAL) was filled. It is
	// approximate, because Pebble rotates some WALs before they are full.
	speedup = 4
	// minRate is the lowest flush rate, in bytes per second. It applies when a memtable fills slowly.
	minRate = 16 << 20
	// minPause is the shortest sleep. Pebble writes a few KiB at a time, and a timer for each write would cost more than
	// the write itself.
	minPause = 10 * time.Millisecond
	// maxCredit bounds the burst with which a flush that has fallen behind schedule may catch up.
	maxCredit = 4 * minPause
)

// FS wraps the file system of one database and paces the writes of flushes and compactions. Its methods are safe for concurrent use.
type FS struct {
	vfs.FS
	logBytes float64 // size at which the WAL is rotated

	mu           sync.Mutex    // guards the fields below
	pacer        *sleep.Pacer  // for compactions; nil while they run at full speed
	rate         int64         // bytes per second
	lastRotation time.Time     // when the newest WAL was created
	due          time.Time     // when the next bytes may be written; Pebble runs one flush at a time
	suspensions  int           // number of Suspend calls without a matching Resume
	suspended    chan struct{} // closed while pacing is suspended, to wake a sleeping write
}

// New wraps fs for a database that rotates its WAL every logBytes. Pacing starts out suspended, because pebble.Open
// waits for the recovered memtables to be flushed. Call Resume once the database is open.
func New(fs vfs.FS, logBytes int64) *FS {
	p := &FS{FS: fs, logBytes: float64(logBytes), lastRotation: time.Now(), rate: minRate, suspended: make(chan struct{})}
	p.Suspend()
	return p
}

// Suspend turns pacing off until the matching call to Resume. Calls may be nested. Use it while something is waiting
// for a flush.
func (p *FS) Suspend() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.suspensions++
	if p.suspensions == 1 {
		close(p.suspended)
	}
}

// Resume undoes one call to Suspend.
func (p *FS) Resume() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.suspensions--
	if p.suspensions == 0 {
		p.suspended = make(chan struct{})
	}
}

// PaceCompactions sets the pacer of running and future compactions. With nil, which is the default, they are not paced.
// Set nil while compactions are behind, because Pebble would otherwise stall writes.
func (p *FS) PaceCompactions(pacer *sleep.Pacer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pacer = pacer
}

// Listen installs event handlers that suspend pacing during a write stall.
func (p *FS) Listen(events *pebble.EventListener) {
	events.WriteStallBegin = func(pebble.WriteStallBeginInfo) { p.Suspend() }
	events.WriteStallEnd = func() { p.Resume() }
}

// Create implements vfs.FS.
func (p *FS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	p.updateRate(name)
	f, err := p.FS.Create(name, category)
	if err != nil {
		return nil, err
	}

	switch {
	case category == Flush:
		return &pacedFile{f, p}, nil
	case category == Compaction && strings.HasSuffix(name, ".sst"): // its blob file would count the table's pauses as work
		return &compactionFile{File: f, p: p}, nil
	}
	return f, nil
}

// ReuseForWrite implements vfs.FS.
func (p *FS) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	p.updateRate(to)
	return p.FS.ReuseForWrite(from, to, category)
}

// updateRate is called for every new file. If the file is a WAL, it derives the flush rate from the time it took to
// fill the previous one.
func (p *FS) updateRate(name string) {
	if !strings.HasSuffix(name, ".log") {
		return
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	took := max(now.Sub(p.lastRotation), time.Millisecond)
	p.lastRotation = now
	p.rate = max(int64(speedup*p.logBytes/took.Seconds()), minRate)
}

type pacedFile struct {
	vfs.File
	p *FS
}

// Write implements vfs.File.
func (f *pacedFile) Write(b []byte) (int, error) {
	if delay, suspended := f.p.reserve(len(b)); delay > 0 {
		sleep.ClosedWithin(delay, suspended)
	}
	return f.File.Write(b)
}

// reserve accounts for n bytes and returns how long to wait before writing them. The caller should stop waiting as soon as
// the returned channel is closed.
func (p *FS) reserve(n int) (delay time.Duration, suspended <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()

	now := time.Now()
	if p.suspensions > 0 {
		p.due = now
		return 0, nil
	}

	if earliest := now.Add(-maxCredit); p.due.Before(earliest) {
		p.due = earliest
	}

	delay = p.due.Sub(now)
	if delay < minPause {
		delay = 0
	}

	p.due = p.due.Add(time.Duration(float64(n) / float64(p.rate) * float64(time.Second)))
	return delay, p.suspended
}

// compactionFile is a table that a compaction writes. A pause in Write also stops the compaction from reading and merging.
type compactionFile struct {
	vfs.File
	p     *FS
	pause func(stop <-chan struct{}) // nil until the first paced write
}

// Write implements vfs.File.
func (f *compactionFile) Write(b []byte) (int, error) {
	f.p.mu.Lock()
	pacer := f.p.pacer
	suspended := f.p.suspended
	f.p.mu.Unlock()

	if pacer != nil {
		if f.pause == nil {
			f.pause = pacer.Start()
		}
		f.pause(suspended)
	}
	return f.File.Write(b)
}
