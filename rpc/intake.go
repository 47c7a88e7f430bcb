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

// gRPC collects a message until it is complete, and does not reveal how much has arrived. For a call with one request,
// the time shows that it may be large; see slowReceipt. A stream is idle most of the time, so intake reads the sizes from
// the HTTP/2 frames as they pass (RFC 9113, section 4.1).

const (
	frameHeaderBytes   = 9
	messageHeaderBytes = 5 // of gRPC: a flag and the length
	prefaceBytes       = len(http2.ClientPreface)
	// intakeStep is how much the count must change before the budget hears of it.
	// Each step is a small reservation, for which there is room even if large requests of the principal must wait.
	intakeStep = 64 << 10
)

var errIntake = errors.New("the incomplete messages of the connection need too much memory")

// countingCredentials wraps each connection in an intake, after TLS.
type countingCredentials struct {
	credentials.TransportCredentials
}

func (c countingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	remote, known := raw.RemoteAddr().(remoteAddr)
	if err != nil || !known {
		return conn, info, err
	}

	in := &intake{Conn: conn, incomplete: incomplete{skip: prefaceBytes, messages: make(map[uint32]*partial)}}
	remote.connection.intake.Store(in)
	return in, info, nil
}

// intake is a connection that counts its incomplete messages while it has streams.
type intake struct {
	net.Conn
	incomplete incomplete   // only for the reader
	bytes      atomic.Int64 // a copy of incomplete.bytes

	mu      sync.Mutex
	streams int
	claim   *budget.Claim
	held    int64
}

// intakeOf returns the intake of a gRPC call, or nil.
func intakeOf(ctx context.Context) *intake {
	if c := connectionOf(ctx); c != nil {
		return c.intake.Load()
	}
	return nil
}

// watch makes the connection count against the principal of a claim until the returned function is called. in may be nil.
func (in *intake) watch(of *budget.Claim) (end func()) {
	if in == nil {
		return func() {}
	}

	in.mu.Lock()
	defer in.mu.Unlock()

	if in.streams == 0 {
		in.claim = of.Sibling()
		in.held = 0
	}

	in.streams++
	return func() {
		in.mu.Lock()
		defer in.mu.Unlock()
		if in.streams--; in.streams == 0 {
			in.claim.End()
		}
	}
}

// Read implements net.Conn. After its error, gRPC closes the connection.
func (in *intake) Read(b []byte) (int, error) {
	n, err := in.Conn.Read(b)
	in.incomplete.scan(b[:n])
	in.bytes.Store(in.incomplete.bytes)
	if err == nil && !in.reserve() {
		return 0, errIntake
	}
	return n, err
}

func (in *intake) reserve() bool {
	in.mu.Lock()
	defer in.mu.Unlock()

	// The rest belongs to calls with one request, which count it themselves.
	needed := min(in.incomplete.bytes, int64(in.streams)*maxRequest) / intakeStep * intakeStep
	for ; in.held < needed; in.held += intakeStep {
		if in.claim.Try(intakeStep) != nil {
			return false
		}
	}

	in.claim.Add(needed - in.held)
	in.held = needed
	return true
}

// incomplete follows the frames that a client sends. It trusts their syntax, because gRPC ends a connection that breaks it.
type incomplete struct {
	bytes    int64
	messages map[uint32]*partial // by stream

	header []byte // of the next frame, as far as it has arrived
	stream uint32
	data   int  // bytes of the current frame that belong to messages
	skip   int  // other bytes, which follow those
	padded bool // the next byte is the length of the padding
	ends   bool // the frame is the last of its stream
}

// partial is the message that a stream is receiving.
type partial struct {
	header            []byte
	received, missing int64
}

func (c *incomplete) scan(b []byte) {
	for len(b) > 0 {
		var used int
		switch {
		case c.padded && c.data > 0:
			used = 1
			c.padded = false
			c.skip = min(int(b[0]), c.data-1)
			c.data -= 1 + c.skip
		case c.data > 0:
			used = min(c.data, len(b))
			c.data -= used
			c.receive(b[:used])
		case c.skip > 0:
			used = min(c.skip, len(b))
			c.skip -= used
		default:
			used = min(frameHeaderBytes-len(c.header), len(b))
			if c.header = append(c.header, b[:used]...); len(c.header) == frameHeaderBytes {
				c.beginFrame()
			}
		}

		b = b[used:]
		if c.ends && c.data == 0 {
			c.forget(c.stream)
			c.ends = false
		}
	}
}

func (c *incomplete) beginFrame() {
	length := int(binary.BigEndian.Uint32(c.header) >> 8)
	kind := http2.FrameType(c.header[3])
	flags := http2.Flags(c.header[4])
	c.stream = binary.BigEndian.Uint32(c.header[5:]) & math.MaxInt32
	c.header = c.header[:0]

	if kind != http2.FrameData {
		c.skip = length
		c.ends = kind == http2.FrameRSTStream
		return
	}

	c.data, c.padded, c.ends = length, flags.Has(http2.FlagDataPadded), flags.Has(http2.FlagDataEndStream)
}

func (c *incomplete) receive(b []byte) {
	m := c.messages[c.stream]
	if m == nil {
		// Clients need not end the streams that the server has ended. The bytes of such streams stay in the count.
		if len(c.messages) > 2*maxStreams {
			c.bytes += int64(len(b))
			return
		}
		m = new(partial)
		c.messages[c.stream] = m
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
		c.bytes += used

		if m.missing == 0 {
			c.bytes -= m.received
			m.received = 0
		}
	}

	if m.missing == 0 && len(m.header) == 0 {
		delete(c.messages, c.stream)
	}
}

func (c *incomplete) forget(stream uint32) {
	if m := c.messages[stream]; m != nil {
		c.bytes -= m.received
		delete(c.messages, stream)
	}
}
