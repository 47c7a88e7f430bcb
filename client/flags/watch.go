package flags

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	connectTimeout = time.Second
	firstTimeout   = 4 * time.Second // for the first message
	silenceTimeout = 8 * time.Second // nodes send a message at least every five seconds

	// minPause is the average delay before the next node is tried. Between rounds over all nodes, the delay backs off
	// exponentially up to maxPause.
	minPause, maxPause = 20 * time.Millisecond, time.Second
)

var (
	errSilent   = errors.New("the node does not respond")
	errIsolated = errors.New("the node knows no leader")
	errBehind   = errors.New("the node does not have the awaited revision")
)

// watch keeps the rules current until ctx is canceled. It stays with one node until that fails, and then tries the next.
func (f *Flags) watch(ctx context.Context, o Option) {
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		err := errSilent
		anyWorked := false
		var denial error // not fatal, because the credential or its grants may change
		for node := range f.c.Nodes() {
			began := time.Now()
			var worked bool
			worked, err = f.follow(ctx, node)
			if status.Code(err) == codes.InvalidArgument {
				f.fail(o, fmt.Errorf("%w: %s", conn.ErrInvalid, status.Convert(err).Message()))
				return
			}

			denial = cmp.Or(conn.Denial(err), denial)
			anyWorked = anyWorked || worked
			if worked && time.Since(began) > maxPause {
				pause = minPause
			}
			if sleep.For(ctx, jitter(minPause)) != nil {
				return
			}
		}

		if !anyWorked {
			f.useStandby()
			f.fail(o, cmp.Or(denial, fmt.Errorf("%w: cannot watch the flags: %w", conn.ErrUnavailable, err)))
		}

		if sleep.For(ctx, jitter(pause)) != nil {
			return
		}
	}
}

// follow applies the updates from one node until the stream fails or another node should be tried. It returns the reason,
// and whether the node delivered any update while it knew a leader.
func (f *Flags) follow(ctx context.Context, node grpc.ClientConnInterface) (worked bool, _ error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	silent := time.AfterFunc(connectTimeout, func() { cancel(errSilent) })
	defer silent.Stop()

	have := f.latest()
	stream, err := pb.NewFlagsClient(node).Watch(ctx, &pb.WatchRequest{Project: f.project, Env: f.env, Revision: have.Revision, ClusterId: have.cluster})
	if err != nil {
		return false, cmp.Or(context.Cause(ctx), err)
	}

	var partial *pb.Update
	for silent.Reset(firstTimeout); ; silent.Reset(silenceTimeout) {
		u, err := stream.Recv()
		if err != nil {
			return worked, cmp.Or(context.Cause(ctx), err)
		}

		silent.Stop() // the time for compiling rules and calling observers must not count as silence

		// Reassemble an update that spans several messages.
		if partial != nil {
			if u.Revision != partial.Revision {
				return worked, fmt.Errorf("the node did not complete revision %d", partial.Revision)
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

		// Do not start with the rules of a node that knows no leader before the other nodes have been tried.
		if u.Isolated && f.rules.Load() == nil {
			if u.Revision >= f.standby.Load().GetRevision() {
				f.standby.Store(u)
			}
			return false, errIsolated
		}

		if err := f.apply(u); err != nil {
			return worked, err
		}
		if u.Isolated {
			return worked, errIsolated
		}

		worked = true

		// If the node has nothing new while WaitFor is overdue, another node may have the revision.
		isHeartbeat := !u.Snapshot && u.FromRevision == u.Revision
		if isHeartbeat && f.overdue.Load() > 0 {
			return worked, errBehind
		}
	}
}

// useStandby applies the snapshot from a node without a leader, if there is one.
func (f *Flags) useStandby() {
	if u := f.standby.Load(); u != nil {
		_ = f.apply(u) // an error means that newer rules have arrived
	}
}

// fail records why the rules may be out of date.
func (f *Flags) fail(o Option, err error) {
	if errors.Is(err, conn.ErrInvalid) || conn.Denied(err) { // waiting does not help
		f.fallBack(o, err)
	}

	f.publishing.Lock()
	defer f.publishing.Unlock()

	if old := f.rules.Load(); old != nil {
		r := *old
		r.Err = err
		f.publish(&r, nil)
	}
}

// jitter randomizes a delay, so that the clients of a failed node do not all reconnect at once.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d) }
