package rpc

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file accounts for the memory of gRPC calls and HTTP requests while they are received, decoded and sent. See
// docs/design/memory.md for the overall design.

const (
	// defaultMemory is used if Options.Memory is zero.
	defaultMemory = 1 << 30
	// baseBudget is added to every memory budget, in bytes. It lets even the smallest node serve the largest batches.
	baseBudget = 128 << 20
	// requestMemory is the fixed charge, in bytes, for a request's goroutine, headers and small buffers.
	requestMemory = 16 << 10
	// protobufCopies and jsonCopies are the memory needed to encode a response, as a multiple of its size.
	protobufCopies = 3
	jsonCopies     = 8
)

// newBudget returns the budget for the requests of a node with the given value of --memory.
func newBudget(memory int) *budget.Budget {
	return budget.New(int64(cmp.Or(memory, defaultMemory))/2 + baseBudget)
}

// admitRequest admits a request if both its principal's quota and its account's fair share of memory allow it. On success, the caller
// must call leave, which frees the quota, and release the reservation.
func (s *Server) admitRequest(ctx context.Context) (_ *budget.Reservation, leave func(), _ error) {
	p := cmp.Or(access.From(ctx), new(access.Principal))
	reservation := s.budget.NewReservation(access.AccountOf(ctx))
	leave = func() { p.Quota.Leave(1) }

	if err := cmp.Or(p.Quota.Enter(1), reservation.TryReserve(requestMemory+headerMemory(ctx))); err != nil {
		leave()
		reservation.Release()
		return nil, nil, serve.StatusOf(err)
	}
	return reservation, leave, nil
}

type headersKey struct{}

// withHeaders records the estimated memory of a request's headers in its context, unless they are small enough for
// requestMemory to cover them.
func withHeaders(ctx context.Context, headers map[string][]string) context.Context {
	const (
		perValue = 64 // overhead in bytes
		copies   = 2
		usual    = 4 << 10 // covered by requestMemory
	)

	size := 0
	for name, values := range headers {
		for _, value := range values {
			size += copies * (len(name) + len(value) + perValue)
		}
	}

	if size <= usual {
		return ctx
	}
	return context.WithValue(ctx, headersKey{}, int64(size))
}

// headerMemory returns the size recorded by withHeaders, or 0.
func headerMemory(ctx context.Context) int64 {
	size, _ := ctx.Value(headersKey{}).(int64)
	return size
}

// isCompressed reports whether the client of a gRPC call may compress its messages.
func isCompressed(ctx context.Context) bool {
	st, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ RecvCompress() string })
	return ok && st.RecvCompress() != "" && st.RecvCompress() != encoding.Identity
}

// admitHTTP admits each HTTP request (see admitRequest), and passes next a copy with its reservation in the context.
func (s *Server) admitHTTP(next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		reservation, leave, err := s.admitRequest(withHeaders(r.Context(), r.Header))
		if err != nil {
			writeProblem(w, r, err)
			return
		}
		defer leave()
		defer reservation.Release()

		w, r, detach := reservation.Attach(w, r)
		defer detach()
		next(w, r)
	})
}

// budgeted gives each HTTP request a reservation on the budget, and charges its body to that reservation. responseCopies is the memory
// needed to encode a response, as a multiple of its size; see serve.WithResponseCopies.
func (s *Server) budgeted(responseCopies int64, next http.Handler) http.Handler {
	return s.admitHTTP(func(w http.ResponseWriter, r *http.Request) {
		*r = *r.WithContext(serve.WithResponseCopies(r.Context(), responseCopies)) // admitHTTP has already made a copy
		r.Body = &body{ReadCloser: cmp.Or[io.ReadCloser](r.Body, http.NoBody), ctx: r.Context()}
		next.ServeHTTP(w, r)
	})
}

// slowRecvThreshold is how long a gRPC request may take to arrive before it is assumed to be large and memory is reserved for it.
const slowRecvThreshold = 50 * time.Millisecond

