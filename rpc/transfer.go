package rpc

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file serves the operations in serve.Type.Transfers.

const (
	// transferSilence is how long a client may neither send nor read.
	transferSilence = time.Minute
	// transferGrace is how long transfers go on when the node shuts down. Clients resume the others on another node.
	transferGrace = time.Second
)

var errTransferEnded = serve.Errorf(serve.Unavailable, "the node is shutting down, or the credential has ended: resume with another request")

func newTransfers(types []serve.Type) *http.ServeMux {
	mux := http.NewServeMux()
	for i := range types {
		for _, pattern := range types[i].Transfers {
			mux.Handle(pattern, http.NotFoundHandler())
		}
	}
	return mux
}

func (s *Server) isTransfer(r *http.Request) bool {
	if !mayBeRoute(r) {
		return false
	}
	_, pattern := s.transfers.Handler(r)
	return pattern != ""
}

// limitBody limits the size of the bodies of all requests but transfers.
func (s *Server) limitBody(next http.Handler, most int64) http.Handler {
	limited := http.MaxBytesHandler(next, most)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 0 && s.isTransfer(r) {
			next.ServeHTTP(w, r)
			return
		}
		limited.ServeHTTP(w, r)
	})
}

// transfer takes the place of boundedHTTP and budgeted.
func (s *Server) transfer(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		claim, leave, err := s.enter(withHeaders(r.Context(), r.Header))
		if err != nil {
			writeProblem(r.Context(), nil, nil, w, r, err)
			return
		}
		defer leave()
		defer claim.End()

		w, r, detach := claim.Attach(w, r)
		defer detach()

		t := &transfer{ResponseWriter: w, body: cmp.Or[io.ReadCloser](r.Body, http.NoBody), control: http.NewResponseController(w)}
		// The end of the request's own context must not stop reading: the bytes before a broken connection count.
		ctx, end := serve.WhileValid(context.WithoutCancel(r.Context()))
		defer end()
		defer t.interruptAfter(ctx, s.httpStreams)()

		request := r.Context()
		isTrusted := false
		ctx = serve.WithTrust(request, func(p *access.Principal) error {
			if !claim.Account().Public { // see chargeToKey
				return nil
			}

			claim.MoveTo(p.Account())
			isTrusted = true
			chargeOf(request).Release()
			return connectionOf(request).trust(p, p.Account())
		})
		r = r.WithContext(ctx)
		r.Body = t
		t.setReadDeadline(time.Time{}) // net/http would end the context at the deadline, even after the body
		next.ServeHTTP(t, r)
		t.setReadDeadline(time.Now().Add(transferGrace)) // net/http reads what is left of the body

		// A write key can be in the body, so only the response shows whether the request had a valid credential.
		if isTrusted && t.status != http.StatusBadRequest && t.status != http.StatusUnauthorized {
			chargeOf(request).Trust()
		}
	})
}

// transfer is the body and the answer of a request. Each read and each write extends its deadline.
type transfer struct {
	http.ResponseWriter
	body    io.ReadCloser
	control *http.ResponseController
	status  int // of the response, or 0 for an implicit 200
	// interrupted is closed before the deadlines are set to the past.
	interrupted chan struct{}
}

// interruptAfter makes reads and writes fail when the credential ends, or a little after the shutdown begins, until stop is called.
func (t *transfer) interruptAfter(credential, shutdown context.Context) (stop func()) {
	t.interrupted = make(chan struct{})
	done := make(chan struct{})
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		select {
		case <-done:
			return
		case <-credential.Done():
		case <-shutdown.Done():
			select {
			case <-done:
				return
			case <-time.After(transferGrace):
			}
		}

		close(t.interrupted)
		t.setReadDeadline(time.Now())
		_ = t.control.SetWriteDeadline(time.Now().Add(transferGrace)) // an upload can still get its answer
	}()

	return func() {
		close(done)
		<-stopped
	}
}

func (t *transfer) isInterrupted() bool {
	select {
	case <-t.interrupted:
		return true
	default:
		return false
	}
}

func (t *transfer) setReadDeadline(at time.Time) {
	_ = t.control.SetReadDeadline(at) // an error means that there is no deadline
}

// Read implements io.Reader.
func (t *transfer) Read(p []byte) (int, error) {
	t.setReadDeadline(time.Now().Add(transferSilence)) // first, so that it cannot undo an interruption
	if t.isInterrupted() {
		return 0, errTransferEnded
	}

	n, err := t.body.Read(p)
	if err != nil {
		t.setReadDeadline(time.Time{})
	}
	return n, err
}

// Close implements io.Closer. net/http closes the body itself.
func (*transfer) Close() error { return nil }

// WriteHeader implements http.ResponseWriter.
func (t *transfer) WriteHeader(status int) {
	_ = t.control.SetWriteDeadline(time.Now().Add(transferSilence)) // an error means that there is no deadline
	t.status = status
	t.ResponseWriter.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (t *transfer) Write(p []byte) (int, error) {
	_ = t.control.SetWriteDeadline(time.Now().Add(transferSilence)) // an error means that there is no deadline
	if t.isInterrupted() {
		return 0, errTransferEnded
	}
	return t.ResponseWriter.Write(p)
}
