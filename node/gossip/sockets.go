package gossip

import (
	"fmt"
	"log"
	"net"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// maxStreams is the maximum number of open incoming TCP connections. Each carries one short exchange, but memberlist would
// keep an idle one open for ten seconds.
const maxStreams = 16

// sockets wraps memberlist's network transport to limit incoming connections and to apply the checks in filter.go. Each new
// connection evicts the one accepted maxStreams connections earlier.
type sockets struct {
	*memberlist.NetTransport
	isEncrypted bool

	streams chan net.Conn
	packets chan *memberlist.Packet
	done    chan struct{}
	wg      sync.WaitGroup
}

// listen opens the UDP and TCP sockets of an address.
func listen(host string, port int, isEncrypted bool, logger *log.Logger) (s *sockets, err error) {
	tries := 1
	if port == 0 {
		tries = 10 // a port that is free for TCP may be taken for UDP
	}

	s = &sockets{isEncrypted: isEncrypted, streams: make(chan net.Conn), packets: make(chan *memberlist.Packet), done: make(chan struct{})}
	for range tries {
		s.NetTransport, err = memberlist.NewNetTransport(&memberlist.NetTransportConfig{BindAddrs: []string{host}, BindPort: port, Logger: logger})
		if err == nil {
			s.wg.Go(s.forwardStreams)
			s.wg.Go(s.forwardPackets)
			return s, nil
		}
	}

	return nil, fmt.Errorf("listen: %w", err)
}

func (s *sockets) forwardStreams() {
	var recent [maxStreams]net.Conn
	for i := 0; ; i = (i + 1) % maxStreams {
		select {
		case c := <-s.NetTransport.StreamCh():
			if recent[i] != nil {
				_ = recent[i].Close() // usually it is already closed
			}

			recent[i] = c
			select {
			case s.streams <- s.wrapWithChecks(c):
			case <-s.done:
				_ = c.Close()
				return
			}
		case <-s.done:
			return
		}
	}
}

func (s *sockets) forwardPackets() {
	for {
		select {
		case packet := <-s.NetTransport.PacketCh():
			if !isAcceptablePacket(packet.Buf, s.isEncrypted) {
				continue
			}

			select {
			case s.packets <- packet:
			case <-s.done:
				return
			}
		case <-s.done:
			return
		}
	}
}

func (s *sockets) wrapWithChecks(c net.Conn) net.Conn {
	return &checkedConn{Conn: c, isEncrypted: s.isEncrypted}
}

// DialAddressTimeout implements memberlist.NodeAwareTransport. memberlist makes all its connections with it.
func (s *sockets) DialAddressTimeout(addr memberlist.Address, timeout time.Duration) (net.Conn, error) {
	c, err := s.NetTransport.DialAddressTimeout(addr, timeout)
	if err != nil {
		return nil, err
	}
	return s.wrapWithChecks(c), nil
}

// PacketCh implements memberlist.Transport.
func (s *sockets) PacketCh() <-chan *memberlist.Packet { return s.packets }

// StreamCh implements memberlist.Transport.
func (s *sockets) StreamCh() <-chan net.Conn { return s.streams }

// Shutdown implements memberlist.Transport.
func (s *sockets) Shutdown() error {
	err := s.NetTransport.Shutdown() // must precede close(s.done): it can block unless forwardStreams is still running
	close(s.done)
	s.wg.Wait()
	return err
}
