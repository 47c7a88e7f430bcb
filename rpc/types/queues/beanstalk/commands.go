package beanstalk

import (
	"context"
	"fmt"
	"slices"

	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// second is the protocol's unit of time, in milliseconds.
const second = 1000

func (c *conn) execute(ctx context.Context, req request) error {
	switch req.command {
	case "put":
		return c.put(ctx, req)
	case "reserve", "reserve-with-timeout":
		return c.reserve(ctx, req.timeout)
	case "reserve-job":
		return c.reserveJob(ctx, req.id)
	case "delete":
		return c.changeAny(ctx, machine.OpBeanstalkDelete, req, "DELETED")
	case "kick-job":
		return c.changeAny(ctx, machine.OpBeanstalkKickJob, req, "KICKED")
	case "release":
		return c.changeReserved(ctx, machine.OpBeanstalkRelease, req, "RELEASED")
	case "bury":
		return c.changeReserved(ctx, machine.OpBeanstalkBury, req, "BURIED")
	case "touch":
		return c.changeReserved(ctx, machine.OpBeanstalkTouch, req, "TOUCHED")
	case "kick":
		return c.kick(ctx, req.bound)
	case "pause-tube":
		return c.pause(ctx, req)
	case "use":
		return c.use(req.tube)
	case "watch":
		return c.watch(req.tube)
	case "ignore":
		return c.ignore(req.tube)
	case "quit":
		return errHangUp
	}

	return c.inspect(ctx, req)
}

// inspect executes the read-only commands.
func (c *conn) inspect(ctx context.Context, req request) error {
	switch req.command {
	case "peek":
		return c.peek(ctx, &state.BeanstalkPeek{Id: req.id})
	case "peek-ready":
		return c.peek(ctx, &state.BeanstalkPeek{Tube: c.usedTube, State: state.BeanstalkJob_READY})
	case "peek-delayed":
		return c.peek(ctx, &state.BeanstalkPeek{Tube: c.usedTube, State: state.BeanstalkJob_DELAYED})
	case "peek-buried":
		return c.peek(ctx, &state.BeanstalkPeek{Tube: c.usedTube, State: state.BeanstalkJob_BURIED})
	case "stats":
		return c.stats(ctx)
	case "stats-job":
		return c.statsJob(ctx, req.id)
	case "stats-tube":
		return c.statsTube(ctx, req.tube)
	case "list-tubes":
		return c.listTubes(ctx)
	case "list-tubes-watched":
		return c.replyList(c.watched)
	case "list-tube-used":
		return c.reply("USING %s", c.usedTube)
	}

	return errUnknown
}

func (c *conn) put(ctx context.Context, req request) error {
	body, free, err := c.readBody(req.size)
	if err != nil {
		return err
	}
	defer free()

	put := &state.BeanstalkPut{Tube: c.usedTube, Priority: req.priority, Delay: int64(req.delay) * second, Ttr: int64(max(req.ttr, 1)) * second, Body: body}
	var resp state.BeanstalkResult
	if err := c.tubes.write(ctx, machine.OpBeanstalkPut, put, &resp); err != nil {
		return err
	}
	return c.reply("INSERTED %d", resp.Id)
}

// changeAny executes a command that works on a job whether or not this connection has reserved it.
func (c *conn) changeAny(ctx context.Context, op uint8, req request, reply string) error {
	if _, ok := c.reserved[req.id]; ok {
		return c.changeReserved(ctx, op, req, reply)
	}

	v, err := c.find(ctx, &state.BeanstalkPeek{Id: req.id})
	if err != nil {
		return err
	}

	if err := c.tubes.write(ctx, op, &state.BeanstalkChange{Tube: v.Tube.Name, Id: req.id}, new(state.BeanstalkResult)); err != nil {
		return err
	}
	return c.reply("%s", reply)
}

// changeReserved executes a command for a job that the connection has reserved. The shard decides whether the
// reservation is still valid.
func (c *conn) changeReserved(ctx context.Context, op uint8, req request, reply string) error {
	held, ok := c.reserved[req.id]
	if !ok {
		return errNotFound
	}

	change := &state.BeanstalkChange{Tube: held.tube, Id: req.id, Fence: held.fence, Priority: req.priority, Delay: int64(req.delay) * second}
	var resp state.BeanstalkResult
	if err := c.tubes.write(ctx, op, change, &resp); err != nil {
		if serve.KindOf(err) == serve.NotFound && op != machine.OpBeanstalkKickJob {
			// The task may have been cancelled, in which case its lease still blocks its group, so release the lease. An error can be
			// ignored, because the lease eventually expires.
			_ = c.abandon(ctx, req.id, false)
			delete(c.reserved, req.id)
		}
		return err
	}

	delete(c.reserved, req.id)
	if resp.Fence != 0 {
		c.recordReservation(held.tube, &resp)
	}
	return c.reply("%s", reply)
}

// kick kicks up to bound jobs, with several Raft commands if there are many. After each command, the bound is lowered to the number of
// jobs that remain to be kicked, so jobs that are buried in the meantime cannot keep the loop running.
func (c *conn) kick(ctx context.Context, bound uint32) error {
	var total uint32
	for req := (&state.BeanstalkKick{Tube: c.usedTube, Bound: bound}); req.Bound > 0 && c.server.servingCtx.Err() == nil; {
		var resp state.BeanstalkKicked
		if err := c.tubes.write(ctx, machine.OpBeanstalkKick, req, &resp); err != nil && (total == 0 || !serve.KindOf(err).Retryable) {
			return err
		}
		if resp.Kicked == 0 {
			break
		}

		total += resp.Kicked
		req.State = resp.State
		req.Bound = min(req.Bound-resp.Kicked, resp.Left)
	}

	return c.reply("KICKED %d", total)
}

func (c *conn) pause(ctx context.Context, req request) error {
	if _, err := c.findTube(ctx, req.tube); err != nil {
		return err
	}

	pause := &state.BeanstalkPause{Tube: req.tube, Delay: int64(req.delay) * second}
	if err := c.tubes.write(ctx, machine.OpBeanstalkPause, pause, new(state.Empty)); err != nil {
		return err
	}
	return c.reply("PAUSED")
}

func (c *conn) peek(ctx context.Context, req *state.BeanstalkPeek) error {
	req.WithBody = true
	v, err := c.find(ctx, req)
	if err == nil {
		err = c.tubes.auditPeek(ctx, v)
	}
	if err != nil {
		return err
	}
	return c.replyWithBody(fmt.Sprint("FOUND ", v.Job.Id), v.Job.Body)
}

// find returns a job with its tube, or errNotFound.
func (c *conn) find(ctx context.Context, req *state.BeanstalkPeek) (*state.BeanstalkView, error) {
	v, err := c.tubes.read(ctx, req)
	if err == nil && v.Job == nil {
		return nil, errNotFound
	}
	return v, err
}

// findTube returns a tube, or errNotFound if the tube is idle and no connection to this node uses or watches it. The default tube always
// exists.
func (c *conn) findTube(ctx context.Context, name string) (*state.BeanstalkTube, error) {
	v, err := c.tubes.read(ctx, &state.BeanstalkPeek{Tube: name})
	if err != nil {
		return nil, err
	}
	if isIdleTube(v.Tube) && name != defaultTube && c.server.usage.of(name) == (tubeConnCounts{}) {
		return nil, errNotFound
	}
	return v.Tube, nil
}

// isIdleTube reports whether a tube has no jobs and is not paused.
func isIdleTube(t *state.BeanstalkTube) bool {
	return t.Ready+t.Reserved+t.Delayed+t.Buried == 0 && t.PauseLeft == 0
}

func (c *conn) use(tube string) error {
	c.server.usage.add(tubeConnCounts{using: 1}, tube)
	c.server.usage.add(tubeConnCounts{using: -1}, c.usedTube)
	c.usedTube = tube
	return c.reply("USING %s", tube)
}

func (c *conn) watch(tube string) error {
	if !slices.Contains(c.watched, tube) {
		if len(c.watched) == maxWatched {
			return errOutOfMemory
		}
		c.watched = append(c.watched, tube)
		c.server.usage.add(tubeConnCounts{watching: 1}, tube)
	}
	return c.reply("WATCHING %d", len(c.watched))
}

func (c *conn) ignore(tube string) error {
	if i, last := slices.Index(c.watched, tube), len(c.watched)-1; i >= 0 {
		if last == 0 {
			return errNotIgnored
		}
		c.watched[i] = c.watched[last] // gives list-tubes-watched the same order as in beanstalkd
		c.watched = c.watched[:last]
		c.server.usage.add(tubeConnCounts{watching: -1}, tube)
	}
	return c.reply("WATCHING %d", len(c.watched))
}
