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

	// minPause is the average pause before the next node is tried. Pauses between rounds of all nodes grow to maxPause.
	minPause, maxPause = 20 * time.Millisecond, time.Second
)

var (
	errSilent   = errors.New("the node does not respond")
	errIsolated = errors.New("the node knows no leader")
	errBehind   = errors.New("the node does not have the awaited revision")
)

// watch keeps the rules current until ctx ends. It stays with a node for as long as that works.
func (f *Flags) watch(ctx context.Context, o Option) {
	for pause := minPause; ; pause = min(2*pause, maxPause) {
		err := errSilent
		anyWorked := false
		var denial error // watching goes on, because the credential or its grants may change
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

// follow applies the updates of one node. It reports whether the node ever had current rules, and why it was left.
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

		silent.Stop() // compiling and observers may take long
		if partial != nil {
			if u.Revision != partial.Revision {
				return worked, fmt.Errorf("the node did not complete revision %d", partial.Revision)
			}
			u.FromRevision, u.Snapshot, u.Items = partial.FromRevision, partial.Snapshot, append(partial.Items, u.Items...)
		}

		if u.More {
			partial = u
			continue
		}

		partial = nil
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
		if !u.Snapshot && u.FromRevision == u.Revision && f.overdue.Load() > 0 {
			return worked, errBehind
		}
	}
}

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

// jitter varies a pause, so that the clients of a failed node do not all move at the same time.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d) }
