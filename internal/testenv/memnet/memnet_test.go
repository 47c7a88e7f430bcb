package memnet

import (
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

func TestReadIgnoresStaleDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := Listen(16)
		go l.Accept()
		c, err := l.DialContext(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		c.SetReadDeadline(began.Add(time.Minute))
		// Simulate the timer of a cleared deadline firing late.
		c.(*conn).Conn.SetReadDeadline(began)

		_, err = c.Read(make([]byte, 1))
		if failure, ok := errors.AsType[net.Error](err); !ok || !failure.Timeout() || time.Since(began) != time.Minute {
			t.Errorf("got %v after %v, want a timeout after a minute", err, time.Since(began))
		}
	})
}
