package network

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

// inBubble runs f in virtual time, with two hosts and a connection from the first host to the second.
func inBubble(t *testing.T, f func(t *testing.T, n *Network, a, b *Host, dialed, accepted net.Conn)) {
	synctest.Test(t, func(t *testing.T) {
		n := New(1)
		a := n.Host("10.0.0.1")
		b := n.Host("10.0.0.2")
		l, err := b.Listen(80)
		if err != nil {
			t.Fatal(err)
		}

		dialed, err := a.Dial(t.Context(), b.Addr(80))
		if err != nil {
			t.Fatal(err)
		}

		accepted, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}

		f(t, n, a, b, dialed, accepted)
	})
}

// read returns the next data, waiting for up to a second.
func read(t *testing.T, c net.Conn) (string, error) {
	t.Helper()
	if err := c.SetReadDeadline(time.Now().Add(time.Second)); err != nil {
		t.Fatal(err)
	}

	b := make([]byte, 100)
	n, err := c.Read(b)
	return string(b[:n]), err
}

func send(t *testing.T, c net.Conn, text string) {
	t.Helper()
	if _, err := c.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
}

func TestConnDeliversBytesInOrderAfterLatency(t *testing.T) {
	inBubble(t, func(t *testing.T, n *Network, a, b *Host, dialed, accepted net.Conn) {
		n.SetQuality(Link{a.IP(), b.IP()}, Quality{Latency: 100 * time.Millisecond, Jitter: 100 * time.Millisecond})
		begin := time.Now()

		for _, text := range []string{"one", "two", "three"} {
			send(t, dialed, text)
		}

		for _, want := range []string{"one", "two", "three"} {
			if got, err := read(t, accepted); got != want || err != nil {
				t.Errorf("read %q, %v, want %q", got, err, want)
			}
		}

		if took := time.Since(begin); took < 100*time.Millisecond || took > 200*time.Millisecond {
			t.Errorf("it took %v, want 100 to 200 ms", took)
		}
		if err := dialed.Close(); err != nil {
			t.Error(err)
		}
		if _, err := read(t, accepted); !errors.Is(err, io.EOF) {
			t.Errorf("Read after the peer closed = %v, want EOF", err)
		}
	})
}

func TestCutBlocksOneDirectionUntilHealed(t *testing.T) {
	inBubble(t, func(t *testing.T, n *Network, a, b *Host, dialed, accepted net.Conn) {
		n.Cut(Link{a.IP(), b.IP()})
		send(t, dialed, "held")
		send(t, accepted, "through")
		if got, err := read(t, dialed); got != "through" || err != nil {
			t.Errorf("Read in the open direction = %q, %v, want the data", got, err)
		}

		var timeout net.Error
		if got, err := read(t, accepted); !errors.As(err, &timeout) || !timeout.Timeout() {
			t.Errorf("Read in the cut direction = %q, %v, want a timeout", got, err)
		}

		n.Heal(Link{a.IP(), b.IP()})
		if got, err := read(t, accepted); got != "held" || err != nil {
			t.Errorf("Read after Heal = %q, %v, want the held data", got, err)
		}

		n.Cut(Link{b.IP(), a.IP()})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()

		if _, err := a.Dial(ctx, b.Addr(80)); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Dial with the return path cut = %v, want DeadlineExceeded", err)
		}
	})
}

// Overlapping faults do not undo each other's cuts. A cut link counts the attempts that it blocks.
func TestCutsAreReferenceCounted(t *testing.T) {
	inBubble(t, func(t *testing.T, n *Network, a, b *Host, dialed, accepted net.Conn) {
		link := Link{a.IP(), b.IP()}
		n.Cut(link)
		n.Cut(link)
		if stopped := n.BlockedCount(link); stopped != 0 {
			t.Errorf("BlockedCount before anything was sent = %d, want 0", stopped)
		}

		send(t, dialed, "held")
		n.Heal(link)

		var timeout net.Error
		if got, err := read(t, accepted); !errors.As(err, &timeout) || !timeout.Timeout() {
			t.Errorf("Read after one Heal = %q, %v, want a timeout", got, err)
		}
		if n.BlockedCount(link) == 0 {
			t.Error("BlockedCount = 0, want the blocked read to be counted")
		}

		n.Heal(link)
		if got, err := read(t, accepted); got != "held" || err != nil {
			t.Errorf("Read after the second Heal = %q, %v, want the held data", got, err)
		}

		n.Cut(link)
		n.Cut(link)
		n.HealAll()

		send(t, dialed, "through")
		if got, err := read(t, accepted); got != "through" || err != nil {
			t.Errorf("Read after HealAll = %q, %v, want the data", got, err)
		}
	})
}

