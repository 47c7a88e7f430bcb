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
	// refreshPeriod is the longest time for which a record covers identical refreshes.
	refreshPeriod = 5 * time.Minute
	// maxRefreshes bounds the reads that a node remembers. Further ones are recorded like other calls.
	maxRefreshes = 10_000
)

type refreshKey struct{}

// WithRefresh returns the context for a page that updates itself. Identical reads in such contexts share a record.
func WithRefresh(ctx context.Context) context.Context {
	return context.WithValue(ctx, refreshKey{}, true)
}

// refreshes remembers the reads that have a record from the current period.
type refreshes struct {
	mu       sync.Mutex
	since    time.Time
	recorded map[[sha256.Size]byte]bool
}

// admitCall is like admit, but neither admits nor counts a refresh that already has a record.
func (b *buffer) admitCall(ctx context.Context, s source, q proto.Message, outcome string) bool {
	if s.kind != state.Read || ctx.Value(refreshKey{}) == nil {
		return b.admit(s)
	}
	request, err := proto.MarshalOptions{Deterministic: true}.Marshal(q)
	if err != nil {
		return b.admit(s)
	}
	host, _, _ := net.SplitHostPort(serve.Address(ctx)) // a browser uses several ports
	key := sha256.Sum256(fmt.Appendf(nil, "%#v %q %q %s", s, host, outcome, request))

	r := &b.refreshes
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.since) >= refreshPeriod {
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
