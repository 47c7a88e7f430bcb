// Package flags evaluates and changes feature flags. To use it, call client.Client.Flags.
//
//	f := c.Flags("shop", flags.Env("production"))
//	if f.Bool(ctx, "new-checkout", false, flags.Context{"targetingKey": userID}) { … }
//
// Flags are evaluated in the caller's process, without a network call. The first evaluation starts a watch, which fetches the rules
// (the flag definitions) and keeps them current until the client is closed. If a node fails, the watch resumes on another one. While
// the cluster is unreachable, the last rules stay in use; File and CacheFile provide rules for a process that starts during an outage.
//
// Updates are atomic, and the revision in use never decreases. A write returns before other processes have received it. For
// read-your-writes consistency, pass the revision of the write to Flags.WaitFor.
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

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/tally"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Option is an option of client.Client.Flags. Except for Env, options have no effect once the watch has started.
type Option struct {
	env, file, cacheFile string
	startWait            time.Duration
}

// Env chooses the environment. The default is "default".
func Env(name string) Option { return Option{env: name} }

// File sets the path of a JSON file in flagd's format. Its rules are used if the cluster is unreachable at startup; see
// client.Config.AllowOffline. The file is never written.
func File(path string) Option { return Option{file: path} }

// CacheFile sets the path of a file in which the client keeps the current rules, including kill switches. If it exists at the next start,
// it takes precedence over File. Each flag set needs its own file. Missing directories are created.
func CacheFile(path string) Option { return Option{cacheFile: path} }

// StartWait sets how long evaluations may block waiting for the first rules, counted from the start of the watch. The default
// is two seconds.
func StartWait(d time.Duration) Option { return Option{startWait: max(d, time.Nanosecond)} }

const defaultStartWait = 2 * time.Second

// merge overwrites the fields of o with those that are set in p.
func (o *Option) merge(p Option) {
	*o = Option{cmp.Or(p.env, o.env), cmp.Or(p.file, o.file), cmp.Or(p.cacheFile, o.cacheFile), cmp.Or(p.startWait, o.startWait)}
}

// Sets contains the flag sets that a client uses.
type Sets struct {
	c    *conn.Conn
	sets sync.Map // of *Flags, by project and environment
}

// NewSets is for use by package client. Applications call client.Client.Flags.
func NewSets(c *conn.Conn) *Sets { return &Sets{c: c} }

// Get implements client.Client.Flags.
func (s *Sets) Get(project string, options ...Option) *Flags {
	var o Option
	for _, p := range options {
		o.merge(p)
	}

	env := cmp.Or(o.env, "default")
	found, ok := s.sets.Load([2]string{project, env})
	if !ok {
		found, _ = s.sets.LoadOrStore([2]string{project, env}, &Flags{c: s.c, closed: s.c.Done(), project: project, env: env, usage: tally.New(), changed: make(chan struct{})})
	}

	f := found.(*Flags)
	if f.rules.Load() == nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.options.merge(o)
	}
	return f
}

// Flags is a flag set: the flags and segments of one environment of a project. It is safe for concurrent use.
type Flags struct {
	// The watch (watch.go) receives updates and publishes each as a new immutable rules value (rules.go), so evaluations
	// read the rules with one atomic load. The connection c owns the background goroutines and stops them when it is closed. Lock
	// order: publishMu, then mu.

	c            *conn.Conn      // nil in a test double; see Detached
	closed       <-chan struct{} // closed when the client is closed
	project, env string
	usage        *tally.Counter // evaluations that have not been reported yet

	rules          atomic.Pointer[rules] // nil while evaluations wait for the first rules
	startOnce      sync.Once
	overdueWaiters atomic.Int32 // number of WaitFor calls that have waited for longer than failoverDelay

	// standby is the newest snapshot from an isolated node (one that knows no leader). It may be stale and lack a recent kill switch
	// change, so it is applied only at startup, and only if no other node provides rules.
	standby atomic.Pointer[pb.Update]

	publishMu sync.Mutex // held while the rules are replaced and observers are called

	mu        sync.Mutex // guards the fields below
	options   Option
	changed   chan struct{}   // closed and replaced whenever the rules are replaced
	observers []*func(Update) // copied on write
}

// Detached returns a flag set that is not connected to a cluster, and a function that applies updates to it. It is used by package
// flagstest.
func Detached() (*Flags, func(*pb.Update) error) {
	f := &Flags{usage: tally.New(), changed: make(chan struct{})}
	f.rules.Store(&rules{})
	f.startOnce.Do(func() {})
	return f, f.apply
}

// start starts the watch and the other background goroutines. Only the first call has an effect.
func (f *Flags) start() {
	f.startOnce.Do(func() {
		f.mu.Lock()
		o := f.options
		f.mu.Unlock()

		wait := cmp.Or(o.startWait, defaultStartWait)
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

		if o.cacheFile != "" {
			f.c.Go(func(ctx context.Context) { f.maintainCacheFile(ctx, o.cacheFile) })
		}
	})
}

// changeSignal returns a channel that is closed when the rules are replaced.
func (f *Flags) changeSignal() <-chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.changed
}

// current returns the rules for an evaluation. Until the first rules arrive or StartWait has passed, it blocks.
func (f *Flags) current(ctx context.Context) *rules {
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
func (f *Flags) latest() *rules {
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
func (f *Flags) Status(ctx context.Context) Status { return f.current(ctx).Status }

// Revision returns the revision of the rules in use, or 0 if none have arrived. It never decreases, unless the cluster
// is replaced by another one.
func (f *Flags) Revision() uint32 {
	f.start()
	return f.latest().Revision
}

// failoverDelay is how long WaitFor waits before the watch tries other nodes.
const failoverDelay = time.Second

// WaitFor waits until evaluations use the given revision or a later one. With the revision of a write, this gives
// read-your-writes in any process. With 0, it waits for the first rules from the cluster. If ctx ends first, the error
// is an ErrUnavailable.
func (f *Flags) WaitFor(ctx context.Context, revision uint32) error {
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

// Update describes a change of the rules or of their status.
type Update struct {
	Status
	// Previous is the status before the update. An update may contain several revisions.
	Previous Status
	// Flags lists, sorted, the keys of the flags that were written or deleted, or that depend on a changed flag, segment or setting.
	Flags []string
}

// OnUpdate calls observe after each update, in order, until stop is called. Evaluations within observe see exactly that
// update. observe blocks the watch, so it must return quickly and must not call WaitFor.
func (f *Flags) OnUpdate(observe func(Update)) (stop func()) {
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
