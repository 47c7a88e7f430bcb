package audit

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	state "github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// refreshDedupWindow is the deduplication window for identical reads that a console page repeats to update itself.
	refreshDedupWindow = 5 * time.Minute
	// maxRefreshes bounds the number of reads that a node remembers for deduplication. Further reads are recorded like any other
	// call.
	maxRefreshes = 10_000
)

type refreshKey struct{}

// WithRefresh marks a context as belonging to a live update of a console page. Identical reads in such contexts share one record.
func WithRefresh(ctx context.Context) context.Context {
	return context.WithValue(ctx, refreshKey{}, true)
}

// refreshes remembers which reads have already been recorded in the current refreshDedupWindow.
type refreshes struct {
	mu       sync.Mutex
	since    time.Time
	recorded map[[sha256.Size]byte]bool
}

// admitCall reports whether a call gets its own record. It drops a live update that was already recorded in the current
// refreshDedupWindow, and passes all other calls to admit.
func (b *buffer) admitCall(ctx context.Context, s source, req proto.Message, outcome string) bool {
	if s.kind != state.Read || ctx.Value(refreshKey{}) == nil {
		return b.admit(s)
	}

	request, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil {
		return b.admit(s)
	}

	host, _, _ := net.SplitHostPort(serve.ClientAddress(ctx)) // a browser uses several ports
	key := sha256.Sum256(fmt.Appendf(nil, "%#v %q %q %s", s, host, outcome, request))

	r := &b.refreshes
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.since) >= refreshDedupWindow {
		r.since = time.Now()
		r.recorded = make(map[[sha256.Size]byte]bool)
	}

	if r.recorded[key] || !b.admit(s) {
		return false
	}
	if len(r.recorded) < maxRefreshes {
		r.recorded[key] = true
	}
	return true
}
