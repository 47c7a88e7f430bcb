package copies

import (
	"bytes"
	"context"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

var (
	errClosed  = serve.Errorf(serve.Unavailable, "this node has just dropped its copy of the index: try again")
	errLoading = serve.Errorf(serve.Unavailable, "this node is loading the index: try again")
	errStale   = serve.Errorf(serve.Unavailable, "this node cannot confirm that its copy of the index is current: try another one")
)

// A query waits up to loadTimeout for a copy to be loaded, and up to confirmTimeout for a loaded copy to be confirmed as current.
const loadTimeout, confirmTimeout = 8 * time.Second, 2 * time.Second

// Copy is an immutable snapshot of an index.
type Copy struct {
	// View is nil until the index is loaded.
	View   *corpus.View
	Trends *rank.Trends
	Rules  *rank.Rules
	// The copy includes all phrase changes from before ConfirmedAt, and all settings changes from before catalogAt.
	ConfirmedAt, catalogAt time.Time

	// confirmedGen is the value of entry.invalidations at the start of the last successful refresh. attemptedGen is its value at
	// the start of the last attempt, successful or not.
	confirmedGen, attemptedGen uint64
	// failure is the error of the last refresh, if it failed.
	failure error
	// isIdle means that the copy is unused and therefore refreshed only rarely.
	isIdle bool
	// replaced is closed when a newer Copy replaces this one.
	replaced chan struct{}
}

// entry is the state shared between an index's queries and its follower, the goroutine that refreshes the copy.
type entry struct {
	index index.Index
	stop  context.CancelFunc
	// cost is the memory charged for the copy, in bytes. It is guarded by Set.mu.
	cost int64

	latest        atomic.Pointer[Copy]
	invalidations atomic.Uint64
	// usedAt is the time of the last query, in nanoseconds since createdAt.
	usedAt    atomic.Int64
	createdAt time.Time
	wake      sleep.Wakeup
}

func newEntry(x index.Index, stop context.CancelFunc) *entry {
	e := &entry{index: x, stop: stop, createdAt: time.Now(), wake: sleep.NewWakeup()}
	e.latest.Store(&Copy{replaced: make(chan struct{})})
	return e
}

// isFor reports whether the entry can serve x. It cannot if the index was recreated or phonetic matching was turned on or off.
func (e *entry) isFor(x index.Index) bool {
	return bytes.Equal(e.index.Id, x.Id) && e.index.SupportsPhonetic() == x.SupportsPhonetic()
}

func (e *entry) idleFor(now time.Time) time.Duration {
	return now.Sub(e.createdAt) - time.Duration(e.usedAt.Load())
}

// invalidate makes queries wait for a refresh that begins after the call.
func (e *entry) invalidate() {
	e.invalidations.Add(1)
	e.wake.Signal()
}

func (e *entry) publish(next Copy) {
	next.replaced = make(chan struct{})
	close(e.latest.Swap(&next).replaced)
}

// await returns a copy that was refreshed after all earlier invalidations and is no older than maxStale.
func (e *entry) await(ctx context.Context, maxStale time.Duration) (*Copy, error) {
	wantGen := e.invalidations.Load()
	began := time.Now()
	e.usedAt.Store(int64(began.Sub(e.createdAt)))

	for now := began; ; now = time.Now() {
		c := e.latest.Load()
		isUsable := c.View != nil && c.confirmedGen >= wantGen && max(now.Sub(c.ConfirmedAt), now.Sub(c.catalogAt)) <= maxStale
		timeout := confirmTimeout
		timeoutErr := errStale

		if c.View == nil {
			timeout = loadTimeout
			timeoutErr = errLoading
		}

		remaining := timeout - now.Sub(began)
		switch {
		case isUsable && (!c.isIdle || remaining <= 0):
			return c, nil
		case c.failure == errClosed, c.failure != nil && c.attemptedGen >= wantGen && !c.isIdle: //nolint:errorlint // it is not wrapped
			return nil, c.failure
		case remaining <= 0:
			return nil, timeoutErr
		}

		e.wake.Signal()
		select {
		case <-c.replaced:
		case <-time.After(remaining):
		case <-ctx.Done():
			return nil, timeoutErr
		}
	}
}
