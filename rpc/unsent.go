package rpc

import (
	"context"
	"sync"
	"time"
	"weak"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
)

// After a handler returns, gRPC holds on to the call and its responses for as long as the client does not read them, so
// their memory must stay charged. gRPC usually reports when it releases a response, but not if the call is canceled at that
// moment, and it never reports when it releases the call. This file therefore also detects when the call has been garbage collected,
// using a weak pointer to a sentinel in the call's context.

const (
	// unsentCheckInterval is how often a call with unsent responses is checked.
	unsentCheckInterval = 5 * time.Second
	// sendTimeout is how long a client may take to read a response before its connection is closed. It must exceed two
	// minutes, the longest interval between Go's garbage collections.
	sendTimeout = 3 * time.Minute
)

// callSentinel is reachable for as long as a gRPC call's context is. Its size keeps it out of the runtime's tiny allocator,
// where a neighboring object could keep it alive.
type callSentinel struct{ _ [16]byte }

type sentinelKey struct{}

func withSentinel(ctx context.Context) context.Context {
	return context.WithValue(ctx, sentinelKey{}, new(callSentinel))
}

// unsentReservation is the reservation of a call or message that gRPC may still be holding.
type unsentReservation struct {
	reservation *budget.Reservation
	conn        *connection // may be nil
	since       time.Time

	mu    sync.Mutex // guards the fields below
	timer *time.Timer
	// The first timer check clears sentinel and stores a weak pointer to it in the field call. Weak pointers are expensive to create, and
	// few responses wait that long.
	sentinel *callSentinel
	call     weak.Pointer[callSentinel]
	ended    bool
}

// releaseWhenCallDropped releases a memory reservation once gRPC has dropped the call that ctx belongs to, or earlier if end is called.
func releaseWhenCallDropped(ctx context.Context, reservation *budget.Reservation) (end func()) {
	u := &unsentReservation{reservation: reservation, conn: connectionOf(ctx), since: time.Now()}
	u.sentinel, _ = ctx.Value(sentinelKey{}).(*callSentinel)

	u.mu.Lock()
	defer u.mu.Unlock()
	u.timer = time.AfterFunc(unsentCheckInterval, u.check)
	return u.end
}

func (u *unsentReservation) end() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.ended = true
	u.timer.Stop()
	u.reservation.Release()
}

// check runs on the timer. It releases the reservation if gRPC has dropped the call or sendTimeout has passed, and otherwise
// reschedules itself.
func (u *unsentReservation) check() {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.sentinel != nil {
		u.call = weak.Make(u.sentinel)
		u.sentinel = nil
	}

	collected := u.call != weak.Pointer[callSentinel]{} && u.call.Value() == nil
	switch {
	case u.ended, collected, u.conn.isClosed():
	case time.Since(u.since) < sendTimeout:
		u.timer.Reset(unsentCheckInterval)
		return
	case u.conn != nil:
		_ = u.conn.Close()
	}

	u.reservation.Release()
}

// releaseAfterSending arranges for a reservation to be released once resp has been sent, and returns the value to hand to gRPC.
func releaseAfterSending(ctx context.Context, reservation *budget.Reservation, resp any) any {
	m, ok := resp.(proto.Message)
	if !ok {
		reservation.Release()
		return resp
	}

	if isCompressed(ctx) {
		sendUncompressed(ctx)
	}
	return codec.Tracked{Message: m, Released: releaseWhenCallDropped(ctx, reservation)}
}

// sendUncompressed turns off compression for a call's responses, because the compressed copies would not be charged to the
// budget. It must be called before the headers are sent.
func sendUncompressed(ctx context.Context) { _ = grpc.SetSendCompressor(ctx, encoding.Identity) }
