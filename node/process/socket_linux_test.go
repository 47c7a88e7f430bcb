//go:build !race

package process

import (
	"errors"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// Without the option, a node would notice a silent partition only through keepalive pings, three times later.
func TestConnectionToAnotherNodeHasAUserTimeout(t *testing.T) {
	client, _ := socketPair(t)
	raw, err := client.(syscall.Conn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}

	var got int
	controlErr := raw.Control(func(fd uintptr) { got, err = unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT) })
	if err := errors.Join(controlErr, err); err != nil || got != userTimeout {
		t.Errorf("got %d ms and the error %v, want %d ms", got, err, userTimeout)
	}
}
