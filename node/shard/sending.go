package shard

import (
	"errors"
	"io"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/storage"
)

// retainLogFor is how long log compaction stays disabled after a snapshot was sent, so that the receiver can catch up.
const retainLogFor = time.Minute

var errSending = errors.New("the log must be kept for a replica that is receiving the state")

// outgoingSnapshots tracks the snapshots that are being sent, in order to delay log compaction. After installing a snapshot,
// the receiver needs the entries that follow it. If those were compacted in the meantime, it would need a newer snapshot, and
// under constant load it would never catch up.
type outgoingSnapshots struct {
	mu    sync.Mutex // guards the fields below
	count int        // snapshots being sent
	until time.Time  // the log is retained until then for receivers that are catching up
}

func (s *outgoingSnapshots) begin() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.count++
}

func (s *outgoingSnapshots) end(arrived bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.count--
	if arrived {
		s.until = time.Now().Add(retainLogFor)
	}
}

// needLog reports whether the log must be kept.
func (s *outgoingSnapshots) needLog() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.count > 0 || time.Now().Before(s.until)
}

// snapshotStream is the data of an outgoing snapshot. Closing it ends the transfer in outgoingSnapshots.
type snapshotStream struct {
	*storage.Export
	outgoing *outgoingSnapshots
	complete bool // the stream was read to its end
	once     sync.Once
}

func (s *snapshotStream) Read(b []byte) (int, error) {
	n, err := s.Export.Read(b)
	s.complete = s.complete || errors.Is(err, io.EOF)
	return n, err
}

// Close may be called more than once.
func (s *snapshotStream) Close() (err error) {
	s.once.Do(func() {
		s.outgoing.end(s.complete)
		err = s.Export.Close()
	})
	return err
}
