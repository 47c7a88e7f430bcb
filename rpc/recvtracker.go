package rpc

import (
	"context"
	"encoding/binary"
	"errors"
	"math"
	"net"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/credentials"

	"github.com/holdfastdb/holdfast/rpc/budget"
)

// gRPC buffers a message until it is complete, and does not reveal how much of it has arrived. For a call with a single
// request, a slow arrival suggests a large message; see slowRecvThreshold. That heuristic does not work for a stream, which
// is idle most of the time, so recvTracker reads the sizes from the HTTP/2 frames as they pass (RFC 9113, section 4.1).

const (
	frameHeaderBytes   = 9
	messageHeaderBytes = 5 // gRPC's message prefix: a compression flag and the length
	prefaceBytes       = len(http2.ClientPreface)
	// recvStep is the granularity, in bytes, in which incomplete messages are charged to the budget. Each increment counts as a small
	// reservation, so it can succeed even while the principal's large requests have to wait.
	recvStep = 64 << 10
)

var errRecvMemory = errors.New("the incomplete messages of the connection need too much memory")

// recvTrackingCredentials wraps each connection in a recvTracker after the TLS handshake, where the frames are plaintext.
type recvTrackingCredentials struct {
	credentials.TransportCredentials
}

// ServerHandshake implements credentials.TransportCredentials.
func (c recvTrackingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return conn, info, err
	}

	remote, ok := raw.RemoteAddr().(remoteAddr)
	if !ok {
		return conn, info, nil
	}

	t := &recvTracker{Conn: conn, scanner: frameScanner{skipLeft: prefaceBytes, messages: make(map[uint32]*partialMessage)}}
	remote.connection.recvTracker.Store(t)
	return t, info, nil
}

// recvTracker wraps a gRPC connection and charges its partially received messages to the budget, for as long as at least one
// stream has called track.
type recvTracker struct {
	net.Conn
	scanner      frameScanner // used only by the goroutine that calls Read
	pendingBytes atomic.Int64 // a copy of scanner.bytes for other goroutines

	mu          sync.Mutex // guards the fields below
	streams     int        // calls of track that have not ended
	reservation *budget.Reservation
	held        int64 // bytes charged to the reservation, a multiple of recvStep
}

// recvTrackerOf returns the recvTracker of a gRPC call's connection, or nil.
func recvTrackerOf(ctx context.Context) *recvTracker {
	if c := connectionOf(ctx); c != nil {
		return c.recvTracker.Load()
	}
	return nil
}

// track charges the connection's incomplete messages to the budget until end is called. If calls of track overlap, the memory is charged
// to the account of the first call's owner. The receiver may be nil.
func (t *recvTracker) track(owner *budget.Reservation) (end func()) {
	if t == nil {
		return func() {}
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	if t.streams == 0 {
		t.reservation = owner.Sibling()
		t.held = 0
	}

	t.streams++
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.streams--
		if t.streams == 0 {
			t.reservation.Release()
		}
	}
}

// Read implements net.Conn. It fails if the budget is exhausted, which makes gRPC close the connection.
func (t *recvTracker) Read(b []byte) (int, error) {
	n, err := t.Conn.Read(b)
	t.scanner.scan(b[:n])
	t.pendingBytes.Store(t.scanner.bytes)
	if err == nil && !t.reserve() {
		return 0, errRecvMemory
	}
	return n, err
}

// reserve adjusts the reservation to the bytes that are pending, and reports whether the budget allowed that.
func (t *recvTracker) reserve() bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Each tracked stream has at most one incomplete message. Anything beyond that belongs to calls with a single request,
	// which do their own accounting.
	needed := min(t.scanner.bytes, int64(t.streams)*maxRequest) / recvStep * recvStep
	for ; t.held < needed; t.held += recvStep {
		if t.reservation.TryReserve(recvStep) != nil {
			return false
		}
	}

	t.reservation.ForceReserve(needed - t.held)
	t.held = needed
	return true
}

