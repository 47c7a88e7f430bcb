package flags

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	connectTimeout      = time.Second
	firstMessageTimeout = 4 * time.Second // from opening the stream to its first message
	idleTimeout         = 8 * time.Second // nodes send a message at least every five seconds
)

var (
	errNodeTimeout = errors.New("the node does not respond")
	errIsolated    = errors.New("the node knows no leader")
	errNodeLagging = errors.New("the node does not have the awaited revision")
)

// watch keeps the rules current until ctx is canceled. It streams from one node until the stream fails, and then tries the next node.
func (f *Set) watch(ctx context.Context, o SetOptions) {
	// The delay grows between rounds over all nodes. Its jitter keeps the clients of a failed node from reconnecting all at once.
	backoff := sleep.Backoff{Min: 30 * time.Millisecond, Max: 1500 * time.Millisecond, Jitter: 2.0 / 3}
	for {
		err := errNodeTimeout
		anyHealthy := false
		var authErr error // not fatal, because the credential or its grants may change
		for node := range f.c.Nodes() {
			start := time.Now()
			var healthy bool
			healthy, err = f.watchNode(ctx, node)
			if status.Code(err) == codes.InvalidArgument {
				f.markStale(o, conn.FromStream(err))
				return
			}

			authErr = cmp.Or(conn.AsAuthError(err), authErr)
			anyHealthy = anyHealthy || healthy
			if healthy && time.Since(start) > time.Second {
				backoff.Reset()
			}
			if sleep.For(ctx, backoff.Delay(0)) != nil {
				return
			}
		}

		if !anyHealthy {
			f.useStandby()
			f.markStale(o, cmp.Or(authErr, fmt.Errorf("cannot watch the flags: %w", conn.FromStream(err))))
		}

		if backoff.Sleep(ctx) != nil {
			return
		}
	}
}

// watchNode applies the updates from one node until the stream fails or another node should be tried. The error says why it stopped.
// healthy reports whether the node delivered at least one update while it was not isolated.
func (f *Set) watchNode(ctx context.Context, node grpc.ClientConnInterface) (healthy bool, _ error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	idleTimer := time.AfterFunc(connectTimeout, func() { cancel(errNodeTimeout) })
	defer idleTimer.Stop()

	current := f.latest()
	stream, err := flagspb.NewFlagsClient(node).Watch(ctx, &flagspb.WatchRequest{Project: f.project, Env: f.env, Revision: current.Revision, ClusterId: current.clusterID})
	if err != nil {
		return false, cmp.Or(context.Cause(ctx), err)
	}

	var partial *flagspb.Update
	for idleTimer.Reset(firstMessageTimeout); ; idleTimer.Reset(idleTimeout) {
		u, err := stream.Recv()
		if err != nil {
			return healthy, cmp.Or(context.Cause(ctx), err)
		}

		idleTimer.Stop() // the time for compiling rules and calling observers must not count as idle time

		// Reassemble an update that spans several messages.
		if partial != nil {
			if u.Revision != partial.Revision {
				return healthy, fmt.Errorf("the node did not complete revision %d", partial.Revision)
			}
			u.FromRevision = partial.FromRevision
			u.Snapshot = partial.Snapshot
			u.Items = append(partial.Items, u.Items...)
		}

		if u.More {
			partial = u
			continue
		}

		partial = nil

		// A node may have stale rules if it is isolated (knows no leader), and does if it lacks a write of this client. At startup, keep
		// its rules as a fallback and try the other nodes first.
		if f.rules.Load() == nil && (u.Isolated || u.Revision < f.lastWrite.Load()) {
			if u.Revision >= f.standby.Load().GetRevision() {
				f.standby.Store(u)
			}
			if u.Isolated {
				return false, errIsolated
			}
			return false, errNodeLagging
		}

		if err := f.apply(u); err != nil {
			return healthy, err
		}
		if u.Isolated {
			return healthy, errIsolated
		}

		healthy = true

		// A WaitFor call is overdue and this node has nothing new, so switch to another node, which may have the awaited revision.
		isHeartbeat := !u.Snapshot && u.FromRevision == u.Revision
		if isHeartbeat && f.overdueWaiters.Load() > 0 {
			return healthy, errNodeLagging
		}
	}
}

// useStandby applies the standby snapshot, if there is one.
func (f *Set) useStandby() {
	if u := f.standby.Load(); u != nil {
		_ = f.apply(u) // an error means that newer rules have arrived
	}
}

// markStale sets Status.Err to say why the rules may be stale. If err is an invalid request or an authorization error, it also unblocks
// the evaluations that wait for the first rules.
func (f *Set) markStale(o SetOptions, err error) {
	if errors.Is(err, conn.ErrInvalid) || conn.IsAuthError(err) { // waiting does not help
		f.loadFallbackRules(o, err)
	}

	f.publishMu.Lock()
	defer f.publishMu.Unlock()

	if old := f.rules.Load(); old != nil {
		r := *old
		r.Err = err
		f.publish(&r, nil)
	}
}
