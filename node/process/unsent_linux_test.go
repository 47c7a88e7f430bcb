package process

import (
	"errors"
	"net"
	"os"
	"testing"
	"time"
)

func TestKernelSendBufferIsBoundedForStalledClient(t *testing.T) {
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	l = limitUnsent(l)

	client, err := new(net.Dialer).DialContext(t.Context(), "tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	server, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()

	// A slow machine writes fewer bytes before the deadline, so it cannot make the test fail.
	_ = server.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
	written, err := server.Write(make([]byte, 16<<20))
	if !errors.Is(err, os.ErrDeadlineExceeded) || written > 512<<10 {
		t.Errorf("the kernel accepted %d bytes, %v; want little more than the client's window", written, err)
	}
}
