// Package querylimit limits the concurrency of expensive queries, and isolates queries that ignore their deadline.
package querylimit

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// slotWaitTimeout is how long a query waits for a concurrency slot.
	slotWaitTimeout = 30 * time.Second
	// abandonAfter is how long Run waits for a cancelled query to stop. After that, Run returns and leaves the query running.
	abandonAfter = time.Second
	// stuckAfter is how long an abandoned query keeps its slot.
	stuckAfter = 10 * time.Second
)

var (
	errBusy        = serve.Errorf(serve.Overloaded, "the node is busy with other queries")
	errInterrupted = serve.Errorf(serve.Unavailable, "the query was interrupted: retry it")
)

// Config configures a Limiter.
type Config struct {
	// Noun is the plural noun for the queries in health issues, such as "PromQL queries".
	Noun string
	// MaxConcurrent is the maximum number of queries that run concurrently. MaxPending is the maximum number that run or wait.
	MaxConcurrent int
	MaxPending    int64
	// Draining is closed when the node begins to shut down, which cancels all queries.
	Draining <-chan struct{}
}

// Limiter runs queries in FIFO order. An authenticated principal may use half of the concurrency slots (rounded up), so that it
// cannot starve others. A Limiter is safe for concurrent use.
type Limiter struct {
	cfg     Config
	pending tenant.Semaphore // counts the queries that run or wait, up to MaxPending

	mu sync.Mutex
	// Each query is in exactly one of these lists. Stuck queries have lost their slot but still use CPU.
	waiting, running, stuck []*query
}

type query struct {
	// share identifies the principal whose fair share of the slots the query counts against. It is empty on a listener without
	// authentication, whose clients cannot be told apart.
	share   string
	granted chan struct{}
}

// New returns an idle Limiter.
func New(cfg Config) *Limiter {
	return &Limiter{cfg: cfg, pending: tenant.Semaphore{Max: cfg.MaxPending}}
}

// Cap returns the cap on the queries that run or wait.
func (l *Limiter) Cap(name string) serve.Cap {
	return serve.Cap{Name: name, Max: l.pending.Max, Used: l.pending.Used}
}

// HealthIssues implements serve.Service.HealthIssues.
func (l *Limiter) HealthIssues() []serve.HealthIssue {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.stuck) == 0 {
		return nil
	}

	advice := l.cfg.Noun + " on " + serve.NodePlaceholder + " keep running long after they were cancelled: " +
		"save a goroutine profile for a bug report, and restart the node if this lasts"
	return []serve.HealthIssue{{Kind: "work_stuck", Advice: advice}}
}

// Run waits for a concurrency slot and calls f. The context of f is cancelled after timeout, when the client disconnects, or
// when the node drains. Run returns errTimeout in the first case, and a serve.Unavailable error in the other two. It returns
// a serve.Overloaded error if no slot becomes free.
//
// If f ignores the cancellation, Run abandons it. After an error, f may therefore still be running, and the caller must not
// read what f writes.
func (l *Limiter) Run(ctx context.Context, timeout time.Duration, errTimeout error, f func(context.Context) error) error {
	ctx, endPoll := serve.LongPoll(ctx, slotWaitTimeout+timeout)
	defer endPoll()
	ctx, stop := serve.CancelOnClose(ctx, l.cfg.Draining)
	defer stop()

	releasePending, ok := l.pending.Take(access.From(ctx))
	if !ok {
		return errBusy
	}
	defer releasePending()

	q, err := l.acquire(ctx)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errTimeout)
	defer cancel()
	err = l.supervise(ctx, q, f)
	switch {
	case err == nil || ctx.Err() == nil:
		return err
	case errors.Is(context.Cause(ctx), errTimeout):
		return errTimeout
	}
	return errInterrupted
}

// outcome is the result of a query's goroutine.
type outcome struct {
	err error
	// panicked is the value and the stack of a panic, or empty.
	panicked string
}

// supervise runs f in its own goroutine, which releases the slot. Go cannot kill a goroutine, so this is the only way to
// respond and to shut down while a library is stuck in a loop.
func (l *Limiter) supervise(ctx context.Context, q *query, f func(context.Context) error) error {
	done := make(chan outcome, 1)
	go func() {
		var result outcome
		defer func() {
			if value := recover(); value != nil {
				result.panicked = fmt.Sprintf("%v\n\n%s", value, debug.Stack())
			}
			l.release(q)
			done <- result
		}()
		result.err = f(ctx)
	}()

	var result outcome
	select {
	case result = <-done:
	case <-ctx.Done():
		select {
		case result = <-done:
		case <-time.After(abandonAfter):
			time.AfterFunc(stuckAfter, func() { l.markStuck(q) })
			return ctx.Err()
		}
	}

	// Panic again here, because the servers recover only from panics in the request's goroutine.
	if result.panicked != "" {
		panic(result.panicked)
	}
	return result.err
}

// acquire waits for a slot.
func (l *Limiter) acquire(ctx context.Context) (*query, error) {
	q := &query{granted: make(chan struct{})}
	switch p := access.From(ctx); {
	case p != nil && p.Public: // all public clients count as one principal
		q.share = access.AnonymousName
	case p.HasCredential():
		q.share = p.AccountName()
	}
	l.updateAndDispatch(func() { l.waiting = append(l.waiting, q) })

	select {
	case <-q.granted:
		return q, nil
	case <-time.After(slotWaitTimeout):
	case <-ctx.Done():
	}
	l.release(q)
	return nil, errBusy
}

// release removes a query from whichever list it is in, which frees its slot if it has one.
func (l *Limiter) release(q *query) {
	isQuery := func(other *query) bool { return other == q }
	l.updateAndDispatch(func() {
		l.waiting = slices.DeleteFunc(l.waiting, isQuery)
		l.running = slices.DeleteFunc(l.running, isQuery)
		l.stuck = slices.DeleteFunc(l.stuck, isQuery)
	})
}

// markStuck frees the slot of a query that is still running.
func (l *Limiter) markStuck(q *query) {
	l.updateAndDispatch(func() {
		if i := slices.Index(l.running, q); i >= 0 {
			l.running = slices.Delete(l.running, i, i+1)
			l.stuck = append(l.stuck, q)
		}
	})
}

// updateAndDispatch calls f with the mutex held, and then grants slots to the waiting queries that may run.
func (l *Limiter) updateAndDispatch(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()

	l.waiting = slices.DeleteFunc(l.waiting, func(next *query) bool {
		if !l.mayStart(next.share) {
			return false
		}
		l.running = append(l.running, next)
		close(next.granted)
		return true
	})
}

// mayStart reports whether a waiting query with the given fair-share key may take a slot. The caller holds the mutex.
func (l *Limiter) mayStart(share string) bool {
	if len(l.running) == l.cfg.MaxConcurrent {
		return false
	}

	// Stuck queries hold no slot, so limit them separately. Otherwise a client that can make a query hang could start any
	// number of them.
	if countWithShare(l.stuck, share) >= l.cfg.MaxConcurrent {
		return false
	}
	return share == "" || 2*countWithShare(l.running, share) < l.cfg.MaxConcurrent
}

func countWithShare(queries []*query, share string) (count int) {
	for _, q := range queries {
		if q.share == share {
			count++
		}
	}
	return count
}
