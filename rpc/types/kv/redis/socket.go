package redis

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/rpc/budget"
)

const (
	// transferTimeout is how long a client may take to send the rest of a command, or to accept a part of the replies.
	transferTimeout = 30 * time.Second
	// gatherWait is how long pending commands wait for the rest of a command that has arrived in part.
	gatherWait = 2 * time.Millisecond

	// readAheadDelay is how long a write must block before the socket reads ahead, in chunks of readAheadBytes.
	readAheadDelay = 10 * time.Millisecond
	readAheadBytes = 64 << 10

	// freeMemory is what a connection may use without the budget, in bytes, so that small commands need no lock.
	freeMemory = 32 << 10
	// maxAwaitedMemory is the largest reservation that waits for the budget. Values that wait are already in memory.
	maxAwaitedMemory = 512 << 10
)

// memory charges a connection's commands and replies to its client's share of the node's memory budget.
type memory struct {
	reservation    *budget.Reservation
	used, reserved int // bytes
}

// take reserves n more bytes. Unless n is large, it waits briefly for them, or until ctx is done.
func (m *memory) take(ctx context.Context, n int) (err error) {
	if missing := m.used + n - freeMemory - m.reserved; missing > 0 {
		if missing <= maxAwaitedMemory {
			err = m.reservation.Reserve(ctx, int64(missing))
		} else {
			err = m.reservation.TryReserve(int64(missing))
		}
		if err != nil {
			return err
		}
		m.reserved += missing
	}

	m.used += n
	return nil
}

func (m *memory) release(n int) {
	m.used -= n
	excess := m.reserved - max(m.used-freeMemory, 0)
	m.reservation.ForceReserve(-int64(excess))
	m.reserved -= excess
}

// socket adds timeouts and read-ahead to a network connection. Only interrupt and Close may be called concurrently with other methods.
//
// Many clients send a whole pipeline before they read a reply. Once the kernel's buffers are full, both sides would wait for each other.
// So while a write is blocked, the socket keeps reading into memory, as far as the budget allows.
type socket struct {
	net.Conn
	memory *memory

	interrupted  atomic.Bool
	readDeadline time.Time

	ahead      [][]byte // chunks that were read ahead
	aheadTimer *time.Timer
	aheadDone  chan struct{}
}

func newSocket(c net.Conn, m *memory) *socket {
	s := &socket{Conn: c, memory: m, aheadDone: make(chan struct{}, 1)}
	s.aheadTimer = time.AfterFunc(time.Hour, s.readAhead)
	s.aheadTimer.Stop()
	return s
}

// interrupt makes all reads fail, now and later.
func (s *socket) interrupt() {
	s.interrupted.Store(true)
	_ = s.SetReadDeadline(time.Now()) // fails only on a closed connection, where reads fail too
}

func (s *socket) setReadDeadline(t time.Time) {
	if t.Equal(s.readDeadline) {
		return
	}

	s.readDeadline = t
	_ = s.SetReadDeadline(t) // see interrupt
	if s.interrupted.Load() {
		s.interrupt()
	}
}

// readBy is like Read, with a deadline. The zero time means none.
func (s *socket) readBy(deadline time.Time, p []byte) (int, error) {
	if s.interrupted.Load() {
		return 0, io.EOF
	}

	if len(s.ahead) == 0 {
		s.setReadDeadline(deadline)
		return s.Read(p)
	}

	n := copy(p, s.ahead[0])
	if s.ahead[0] = s.ahead[0][n:]; len(s.ahead[0]) == 0 {
		s.ahead[0] = nil
		s.ahead = s.ahead[1:]
		s.memory.release(readAheadBytes)
	}
	return n, nil
}

// Write implements io.Writer.
func (s *socket) Write(p []byte) (int, error) {
	s.setReadDeadline(time.Time{})
	_ = s.SetWriteDeadline(time.Now().Add(transferTimeout)) // see interrupt

	s.aheadTimer.Reset(readAheadDelay)
	n, err := s.Conn.Write(p)
	if !s.aheadTimer.Stop() {
		s.setReadDeadline(time.Now())
		<-s.aheadDone
	}
	return n, err
}

// readAhead runs while Write is blocked, until a read fails or the budget is used up.
func (s *socket) readAhead() {
	defer func() { s.aheadDone <- struct{}{} }()

	noWait, cancel := context.WithCancel(context.Background())
	cancel()

	for s.memory.take(noWait, readAheadBytes) == nil {
		chunk := make([]byte, readAheadBytes)
		n, err := io.ReadFull(s.Conn, chunk)
		if n > 0 {
			s.ahead = append(s.ahead, chunk[:n])
		} else {
			s.memory.release(readAheadBytes)
		}

		if err != nil { // unless it is the deadline, the next read returns it again
			return
		}
	}
}
