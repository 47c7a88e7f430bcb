package beanstalk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

const (
	// safetyMargin is the final part of a job's time to run (TTR), during which a reserve on the same connection replies DEADLINE_SOON
	// instead of waiting.
	safetyMargin = time.Second
	// rankTimeout limits the reads in tubesByUrgency, so that an unresponsive shard delays jobs from other shards only briefly.
	rankTimeout = time.Second
	// maxPoll is the longest long-poll wait that queues.Engine accepts.
	maxPoll = time.Minute
	// parallelReleases is how many reserved jobs are released concurrently when a connection closes.
	parallelReleases = 64
)

// reservation is the lease of a job.
type reservation struct {
	tube    string
	fence   uint32
	expires time.Time // by this node's clock
}

func (c *conn) reserve(ctx context.Context, timeout int64) error {
	_, watched, err := c.tubes.allowed(ctx, access.Consume, c.watched...) // skip forbidden tubes: many clients keep watching "default"
	if err != nil {
		return err
	}

	c.becomeWorker()
	if c.atReservationLimit() {
		return errOutOfMemory
	}

	until, reason := c.waitLimit(timeout)
	task, err := c.tubes.lease(ctx, c.tubesByUrgency(ctx, watched), 0)
	if task == nil && transient(err) && time.Now().Before(until) {
		task, err = c.await(until)
	}
	if err != nil {
		return err
	}
	if task == nil {
		return reason
	}

	id, _ := pb.ParseID(task.TaskId)
	lease := &state.BeanstalkResult{Id: uint64(id), Fence: task.Fence, Expires: task.LeaseExpiresAt.AsTime().UnixMilli()}
	return c.deliver(ctx, task.Queue, lease, task.Payload)
}

// transient reports whether a reserve that found no job should keep waiting.
func transient(err error) bool {
	return err == nil || serve.KindOf(err).Retryable || serve.KindOf(err) == serve.OutcomeUnknown
}

// waitLimit returns the deadline of a reserve, and the reply to send when the deadline passes.
func (c *conn) waitLimit(timeout int64) (time.Time, errorReply) {
	if timeout < 0 {
		timeout = math.MaxUint32
	}

	now := time.Now()
	until := now.Add(time.Duration(timeout) * time.Second)
	reason := errTimedOut
	for _, held := range c.reserved {
		if soon := held.expires.Add(-safetyMargin); held.expires.After(now) && !soon.After(until) {
			until = soon
			reason = errDeadlineSoon
		}
	}
	return until, reason
}

// tubesByUrgency returns the watched tubes that may have a ready job, the one with the most urgent job first.
func (c *conn) tubesByUrgency(ctx context.Context, watched []string) []string {
	if len(watched) == 1 {
		return watched
	}

	ctx, cancel := context.WithTimeout(ctx, rankTimeout)
	defer cancel()

	type head struct {
		tube string
		job  *state.BeanstalkJob
	}

	heads, _ := calls.Map(ctx, len(watched), watched, func(ctx context.Context, tube string) (head, error) {
		v, err := c.tubes.read(ctx, &state.BeanstalkPeek{Tube: tube, State: state.BeanstalkJob_READY})
		if err != nil {
			return head{tube, &state.BeanstalkJob{Priority: math.MaxUint32, Created: math.MaxInt64}}, nil //nolint:nilerr // try it last
		}
		return head{tube, v.Job}, nil
	})

	heads = slices.DeleteFunc(heads, func(h head) bool { return h.job == nil })
	slices.SortStableFunc(heads, func(a, b head) int {
		return cmp.Or(cmp.Compare(a.job.Priority, b.job.Priority), cmp.Compare(a.job.Created, b.job.Created))
	})

	names := make([]string, len(heads))
	for i, h := range heads {
		names[i] = h.tube
	}
	return names
}