// frameScanner parses the HTTP/2 frames that a client sends, just far enough to count the bytes of incomplete gRPC messages.
// It does not validate them, because gRPC closes a connection that violates the protocol.
type frameScanner struct {
	bytes    int64                      // total received for all incomplete messages
	messages map[uint32]*partialMessage // by stream ID

	header     []byte // the part of the next frame header that has arrived
	stream     uint32 // stream ID of the current frame
	dataLeft   int    // message bytes remaining in the current frame
	skipLeft   int    // bytes to skip after those: padding, a non-DATA payload or the preface
	padded     bool   // the next byte is the padding length
	endsStream bool   // the current frame is the last of its stream
}

// partialMessage is the gRPC message that a stream is currently receiving.
type partialMessage struct {
	header            []byte // the part of the message prefix that has arrived
	received, missing int64  // payload bytes
}

// scan consumes the next bytes from the connection, which may start and end anywhere in a frame.
func (s *frameScanner) scan(b []byte) {
	for len(b) > 0 {
		var used int
		switch {
		case s.padded && s.dataLeft > 0:
			used = 1
			s.padded = false
			s.skipLeft = min(int(b[0]), s.dataLeft-1)
			s.dataLeft -= 1 + s.skipLeft
		case s.dataLeft > 0:
			used = min(s.dataLeft, len(b))
			s.dataLeft -= used
			s.receive(b[:used])
		case s.skipLeft > 0:
			used = min(s.skipLeft, len(b))
			s.skipLeft -= used
		default:
			used = min(frameHeaderBytes-len(s.header), len(b))
			s.header = append(s.header, b[:used]...)
			if len(s.header) == frameHeaderBytes {
				s.beginFrame()
			}
		}

		b = b[used:]
		if s.endsStream && s.dataLeft == 0 {
			s.forget(s.stream)
			s.endsStream = false
		}
	}
}

// beginFrame parses a complete frame header.
func (s *frameScanner) beginFrame() {
	length := int(binary.BigEndian.Uint32(s.header) >> 8)
	kind := http2.FrameType(s.header[3])
	flags := http2.Flags(s.header[4])
	s.stream = binary.BigEndian.Uint32(s.header[5:]) & math.MaxInt32
	s.header = s.header[:0]

	if kind != http2.FrameData {
		s.skipLeft = length
		s.endsStream = kind == http2.FrameRSTStream
		return
	}

	s.dataLeft = length
	s.padded = flags.Has(http2.FlagDataPadded)
	s.endsStream = flags.Has(http2.FlagDataEndStream)
}

// receive consumes part of a DATA frame's payload, which may span several messages.
func (s *frameScanner) receive(b []byte) {
	m := s.messages[s.stream]
	if m == nil && isWholeMessage(b) {
		return
	}
	if m == nil {
		// A client does not have to close a stream that the server has closed, so the map needs a bound. The bytes of streams that do not
		// fit into the map are added to s.bytes and never subtracted.
		if len(s.messages) > 2*maxStreams {
			s.bytes += int64(len(b))
			return
		}
		m = new(partialMessage)
		s.messages[s.stream] = m
	}

	for len(b) > 0 {
		if m.missing == 0 {
			used := min(messageHeaderBytes-len(m.header), len(b))
			m.header = append(m.header, b[:used]...)
			b = b[used:]
			if len(m.header) == messageHeaderBytes {
				m.missing = int64(binary.BigEndian.Uint32(m.header[1:]))
				m.header = m.header[:0]
			}
			continue
		}

		used := min(m.missing, int64(len(b)))
		b = b[used:]
		m.missing -= used
		m.received += used
		s.bytes += used

		if m.missing == 0 {
			s.bytes -= m.received
			m.received = 0
		}
	}

	if m.missing == 0 && len(m.header) == 0 {
		delete(s.messages, s.stream)
	}
}

// isWholeMessage reports whether b is exactly one gRPC message, which is the usual case.
func isWholeMessage(b []byte) bool {
	return len(b) >= messageHeaderBytes && int64(binary.BigEndian.Uint32(b[1:])) == int64(len(b)-messageHeaderBytes)
}

// forget drops the incomplete message of a stream that has ended.
func (s *frameScanner) forget(stream uint32) {
	if m := s.messages[stream]; m != nil {
		s.bytes -= m.received
		delete(s.messages, stream)
	}
}
