package process

import (
	"context"
	"net"
)

// listenTCP is the default of Config.Listen.
func listenTCP(ctx context.Context, addr string) (net.Listener, error) {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	return rawCallListener{l}, nil
}

// rawCallListener applies withRawCalls to its connections.
type rawCallListener struct{ net.Listener }

// Accept implements net.Listener.
func (l rawCallListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return withRawCalls(c), nil
}

// dialTCP is the default of node.Config.Dial.
func dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	c, err := (&net.Dialer{Control: limitUnacknowledged}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	return withRawCalls(c), nil
}