func TestHostDownResetsConnectionsUnlessSilent(t *testing.T) {
	for _, silent := range []bool{false, true} {
		inBubble(t, func(t *testing.T, n *Network, a, b *Host, dialed, accepted net.Conn) {
			b.Down(silent)
			_, err := read(t, dialed)
			if reset := errors.Is(err, errReset); reset == silent {
				t.Errorf("silent %v: Read on the peer = %v, want a reset only if not silent", silent, err)
			}

			if _, err := read(t, accepted); !errors.Is(err, errDown) {
				t.Errorf("silent %v: Read on the host that is down = %v, want errDown", silent, err)
			}

			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()

			if _, err := a.Dial(ctx, b.Addr(80)); errors.Is(err, errRefused) == silent {
				t.Errorf("silent %v: Dial = %v, want errRefused only if not silent", silent, err)
			}

			n.Host(b.IP()) // the machine is back without its old connections
			if _, err := read(t, dialed); !errors.Is(err, errReset) {
				t.Errorf("silent %v: Read on the peer after the host restarted = %v, want errReset", silent, err)
			}
		})
	}
}

func TestWriteBlocksWhileWindowIsFull(t *testing.T) {
	inBubble(t, func(t *testing.T, n *Network, a, b *Host, dialed, accepted net.Conn) {
		send(t, dialed, string(make([]byte, windowBytes)))
		if err := dialed.SetWriteDeadline(time.Now().Add(time.Second)); err != nil {
			t.Fatal(err)
		}

		var timeout net.Error
		if _, err := dialed.Write([]byte("more")); !errors.As(err, &timeout) || !timeout.Timeout() {
			t.Errorf("Write with a full window = %v, want a timeout", err)
		}

		if _, err := io.ReadFull(accepted, make([]byte, windowBytes)); err != nil {
			t.Fatal(err)
		}
		if err := dialed.SetWriteDeadline(time.Time{}); err != nil {
			t.Fatal(err)
		}

		send(t, dialed, "more")
		if got, err := read(t, accepted); got != "more" || err != nil {
			t.Errorf("after the reader has caught up: %q, %v", got, err)
		}
	})
}

func TestPacketLossAndDuplication(t *testing.T) {
	for name, tt := range map[string]struct {
		quality                Quality
		minPackets, maxPackets int
	}{
		"good":      {Quality{}, 100, 100},
		"lossy":     {Quality{Loss: 50}, 20, 80},
		"repeating": {Quality{Duplicate: 50}, 120, 180},
	} {
		synctest.Test(t, func(t *testing.T) {
			n := New(1)
			from, err := n.Host("10.0.0.1").ListenGossip(1)
			if err != nil {
				t.Fatal(err)
			}

			to, err := n.Host("10.0.0.2").ListenGossip(1)
			if err != nil {
				t.Fatal(err)
			}

			n.SetQuality(Link{"10.0.0.1", "10.0.0.2"}, tt.quality)
			for range 100 {
				if _, err := from.WriteTo([]byte("x"), "10.0.0.2:1"); err != nil {
					t.Fatal(err)
				}
			}

			time.Sleep(time.Second)
			if got := len(to.packets); got < tt.minPackets || got > tt.maxPackets {
				t.Errorf("%s: %d packets arrived", name, got)
			}

			if err := errors.Join(from.Shutdown(), to.Shutdown()); err != nil {
				t.Error(err)
			}
		})
	}
}
