package beanstalk

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const defaultTube = "default"

// errHangUp makes the server close the connection without a reply.
var errHangUp = errors.New("the connection has ended")

// conn is a client connection. One goroutine executes its commands, in order.
type conn struct {
	server *Server
	socket net.Conn
	in     *bufio.Reader
	tubes  tubes

	usedTube         string
	watched          []string
	reserved         map[uint64]reservation
	producer, worker bool
}

func (s *Server) open(socket net.Conn) *conn {
	s.usage.connections.Add(1)
	s.usage.accepted.Add(1)
	s.usage.add(tubeConnCounts{using: 1, watching: 1}, defaultTube)

	return &conn{
		server: s, socket: socket, in: bufio.NewReaderSize(socket, bufferSize),
		tubes:    tubes{node: s.node, engine: s.engine, principal: s.options.Principal, addr: socket.RemoteAddr(), worker: "beanstalk/" + socket.RemoteAddr().String()},
		usedTube: defaultTube, watched: []string{defaultTube}, reserved: make(map[uint64]reservation),
	}
}

func (c *conn) serve(ctx context.Context) {
	defer c.close(ctx)
	defer context.AfterFunc(c.server.servingCtx, c.interrupt)()

	for c.server.servingCtx.Err() == nil {
		err := c.handleCommand(ctx)
		if err != nil && !errors.Is(err, errHangUp) {
			err = c.reply("%s", c.errorReplyFor(err))
		}
		if err != nil {
			return
		}
	}
}

// close releases the connection's jobs and then closes the socket, so that a client that sees EOF knows that its jobs have been
// released.
func (c *conn) close(ctx context.Context) {
	c.abandonAll(ctx)
	u := &c.server.usage
	u.add(tubeConnCounts{using: -1}, c.usedTube)
	u.add(tubeConnCounts{watching: -1}, c.watched...)

	if c.producer {
		u.producers.Add(-1)
	}
	if c.worker {
		u.workers.Add(-1)
	}

	u.connections.Add(-1)
	_ = c.socket.Close()
}

// handleCommand reads and executes one command. If it returns an error, no reply has been sent yet.
func (c *conn) handleCommand(ctx context.Context) error {
	c.setDeadline(time.Time{})
	line, err := readLine(c.in)
	if errors.Is(err, errBadFormat) {
		return err
	}
	if err != nil {
		return errHangUp
	}

	req, err := parse(line, c.server.options.MaxJobSize)
	if req.command != "" {
		c.server.usage.countCommand(req.command)
	}
	if err != nil {
		return err
	}
	return c.execute(ctx, req)
}

// errorReplyFor returns the reply for an error. OUT_OF_MEMORY is the protocol's only way to say "no effect, try again later".
func (c *conn) errorReplyFor(err error) errorReply {
	if r, ok := errors.AsType[errorReply](err); ok {
		return r
	}

	switch kind := serve.KindOf(err); {
	case kind == serve.NotFound:
		return errNotFound
	case serve.IsDenial(err):
		return errDenied
	case kind.Retryable:
		return errOutOfMemory
	case kind == serve.Internal:
		c.server.log.Error("beanstalk command failed", "error", err)
	}

	return errInternal
}

// interrupt aborts reads immediately and writes shortly after. Setting a deadline fails only on a closed socket, where reads and
// writes fail too.
func (c *conn) interrupt() {
	_ = c.socket.SetReadDeadline(time.Now())
	_ = c.socket.SetWriteDeadline(time.Now().Add(stopTimeout))
}

// setDeadline sets the socket's deadline. If the server is stopping, it then restores the shorter deadlines that interrupt sets.
func (c *conn) setDeadline(t time.Time) {
	_ = c.socket.SetDeadline(t)
	if c.server.servingCtx.Err() != nil {
		c.interrupt()
	}
}

// readBody reads the body of a put. The caller must call free unless there is an error.
func (c *conn) readBody(size uint32) (body []byte, free func(), err error) {
	c.setDeadline(time.Now().Add(transferTimeout))
	if int64(size) > int64(c.server.options.MaxJobSize) {
		return nil, nil, c.skipBody(size, errTooBig)
	}

	if !c.producer {
		c.producer = true
		c.server.usage.producers.Add(1)
	}

	free, ok := c.server.reserveMemory(int(size))
	if !ok {
		return nil, nil, c.skipBody(size, errOutOfMemory)
	}

	body = make([]byte, size+2)
	if _, err := io.ReadFull(c.in, body); err != nil {
		free()
		return nil, nil, errHangUp
	}

	if string(body[size:]) != "\r\n" {
		free()
		return nil, nil, errExpectedCRLF
	}
	return body[:size], free, nil
}

func (c *conn) skipBody(size uint32, reason errorReply) error {
	if _, err := io.CopyN(io.Discard, c.in, int64(size)+2); err != nil {
		return errHangUp
	}
	return reason
}

func (c *conn) reply(format string, args ...any) error {
	text := append(fmt.Appendf(nil, format, args...), "\r\n"...)
	c.setDeadline(time.Now().Add(transferTimeout))
	if _, err := c.socket.Write(text); err != nil {
		return errHangUp
	}
	return nil
}

func (c *conn) replyWithBody(head string, body []byte) error {
	free, ok := c.server.reserveMemory(len(body))
	if !ok {
		return errOutOfMemory
	}
	defer free()
	return c.reply("%s %d\r\n%s", head, len(body), body)
}

// untilHangUp returns a context that is cancelled when the client closes its side or the server stops. The connection must not be read
// until stop is called.
func (c *conn) untilHangUp() (ctx context.Context, stop func()) {
	ctx, cancel := context.WithCancel(c.server.servingCtx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer cancel()
		if _, err := c.in.Peek(bufferSize); err == nil {
			_ = sleep.For(ctx, transferTimeout) // the buffer is full of pipelined commands, so EOF cannot be detected
		}
	}()

	return ctx, func() {
		cancel()
		_ = c.socket.SetReadDeadline(time.Now())
		<-done
	}
}
