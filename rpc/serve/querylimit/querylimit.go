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
	// maxWait is how long a query waits for a slot.
	maxWait = 30 * time.Second
	// abandonAfter is how long Run waits for a cancelled query before it returns without it.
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
	// Work is the plural noun for the queries in health issues, such as "PromQL queries".
	Work string
	// Slots is how many queries run at a time, and MaxPending how many can run or wait.
	Slots      int
	MaxPending int64
	// Draining cancels all queries when it is closed.
	Draining <-chan struct{}
}

// Limiter runs queries in FIFO order. An authenticated principal may use half of the concurrency slots (rounded up), so that it
// cannot starve others. A Limiter is safe for concurrent use.
type Limiter struct {
	cfg    Config
	places tenant.Semaphore

	mu sync.Mutex
	// Each query is in exactly one of these lists. Stuck queries have lost their slot but still use CPU.
	waiting, running, stuck []*query
}

type query struct {
	// share is the key for fair sharing. It is empty on a listener without authentication, whose clients cannot be told apart.
	share   string
	granted chan struct{}
}

// New returns an idle Limiter.
func New(cfg Config) *Limiter {
	return &Limiter{cfg: cfg, places: tenant.Semaphore{Max: cfg.MaxPending}}
}

// Cap returns the cap on the queries that run or wait.
func (t *Limiter) Cap(name string) serve.Cap {
	return serve.Cap{Name: name, Max: t.places.Max, Used: t.places.Used}
}

// HealthIssues implements serve.Service.HealthIssues.
func (t *Limiter) HealthIssues() []serve.HealthIssue {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.stuck) == 0 {
		return nil
	}

	advice := t.cfg.Work + " on " + serve.ThisNode + " keep running long after they were cancelled: " +
		"save a goroutine profile for a bug report, and restart the node if this lasts"
	return []serve.HealthIssue{{Kind: "work_stuck", Advice: advice}}
}

// Run waits for a slot and calls f. The context of f is cancelled after timeout, when the client disconnects, or when the node
// drains. Run returns errTimeout in the first case, and a serve.Unavailable error in the other two. It returns a
// serve.Overloaded error if no slot becomes free.
//
// Run does not wait for an f that ignores its context. So after an error, f may still be running, and the caller must not read
// what f writes.
func (t *Limiter) Run(ctx context.Context, timeout time.Duration, errTimeout error, f func(context.Context) error) error {
	ctx, endPoll := serve.LongPoll(ctx, maxWait+timeout)
	defer endPoll()
	ctx, stop := serve.UntilClosed(ctx, t.cfg.Draining)
	defer stop()

	leave, ok := t.places.Take(access.From(ctx))
	if !ok {
		return errBusy
	}
	defer leave()

	own, err := t.acquire(ctx)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errTimeout)
	defer cancel()
	err = t.supervise(ctx, own, f)
	switch {
	case err == nil || ctx.Err() == nil:
		return err
	case errors.Is(context.Cause(ctx), errTimeout):
		return errTimeout
	}
	return errInterrupted
}

// outcome is how a query has ended.
type outcome struct {
	err error
	// panicked is the value and the stack of a panic, or empty.
	panicked string
}

// supervise runs f in its own goroutine, which releases the slot. Go cannot kill a goroutine, so this is the only way to
// respond and to shut down while a library is stuck in a loop.
func (t *Limiter) supervise(ctx context.Context, own *query, f func(context.Context) error) error {
	done := make(chan outcome, 1)
	go func() {
		var result outcome
		defer func() {
			if value := recover(); value != nil {
				result.panicked = fmt.Sprintf("%v\n\n%s", value, debug.Stack())
			}
			t.release(own)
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
			time.AfterFunc(stuckAfter, func() { t.markStuck(own) })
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
func (t *Limiter) acquire(ctx context.Context) (*query, error) {
	own := &query{granted: make(chan struct{})}
	switch p := access.From(ctx); {
	case p != nil && p.Public: // all public clients count as one principal
		own.share = access.AnonymousName
	case p.HasCredential():
		own.share = p.Share()
	}
	t.change(func() { t.waiting = append(t.waiting, own) })

	select {
	case <-own.granted:
		return own, nil
	case <-time.After(maxWait):
	case <-ctx.Done():
	}
	t.release(own)
	return nil, errBusy
}

func (t *Limiter) release(own *query) {
	isOwn := func(other *query) bool { return other == own }
	t.change(func() {
		t.waiting = slices.DeleteFunc(t.waiting, isOwn)
		t.running = slices.DeleteFunc(t.running, isOwn)
		t.stuck = slices.DeleteFunc(t.stuck, isOwn)
	})
}

// markStuck frees the slot of a query that is still running.
func (t *Limiter) markStuck(own *query) {
	t.change(func() {
		if i := slices.Index(t.running, own); i >= 0 {
			t.running = slices.Delete(t.running, i, i+1)
			t.stuck = append(t.stuck, own)
		}
	})
}

// change calls f with the mutex held, and then starts the queries that may run.
func (t *Limiter) change(f func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f()

	t.waiting = slices.DeleteFunc(t.waiting, func(next *query) bool {
		if !t.mayStart(next.share) {
			return false
		}
		t.running = append(t.running, next)
		close(next.granted)
		return true
	})
}

func (t *Limiter) mayStart(share string) bool {
	if len(t.running) == t.cfg.Slots {
		return false
	}

	// Otherwise a client that can make a query hang could start any number of them.
	if countOf(t.stuck, share) >= t.cfg.Slots {
		return false
	}
	return share == "" || 2*countOf(t.running, share) < t.cfg.Slots
}

func countOf(queries []*query, share string) (count int) {
	for _, q := range queries {
		if q.share == share {
			count++
		}
	}
	return count
}
