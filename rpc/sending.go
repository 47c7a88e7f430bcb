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

// gRPC keeps a call and its answers after the handler has returned, for as long as the client does not read them. It
// usually reports when an answer is gone, but not if the call is cancelled just then, and never when the call is gone.
// The garbage collector knows both.

const (
	// unsentCheck is how often a call with unsent answers is looked at.
	unsentCheck = 5 * time.Second
	// sendTimeout is how long a client may take to read an answer. After that, its connection is closed. Go collects
	// garbage at least every two minutes.
	sendTimeout = 3 * time.Minute
)

// marker is reachable for as long as the context of a gRPC call is. Its size keeps it apart from other small objects.
type marker struct{ _ [16]byte }

type markerKey struct{}

func withMarker(ctx context.Context) context.Context {
	return context.WithValue(ctx, markerKey{}, new(marker))
}

// unsent is the claim of something that gRPC may still hold.
type unsent struct {
	claim *budget.Claim
	conn  *connection // may be nil
	since time.Time

	mu    sync.Mutex
	timer *time.Timer
	// marker is replaced by call at the first check, because few answers wait that long and weak pointers are slow.
	marker *marker
	call   weak.Pointer[marker]
	ended  bool
}

// endWhenGone ends a claim when gRPC no longer holds the call of ctx, or earlier if end is called.
func endWhenGone(ctx context.Context, claim *budget.Claim) (end func()) {
	u := &unsent{claim: claim, conn: connectionOf(ctx), since: time.Now()}
	u.marker, _ = ctx.Value(markerKey{}).(*marker)
	u.mu.Lock()
	defer u.mu.Unlock()
	u.timer = time.AfterFunc(unsentCheck, u.check)
	return u.end
}

func (u *unsent) end() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.ended = true
	u.timer.Stop()
	u.claim.End()
}

func (u *unsent) check() {
	u.mu.Lock()
	defer u.mu.Unlock()

	if u.marker != nil {
		u.call = weak.Make(u.marker)
		u.marker = nil
	}

	collected := u.call != weak.Pointer[marker]{} && u.call.Value() == nil
	switch {
	case u.ended, collected, u.conn.isGone():
	case time.Since(u.since) < sendTimeout:
		u.timer.Reset(unsentCheck)
		return
	case u.conn != nil:
		_ = u.conn.Close()
	}

	u.claim.End()
}

// endAfterSending ends a claim when the answer has left the node, and returns what gRPC must send.
func endAfterSending(ctx context.Context, claim *budget.Claim, answer any) any {
	m, ok := answer.(proto.Message)
	if !ok {
		claim.End()
		return answer
	}

	if isCompressed(ctx) {
		sendUncompressed(ctx)
	}
	return codec.Tracked{Message: m, Released: endWhenGone(ctx, claim)}
}

// sendUncompressed keeps gRPC from holding compressed copies of a call's answers, which nothing would count. It must be
// called before the headers are sent.
func sendUncompressed(ctx context.Context) { _ = grpc.SetSendCompressor(ctx, encoding.Identity) }
