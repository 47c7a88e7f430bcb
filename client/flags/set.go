package flags

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/tally"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// SetOptions are the options of [Service.Set]. File, CacheFile and StartWait configure the set's watch, so pass them before the first
// evaluation: they have no effect once the watch has started. Later calls for the same set need only Env.
type SetOptions struct {
	// Env is the environment. The default is "default".
	Env string
	// File is the path of a JSON file in flagd's format. Its rules are used if the cluster is unreachable at startup; see
	// client.Config.AllowOffline. The file is never written.
	File string
	// CacheFile is the path of a file in which the client keeps the current rules, including kill switches. If it exists at the next
	// start, it takes precedence over File. Each flag set needs its own file. Missing directories are created.
	CacheFile string
	// StartWait is how long evaluations may block waiting for the first rules, counted from the start of the watch. The default is two
	// seconds. A negative value means that they do not wait.
	StartWait time.Duration
}

const defaultStartWait = 2 * time.Second

// merge overwrites the options of the watch with those that are set in p.
func (o *SetOptions) merge(p SetOptions) {
	o.File = cmp.Or(p.File, o.File)
	o.CacheFile = cmp.Or(p.CacheFile, o.CacheFile)
	o.StartWait = cmp.Or(p.StartWait, o.StartWait)
}

// Set is a flag set: the flags and segments of one environment of a project. [Service.Set] returns one. It is safe for concurrent use.
//
// A write to a protected flag returns client.ErrApprovalRequired, and takes effect when a second person approves it.
type Set struct {
	// The watch (watch.go) receives updates and publishes each as a new immutable rules value (rules.go), so evaluations
	// read the rules with one atomic load. The connection c owns the background goroutines and stops them when it is closed. Lock
	// order: publishMu, then mu.

	c            *conn.Conn      // nil in a test double
	closed       <-chan struct{} // closed when the client is closed
	project, env string
	usage        *tally.Counter // evaluations that have not been reported yet

	rules          atomic.Pointer[rules] // nil while evaluations wait for the first rules
	startOnce      sync.Once
	started        atomic.Bool   // the watch has been started
	lastWrite      atomic.Uint32 // the highest revision that a write through this Set has returned
	overdueWaiters atomic.Int32  // number of WaitFor calls that have waited for longer than failoverDelay

	// standby is the newest snapshot from a node that is isolated (knows no leader) or lacks lastWrite. It may be stale and lack a
	// recent kill switch change, so it is applied only at startup, and only if no other node provides rules.
	standby atomic.Pointer[flagspb.Update]

	publishMu sync.Mutex // held while the rules are replaced and observers are called

	mu        sync.Mutex // guards the fields below
	options   SetOptions
	changed   chan struct{}   // closed and replaced whenever the rules are replaced
	observers []*func(Update) // copied on write
}

func newSet(c *conn.Conn, id setID) *Set {
	f := &Set{c: c, project: id.project, env: id.env, usage: tally.New(), changed: make(chan struct{})}
	if c != nil {
		f.closed = c.Done()
	}
	return f
}

// start starts the watch and the other background goroutines. Only the first call has an effect.
func (f *Set) start() {
	f.startOnce.Do(func() {
		f.started.Store(true)

		f.mu.Lock()
		o := f.options
		f.mu.Unlock()

		wait := cmp.Or(o.StartWait, defaultStartWait)
		if f.c.CheckOnline() != nil {
			wait = 0 // Dial has already waited for the cluster and timed out
		}

		f.c.Go(func(ctx context.Context) { f.watch(ctx, o) })
		f.c.Go(func(ctx context.Context) {
			if sleep.For(ctx, wait) == nil {
				f.useStandby()
				f.loadFallbackRules(o, errNoRules)
			}
		})

		f.c.Go(func(ctx context.Context) {
			for sleep.For(ctx, tally.Interval) == nil {
				f.reportUsage(ctx)
			}
		})

		if o.CacheFile != "" {
			f.c.Go(func(ctx context.Context) { f.maintainCacheFile(ctx, o.CacheFile) })
		}
	})
}

// changeSignal returns a channel that is closed when the rules are replaced.
func (f *Set) changeSignal() <-chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.changed
}

