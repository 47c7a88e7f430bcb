package rpc

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file serves transfers: the uploads and downloads in serve.Type.Transfers, which have no size limit and no overall
// deadline.

const (
	// transferIdleTimeout is how long a single read or write may wait for the client.
	transferIdleTimeout = time.Minute
	// transferGrace is how long a transfer may continue after shutdown begins. A client resumes an interrupted transfer on
	// another node.
	transferGrace = time.Second
)

var errTransferEnded = serve.Errorf(serve.Unavailable, "the node is shutting down, or the credential is no longer valid: resume with another request")

// transferRoutes matches the patterns in serve.Type.Transfers. It is immutable.
type transferRoutes struct {
	mux         *http.ServeMux
	collections collections
}

func newTransfers(types []serve.Type) transferRoutes {
	all := transferRoutes{http.NewServeMux(), make(collections)}
	for i := range types {
		for _, pattern := range types[i].Transfers {
			all.mux.Handle(pattern, http.NotFoundHandler())
			all.collections.add(pattern)
		}
	}
	return all
}

func (s *Server) isTransfer(r *http.Request) bool {
	if !s.transfers.collections.mayMatch(r) {
		return false
	}
	_, pattern := s.transfers.mux.Handler(r)
	return pattern != ""
}

// limitBody limits request bodies to maxBytes, except those of transfers.
func (s *Server) limitBody(next http.Handler, maxBytes int64) http.Handler {
	limited := http.MaxBytesHandler(next, maxBytes)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 0 && s.isTransfer(r) {
			next.ServeHTTP(w, r)
			return
		}
		limited.ServeHTTP(w, r)
	})
}

// transfer is the middleware for transfers. It replaces timeoutHTTP and budgeted.
func (s *Server) transfer(next http.Handler) http.Handler {
	return s.admitHTTP(func(w http.ResponseWriter, r *http.Request) {
		reservation := budget.FromContext(r.Context())
		t := &transfer{ResponseWriter: w, body: cmp.Or[io.ReadCloser](r.Body, http.NoBody), control: http.NewResponseController(w)}

		// Interrupt the transfer if its credential becomes invalid or the node shuts down, but not when the request's own
		// context is canceled: the handler must still get the bytes that arrived before a connection broke.
		ctx, end := serve.CancelOnRevocation(context.WithoutCancel(r.Context()))
		defer end()
		stop := t.interruptAfter(ctx, s.httpStreams)
		defer stop()

		// The handler may authenticate the request itself. The memory reservation then moves from the public account to the principal's
		// account.
		request := r.Context()
		isTrusted := false
		ctx = serve.WithTrust(request, func(p *access.Principal) error {
			if !reservation.Account().Public { // already charged to a key; see chargeToKey
				return nil
			}

			reservation.MoveTo(p.Account())
			isTrusted = true
			chargeOf(request).Release()
			return connectionOf(request).trust(p, p.Account())
		})

		r = r.WithContext(ctx)
		r.Body = t
		t.setReadDeadline(time.Time{}) // net/http would cancel the context at the deadline, even after the body is read
		next.ServeHTTP(t, r)
		t.setReadDeadline(time.Now().Add(transferGrace)) // net/http drains the rest of the body

		// A write key can be in the body, so only the response shows whether the request had a valid credential.
		if isTrusted && t.status != http.StatusBadRequest && t.status != http.StatusUnauthorized {
			chargeOf(request).Trust()
		}
	})
}

// transfer wraps both the request body and the response writer of a transfer. Each read or write extends its deadline by
// transferIdleTimeout.
type transfer struct {
	http.ResponseWriter
	body    io.ReadCloser
	control *http.ResponseController
	status  int // of the response, or 0 for an implicit 200
	// interrupted is closed before an interruption shortens the deadlines.
	interrupted chan struct{}
}

// interruptAfter makes reads and writes fail as soon as the credential context is canceled, or transferGrace after the shutdown context
// is canceled. The caller must call stop, which waits for the watching goroutine to exit.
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
			if sleep.ClosedWithin(transferGrace, done) {
				return
			}
		}

		close(t.interrupted)
		t.setReadDeadline(time.Now())
		_ = t.control.SetWriteDeadline(time.Now().Add(transferGrace)) // leave time to respond to an upload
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
	_ = t.control.SetReadDeadline(at) // fails only if deadlines are unsupported
}

// Read implements io.Reader.
func (t *transfer) Read(p []byte) (int, error) {
	t.setReadDeadline(time.Now().Add(transferIdleTimeout)) // before isInterrupted, so that it cannot undo an interruption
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
	_ = t.control.SetWriteDeadline(time.Now().Add(transferIdleTimeout)) // fails only if deadlines are unsupported
	t.status = status
	t.ResponseWriter.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (t *transfer) Write(p []byte) (int, error) {
	_ = t.control.SetWriteDeadline(time.Now().Add(transferIdleTimeout)) // fails only if deadlines are unsupported
	if t.isInterrupted() {
		return 0, errTransferEnded
	}
	return t.ResponseWriter.Write(p)
}