// reserveForIncomplete reserves memory for a request that is still arriving, until release is called. gRPC does not reveal the size, so
// the maximum is assumed unless the connection has less than recvStep bytes pending.
func reserveForIncomplete(ctx context.Context) (release func(), _ error) {
	reservation := budget.FromContext(ctx)
	if tracker := recvTrackerOf(ctx); tracker != nil && tracker.pendingBytes.Load() < recvStep { // probably a small request with a delayed packet
		return tracker.track(reservation), nil
	}
	return func() { reservation.ForceReserve(-maxRequest) }, reservation.TryReserve(maxRequest)
}

// receive reads and decodes the single request of a call, reserving memory for it first.
func receive(ctx context.Context, decode func(any) error, target codec.Target) error {
	if isCompressed(ctx) {
		return receiveCompressed(ctx, decode, target)
	}

	// If the request is slow to arrive, charge for it in the meantime, and abort the call if the budget is exhausted.
	reservation := budget.FromContext(ctx)
	chargeErr := make(chan error, 1)
	var release func()
	slow := time.AfterFunc(slowRecvThreshold, func() {
		var err error
		if release, err = reserveForIncomplete(ctx); err != nil {
			abort(ctx, err)
		}
		chargeErr <- err
	})

	// The request can arrive just as the timer rejects it. That rejection promises the client that nothing was executed, so wait for the
	// timer's result before executing the request.
	arrived := sync.OnceValue(func() error {
		if slow.Stop() {
			return nil
		}

		err := <-chargeErr
		if err == nil {
			release()
		}
		return serve.StatusOf(err)
	})

	target.Admit = func(encoded, decoded int64) error {
		if err := arrived(); err != nil {
			return err
		}
		reservation.ForceReserve(encoded) // the encoded bytes are already in memory while Reserve waits
		return reservation.Reserve(ctx, decoded-encoded)
	}

	err := decodeRequest(decode, target)
	return cmp.Or(arrived(), err)
}

// receiveCompressed is like receive, for a compressed request. gRPC decompresses it before its size can be checked, so the
// worst case is reserved up front.
func receiveCompressed(ctx context.Context, decode func(any) error, target codec.Target) error {
	reservation := budget.FromContext(ctx)
	reserved := int64(2 * maxRequest) // the compressed and the decompressed copy
	if err := reservation.Reserve(ctx, reserved); err != nil {
		return serve.StatusOf(err)
	}

	target.Admit = func(encoded, decoded int64) error {
		reservation.ForceReserve(encoded - reserved)
		reserved = 0
		return reservation.Reserve(ctx, decoded-encoded)
	}

	err := decodeRequest(decode, target)
	reservation.ForceReserve(-reserved)
	return err
}

// abort fails a call whose handler is still waiting for the request. It writes a status instead of canceling the context, so
// that the client learns that nothing was executed.
func abort(ctx context.Context, err error) {
	if st, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ WriteStatus(*status.Status) error }); ok {
		_ = st.WriteStatus(status.Convert(serve.StatusOf(err))) // fails only if the connection is gone
	}
}

// budgetMetrics returns the metrics of a budget.
func budgetMetrics(b *budget.Budget) []prometheus.Collector {
	gauge := func(name, help string, value func(budget.Usage) int64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return float64(value(b.Usage())) })
	}

	return []prometheus.Collector{
		gauge("holdfast_request_memory_limit_bytes", "Memory for requests in progress. One principal can use half of it.",
			func(u budget.Usage) int64 { return u.Size }),
		gauge("holdfast_request_memory_bytes", "Estimated memory of the requests in progress.",
			func(u budget.Usage) int64 { return u.Used }),
		gauge("holdfast_request_memory_largest_share_bytes", "Estimated memory of the requests of the principal that uses most.",
			func(u budget.Usage) int64 { return u.LargestAccount }),
		gauge("holdfast_public_request_memory_limit_bytes", "The part of the memory for requests that all public clients share.",
			func(u budget.Usage) int64 { return u.PublicSize }),
		gauge("holdfast_public_request_memory_bytes", "Estimated memory of the requests of public clients.",
			func(u budget.Usage) int64 { return u.PublicUsed }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "holdfast_public_requests_evicted_total", Help: "Requests of slow public clients that were evicted to free memory.",
		}, func() float64 { return float64(b.Usage().Evicted) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "holdfast_request_memory_refused_total", Help: "Requests and frames that were rejected for lack of memory.",
		}, func() float64 { return float64(b.Usage().Rejected) }),
	}
}
