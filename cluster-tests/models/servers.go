package models

import (
	"errors"
	"net"
	"net/http"
	"sync"
)

// Servers are the HTTP servers of the loads of one history.
type Servers struct {
	// Listen opens a port that the nodes can reach.
	Listen func() (net.Listener, error)

	all     []*http.Server
	serving sync.WaitGroup
}

// Serve implements Process.Serve.
func (s *Servers) Serve(h http.Handler) (url string, _ error) {
	l, err := s.Listen()
	if err != nil {
		return "", err
	}

	server := &http.Server{Handler: h}
	s.all = append(s.all, server)
	s.serving.Go(func() { _ = server.Serve(l) }) // it ends with Close
	return "http://" + l.Addr().String(), nil
}

// Close stops all servers.
func (s *Servers) Close() (err error) {
	for _, server := range s.all {
		err = errors.Join(err, server.Close())
	}
	s.serving.Wait()
	return err
}
