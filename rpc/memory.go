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

// This file counts the memory of gRPC calls and HTTP requests while they are received, decoded and sent.
// docs/design/memory.md has the whole picture.

const (
	// defaultMemory is for servers without Options.Memory.
	defaultMemory = 1 << 30
	// baseBudget lets even the smallest node serve the largest batches.
	baseBudget = 128 << 20
	// requestMemory is for the goroutine, the headers and the small buffers of a request, in bytes.
	requestMemory = 16 << 10
	// How often the bytes of an answer are in memory while it is encoded.
	protobufCopies, jsonCopies = 3, 8
)

// newBudget returns the budget for the requests of a node with the given value of --memory.
func newBudget(memory int) *budget.Budget {
	return budget.New(int64(cmp.Or(memory, defaultMemory))/2 + baseBudget)
}

// enter admits a request within the quota of its principal and the share of memory of its account. Unless there is an error, the
// caller must call leave and end the claim.
func (s *Server) enter(ctx context.Context) (_ *budget.Claim, leave func(), _ error) {
	p := cmp.Or(access.From(ctx), new(access.Principal))
	claim := s.budget.Begin(access.AccountOf(ctx))
	leave = func() { p.Quota.Leave(1) }

	if err := cmp.Or(p.Quota.Enter(1), claim.Try(requestMemory+headerMemory(ctx))); err != nil {
		leave()
		claim.End()
		return nil, nil, serve.StatusOf(err)
	}
	return claim, leave, nil
}

type headersKey struct{}

// withHeaders notes the memory for the headers of a request, unless requestMemory covers it.
func withHeaders(ctx context.Context, headers map[string][]string) context.Context {
	const perValue, copies, usual = 64, 2, 4 << 10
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

func headerMemory(ctx context.Context) int64 {
	size, _ := ctx.Value(headersKey{}).(int64)
	return size
}

// isCompressed reports whether the client of a gRPC call may compress its messages.
func isCompressed(ctx context.Context) bool {
	st, ok := grpc.ServerTransportStreamFromContext(ctx).(interface{ RecvCompress() string })
	return ok && st.RecvCompress() != "" && st.RecvCompress() != encoding.Identity
}

// budgeted gives each HTTP request a claim, and counts its body. copies is for serve.WithResponseCopies.
func (s *Server) budgeted(copies int64, next http.Handler) http.Handler {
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

		r = r.WithContext(serve.WithResponseCopies(r.Context(), copies))
		r.Body = &body{ReadCloser: cmp.Or[io.ReadCloser](r.Body, http.NoBody), ctx: r.Context()}
		next.ServeHTTP(w, r)
	})
}

// slowReceipt is how long a request may take to arrive before it is counted.
const slowReceipt = 50 * time.Millisecond

// countIncomplete counts a request that is still arriving, until release is called. gRPC does not reveal its size.
func countIncomplete(ctx context.Context) (release func(), _ error) {
	claim := budget.From(ctx)
	if in := intakeOf(ctx); in != nil && in.bytes.Load() < intakeStep { // probably a small one whose packet is late
		return in.watch(claim), nil
	}
	return func() { claim.Add(-maxRequest) }, claim.Try(maxRequest)
}

// receive decodes the only request of a call, if there is room for it.
func receive(ctx context.Context, decode func(any) error, q codec.Target) error {
	if isCompressed(ctx) {
		return inflate(ctx, decode, q)
	}

	claim := budget.From(ctx)
	refusal := make(chan error, 1)
	var release func()
	slow := time.AfterFunc(slowReceipt, func() {
		var err error
		if release, err = countIncomplete(ctx); err != nil {
			abort(ctx, err)
		}
		refusal <- err
	})

	// The request may arrive while it is being refused. It must not be executed then.
	arrived := sync.OnceValue(func() error {
		if slow.Stop() {
			return nil
		}

		err := <-refusal
		if err == nil {
			release()
		}
		return serve.StatusOf(err)
	})

	q.Admit = func(encoded, decoded int64) error {
		if err := arrived(); err != nil {
			return err
		}
		claim.Add(encoded) // while it waits
		return claim.Reserve(ctx, decoded-encoded)
	}

	err := decodeRequest(decode, q)
	return cmp.Or(arrived(), err)
}

// inflate is like receive, for a compressed request. gRPC expands it before anything can see its size.
func inflate(ctx context.Context, decode func(any) error, q codec.Target) error {
	claim := budget.From(ctx)
	reserved := int64(2 * maxRequest) // as it arrives, and expanded
	if err := claim.Reserve(ctx, reserved); err != nil {
		return serve.StatusOf(err)
	}

	q.Admit = func(encoded, decoded int64) error {
		claim.Add(encoded - reserved)
		reserved = 0
		return claim.Reserve(ctx, decoded-encoded)
	}

	err := decodeRequest(decode, q)
	claim.Add(-reserved)
	return err
}

// abort ends a call whose handler is still waiting for the request. If the context ended instead, the client would not
// learn that nothing was executed.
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
			func(u budget.Usage) int64 { return u.Largest }),
		gauge("holdfast_public_request_memory_limit_bytes", "The part of the memory for requests that all public clients share.",
			func(u budget.Usage) int64 { return u.PublicSize }),
		gauge("holdfast_public_request_memory_bytes", "Estimated memory of the requests of public clients.",
			func(u budget.Usage) int64 { return u.PublicUsed }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "holdfast_public_requests_evicted_total", Help: "Requests of slow public clients that were ended to make room for others.",
		}, func() float64 { return float64(b.Usage().Evicted) }),
		prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name: "holdfast_request_memory_refused_total", Help: "Requests and frames that were refused for lack of memory.",
		}, func() float64 { return float64(b.Usage().Rejected) }),
	}
}
