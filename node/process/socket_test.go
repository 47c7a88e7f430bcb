package process

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"
)

// socketPair returns the two ends of a TCP connection, as a node would have them.
func socketPair(t *testing.T) (client, server net.Conn) {
	t.Helper()
	l, err := listenTCP(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	if client, err = dialTCP(t.Context(), l.Addr().String()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })

	if server, err = l.Accept(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Close() })
	return client, server
}

func TestSocketTransfersMoreThanItsBuffersHold(t *testing.T) {
	client, server := socketPair(t)
	sent := make([]byte, 16<<20)
	_, _ = rand.Read(sent) // never fails

	written := make(chan error, 1)
	go func() {
		defer client.Close()
		sizes := []int{0, 1, 1000, 64 << 10, 300_000}
		for i, rest := 0, sent; len(rest) > 0; i++ {
			n, err := client.Write(rest[:min(sizes[i%len(sizes)], len(rest))])
			if err != nil {
				written <- err
				return
			}
			rest = rest[n:]
		}
		written <- nil
	}()

	var received bytes.Buffer
	_, err := io.CopyBuffer(struct{ io.Writer }{&received}, struct{ io.Reader }{server}, make([]byte, 4096))
	if err := errors.Join(err, <-written); err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(received.Bytes(), sent) {
		t.Errorf("the %d bytes that were received differ from the %d that were sent", received.Len(), len(sent))
	}
}

// Package net/http and gRPC distinguish these errors.
func TestSocketFailsLikeAPlainConnection(t *testing.T) {
	check := func(err error, op string, wants ...error) {
		t.Helper()
		opErr, ok := errors.AsType[*net.OpError](err)
		for _, want := range wants {
			if ok && opErr.Op == op && errors.Is(err, want) && opErr.Timeout() == errors.Is(want, os.ErrDeadlineExceeded) {
				return
			}
		}
		t.Errorf("got %v, want a %s error with one of %v", err, op, wants)
	}

	client, server := socketPair(t)
	buf := make([]byte, 1000)

	_ = server.SetDeadline(time.Now().Add(10 * time.Millisecond))
	_, err := server.Read(buf)
	check(err, "read", os.ErrDeadlineExceeded)
	_, err = server.Write(buf)
	check(err, "write", os.ErrDeadlineExceeded)
	_ = server.SetDeadline(time.Time{})

	_ = client.Close()
	_, err = client.Read(buf)
	check(err, "read", net.ErrClosed)

	for err = nil; err == nil; {
		_, err = server.Write(buf)
	}
	check(err, "write", syscall.EPIPE, syscall.ECONNRESET)
}
