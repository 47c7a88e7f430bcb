//go:build !race

package process

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// This file makes the reads and writes of TCP connections cheaper. Package net tells the Go scheduler about each system call, in case
// it blocks. That wakes the runtime's monitor thread, which then polls every 20 µs and hands the processors of slow calls to other
// threads. The sockets are non-blocking, so none of this is needed, and it adds up for a node that receives one small message at a time
// from many clients. Waiting for readiness and deadlines are still left to package net.
//
// The race detector needs the annotations of package syscall, so builds with it use plain connections.

// maxRawBytes is the largest buffer for a raw system call. Copying more would keep the garbage collector waiting for the thread.
const maxRawBytes = 64 << 10

// withRawCalls returns c with cheaper Read and Write methods, or c itself if it is no TCP connection.
func withRawCalls(c net.Conn) net.Conn {
	tcp, ok := c.(*net.TCPConn)
	if !ok {
		return c
	}

	fd, err := tcp.SyscallConn()
	if err != nil {
		return c
	}

	s := &socket{Conn: tcp, fd: fd}
	s.in.whenReady = fd.Read
	s.in.try = s.in.receive
	s.out.whenReady = fd.Write
	s.out.try = s.out.send
	return s
}

// userTimeout is how long data that is sent to another node may stay unacknowledged, in milliseconds. It equals the keepalive timeout of
// package raftnet.
const userTimeout = 5000

// limitUnacknowledged sets TCP_USER_TIMEOUT on a dialed connection. gRPC would do that itself, but not behind withRawCalls.
func limitUnacknowledged(_, _ string, c syscall.RawConn) error {
	var err error
	controlErr := c.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, userTimeout)
	})
	return errors.Join(controlErr, err)
}

// socket is a TCP connection that uses raw system calls. It hides the other methods of net.TCPConn.
type socket struct {
	net.Conn
	fd      syscall.RawConn
	in, out socketCall
}

// socketCall is the state of a Read or a Write. It is reused, because a closure for each call would allocate.
type socketCall struct {
	// whenReady calls try each time that the socket may be ready, until try returns true. try is receive or send.
	whenReady func(try func(fd uintptr) bool) error
	try       func(fd uintptr) (done bool)

	mu    sync.Mutex // held for the whole call
	buf   []byte
	n     int // bytes transferred so far
	errno syscall.Errno
}

// Read implements net.Conn.
func (s *socket) Read(b []byte) (int, error) {
	if len(b) == 0 || len(b) > maxRawBytes {
		return s.Conn.Read(b)
	}

	n, err := s.in.run(b)
	switch {
	case err != nil:
		return 0, s.opError("read", err)
	case n == 0:
		return 0, io.EOF
	}
	return n, nil
}

// Write implements net.Conn.
func (s *socket) Write(b []byte) (int, error) {
	if len(b) == 0 || len(b) > maxRawBytes {
		return s.Conn.Write(b)
	}

	n, err := s.out.run(b)
	if err != nil {
		return n, s.opError("write", err)
	}
	return n, nil
}

// SyscallConn implements syscall.Conn.
func (s *socket) SyscallConn() (syscall.RawConn, error) { return s.fd, nil }

// opError returns the error that package net would return. Package net/http, for one, looks at the name of the operation.
func (s *socket) opError(op string, err error) error {
	if raw, ok := errors.AsType[*net.OpError](err); ok {
		err = raw.Err
	} else {
		err = os.NewSyscallError(op, err)
	}
	return &net.OpError{Op: op, Net: "tcp", Source: s.LocalAddr(), Addr: s.RemoteAddr(), Err: err}
}

// run reads into b or writes it, and returns the number of bytes transferred.
func (c *socketCall) run(b []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.buf = b
	c.n = 0
	c.errno = 0
	err := c.whenReady(c.try)
	c.buf = nil

	if err == nil && c.errno != 0 {
		err = c.errno
	}
	return c.n, err
}

// receive reads once. It returns false if no data is available.
func (c *socketCall) receive(fd uintptr) (done bool) {
	return c.call(unix.SYS_RECVFROM, fd, 0)
}

// send writes the rest of the buffer. It returns false if the socket's buffer fills up first.
func (c *socketCall) send(fd uintptr) (done bool) {
	for c.n < len(c.buf) && c.errno == 0 {
		if !c.call(unix.SYS_SENDTO, fd, unix.MSG_NOSIGNAL) {
			return false
		}
	}
	return true
}

// call makes a system call for the rest of the buffer and records its result. It returns false if the call would block.
func (c *socketCall) call(trap, fd, flags uintptr) bool {
	rest := c.buf[c.n:]
	for {
		n, _, errno := syscall.RawSyscall6(trap, fd, uintptr(unsafe.Pointer(&rest[0])), uintptr(len(rest)), flags, 0, 0)
		switch errno {
		case 0:
			c.n += int(n)
		case syscall.EINTR:
			continue
		case syscall.EAGAIN:
			return false
		default:
			c.errno = errno
		}
		return true
	}
}
