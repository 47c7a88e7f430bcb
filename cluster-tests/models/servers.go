package models

import (
	"errors"
	"net"
	"net/http"
	"sync"
)

// Servers runs the HTTP servers that the workloads of one history start, such as webhook receivers.
type Servers struct {
	// Listen opens a port that the nodes can reach.
	Listen func() (net.Listener, error)

	servers []*http.Server
	serving sync.WaitGroup
}

// Serve implements Process.Serve.
func (s *Servers) Serve(h http.Handler) (url string, _ error) {
	l, err := s.Listen()
	if err != nil {
		return "", err
	}

	server := &http.Server{Handler: h}
	s.servers = append(s.servers, server)
	s.serving.Go(func() { _ = server.Serve(l) }) // Serve returns http.ErrServerClosed after Close
	return "http://" + l.Addr().String(), nil
}

// Close stops all servers.
func (s *Servers) Close() (err error) {
	for _, server := range s.servers {
		err = errors.Join(err, server.Close())
	}
	s.serving.Wait()
	return err
}