// await waits for a job, and keeps waiting through transient errors such as a shard without a leader. It returns nil if no job is
// available before until.
func (c *conn) await(until time.Time) (*pb.Task, error) {
	u := &c.server.usage
	u.waiting.Add(1)
	defer u.waiting.Add(-1)

	u.add(tubeConnCounts{waiting: 1}, c.watched...)
	defer u.add(tubeConnCounts{waiting: -1}, c.watched...)

	ctx, stop := c.untilHangUp()
	defer stop()

	for left := time.Until(until); left > 0; left = time.Until(until) {
		again := time.Now().Add(min(left, retryInterval))
		task, err := c.tubes.lease(ctx, c.watched, min(left, maxPoll))
		switch {
		case task != nil:
			return task, nil
		case c.server.servingCtx.Err() != nil:
			return nil, errHangUp
		case ctx.Err() != nil:
			return nil, errTimedOut
		case !transient(err):
			return nil, err
		}
		_ = sleep.For(ctx, time.Until(again))
	}

	return nil, nil
}

func (c *conn) reserveJob(ctx context.Context, id uint64) error {
	if c.atReservationLimit() {
		return errOutOfMemory
	}

	v, err := c.find(ctx, &state.BeanstalkPeek{Id: id, WithBody: true})
	if err != nil {
		return err
	}

	req := &state.BeanstalkChange{Tube: v.Tube.Name, Id: id, Secret: queues.NewLeaseSecret(), Worker: c.tubes.worker}
	var lease state.BeanstalkResult
	if err := c.tubes.write(ctx, machine.OpBeanstalkReserveJob, req, &lease); err != nil {
		return err
	}

	c.becomeWorker()
	return c.deliver(ctx, req.Tube, &lease, v.Job.Body)
}

// deliver sends a reserved job to the client. If there is no memory for the reply, it releases the job.
func (c *conn) deliver(ctx context.Context, tube string, lease *state.BeanstalkResult, body []byte) error {
	c.recordReservation(tube, lease)
	err := c.replyWithBody(fmt.Sprint("RESERVED ", lease.Id), body)
	if errors.Is(err, errOutOfMemory) && c.abandon(ctx, lease.Id, false) == nil {
		delete(c.reserved, lease.Id)
	}
	return err
}

// recordReservation remembers a lease for the connection, and converts its expiry from shard time to the local clock.
func (c *conn) recordReservation(tube string, lease *state.BeanstalkResult) {
	shard, _ := c.server.node.ShardOf(tube) // cannot fail: the shard has just responded
	left := time.Duration(lease.Expires-int64(c.server.node.Now(shard))) * time.Millisecond
	c.reserved[lease.Id] = reservation{tube, lease.Fence, time.Now().Add(left)}
}

// atReservationLimit reports whether the connection has reached maxReserved, not counting expired reservations.
func (c *conn) atReservationLimit() bool {
	if len(c.reserved) >= maxReserved {
		maps.DeleteFunc(c.reserved, func(_ uint64, held reservation) bool { return time.Since(held.expires) > 0 })
	}
	return len(c.reserved) >= maxReserved
}

func (c *conn) becomeWorker() {
	if !c.worker {
		c.worker = true
		c.server.usage.workers.Add(1)
	}
}

// abandon makes a reserved job ready again. This uses up one of the job's attempts only if the worker has disconnected. It is idempotent,
// because the command carries the lease's fencing token.
func (c *conn) abandon(ctx context.Context, id uint64, disconnected bool) error {
	held := c.reserved[id]
	req := &state.BeanstalkChange{Tube: held.tube, Id: id, Fence: held.fence, Disconnected: disconnected}
	err := c.tubes.write(ctx, machine.OpBeanstalkAbandon, req, new(state.BeanstalkResult))
	if serve.KindOf(err) == serve.NotFound { // the lease has already ended
		return nil
	}
	return err
}

func (c *conn) abandonAll(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	disconnected := c.server.servingCtx.Err() == nil && serve.AllHaveLevel(c.server.node, fsm.RulesLevel) // a node shutdown is not a disconnect
	var releases errgroup.Group
	releases.SetLimit(parallelReleases)

	for id := range c.reserved {
		releases.Go(func() error {
			for {
				err := c.abandon(ctx, id, disconnected)
				if err == nil || !transient(err) || ctx.Err() != nil {
					return err
				}
				_ = sleep.For(ctx, retryInterval)
			}
		})
	}

	if err := releases.Wait(); err != nil {
		c.server.log.Warn("jobs of a closed beanstalk connection stay reserved until their time to run is over", "error", err)
	}
}