// current returns the rules for an evaluation. Until the first rules arrive or StartWait has passed, it blocks.
func (f *Set) current(ctx context.Context) *rules {
	if r := f.rules.Load(); r != nil {
		return r
	}

	f.start()
	if next := f.changeSignal(); f.rules.Load() == nil {
		select {
		case <-next:
		case <-ctx.Done():
		case <-f.closed:
		}
	}
	return f.latest()
}

// latest returns the current rules without blocking. If there are none yet, it returns empty rules whose status is not ready.
func (f *Set) latest() *rules {
	if r := f.rules.Load(); r != nil {
		return r
	}
	return &rules{Status: Status{Err: errNoRules}}
}

// Status describes the rules in use.
type Status struct {
	// Ready reports whether there are rules, from the cluster or a file. If not, evaluations return their defaults.
	Ready bool
	// Revision is 0 for rules from a file, and for a set that does not exist.
	Revision uint32
	// Err explains why the rules may be stale. It is nil while the watch is healthy.
	Err error
}

// Status returns the status of the rules. At startup, it blocks until the first rules arrive, as an evaluation does.
func (f *Set) Status(ctx context.Context) Status { return f.current(ctx).Status }

// Revision returns the revision of the rules in use, or 0 if none have arrived. It never decreases, unless the cluster
// is replaced by another one.
func (f *Set) Revision() uint32 {
	f.start()
	return f.latest().Revision
}

// failoverDelay is how long WaitFor waits before the watch tries other nodes.
const failoverDelay = time.Second

// WaitFor waits until evaluations use the given revision or a later one. With the revision of a write, such as Flag.Revision, this gives
// read-your-writes in any process. With 0, it waits for the first rules from the cluster. If ctx ends first, it returns
// client.ErrUnavailable.
func (f *Set) WaitFor(ctx context.Context, revision uint32) error {
	f.start()
	failoverTimer := time.After(failoverDelay)
	for {
		next := f.changeSignal()
		r := f.latest()
		if r.fromCluster && r.Revision >= revision {
			return nil
		}
		if errors.Is(r.Err, conn.ErrInvalid) {
			return r.Err
		}

		select {
		case <-next:
		case <-failoverTimer:
			// This node may be lagging. While overdueWaiters is positive, the watch switches nodes at the next heartbeat.
			f.overdueWaiters.Add(1)
			defer f.overdueWaiters.Add(-1)
		case <-f.closed:
			return conn.ErrClosed
		case <-ctx.Done():
			return fmt.Errorf("%w: waiting for revision %d of the flags, at revision %d: %w", conn.ErrUnavailable, revision, r.Revision, ctx.Err())
		}
	}
}

// maxWriteWait is how long a write waits for the watch to deliver it.
const maxWriteWait = 2 * time.Second

// awaitWrite lets the evaluations that follow a write see its revision.
func (f *Set) awaitWrite(ctx context.Context, revision uint32) {
	// A client that only writes needs no watch. If one starts later, it skips the nodes that lack lastWrite. The revision is stored before
	// started is read, so a watch that starts concurrently either sees it or is waited for.
	f.mu.Lock()
	f.lastWrite.Store(max(f.lastWrite.Load(), revision))
	f.mu.Unlock()

	if !f.started.Load() {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, maxWriteWait)
	defer cancel()
	_ = f.WaitFor(ctx, revision) // the write has taken effect, so it must not fail because the watch lags
}

// Update describes a change of the rules or of their status.
type Update struct {
	Status
	// Previous is the status before the update. An update may contain several revisions.
	Previous Status
	// Flags lists, sorted, the keys of the flags that were written or deleted, or that depend on a changed flag, segment or setting.
	Flags []string
}

// OnUpdate calls observe after each update, in order, until stop is called. Evaluations within observe see exactly that
// update. observe blocks the watch, so it must return quickly and must not call WaitFor or write to the set.
func (f *Set) OnUpdate(observe func(Update)) (stop func()) {
	f.mu.Lock()
	f.observers = append(slices.Clip(f.observers), &observe)
	f.mu.Unlock()

	f.start()
	return func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.observers = slices.DeleteFunc(slices.Clone(f.observers), func(o *func(Update)) bool { return o == &observe })
	}
}
