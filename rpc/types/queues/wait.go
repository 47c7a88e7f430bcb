package queues

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// maxPolls is the maximum number of concurrent long polls on a node.
	maxPolls = 10_000
	// Once one shard has responded, the others get shortShardWait to respond, or longShardWait if the call would otherwise return no
	// tasks.
	shortShardWait = 200 * time.Millisecond
	longShardWait  = time.Second
)

// Wait long-polls until at least one of the requested queues has a task to lease, and returns those queues. It leases nothing.
func (e *Engine) Wait(ctx context.Context, req *pb.LeaseRequest) (*pb.WaitResponse, error) {
	params, err := parseLeaseRequest(req)
	if err != nil {
		return nil, err
	}

	ctx, done, err := e.beginPoll(ctx, params.wait)
	if err != nil {
		return nil, err
	}
	defer done()
	ready, err := e.ready(ctx, params, time.Now().Add(params.wait))
	return &pb.WaitResponse{Queues: ready}, err
}

// beginPoll takes one of the node's long-poll slots for a call that may wait, and returns a context whose deadline allows for the
// wait. The caller must call done.
func (e *Engine) beginPoll(ctx context.Context, wait time.Duration) (_ context.Context, done func(), _ error) {
	if wait == 0 {
		return ctx, func() {}, nil
	}

	select {
	case <-e.draining:
		return nil, nil, serve.Errorf(serve.Unavailable, "the node is shutting down: use another one")
	default:
	}

	release, ok := e.polls.Take(access.From(ctx))
	if !ok {
		return nil, nil, serve.Errorf(serve.Overloaded, "this client has used its share of the %d concurrent long polls of this node", maxPolls)
	}

	ctx, cancel := serve.LongPoll(ctx, wait)
	return ctx, func() {
		cancel()
		release()
	}, nil
}

// ready returns the queues in params that have a matching task, in the order in which they were requested. If there are none, it
// waits until deadline.
func (e *Engine) ready(ctx context.Context, params *leaseParams, deadline time.Time) ([]string, error) {
	ready, err := e.askLeaders(ctx, params.poll(false), serve.RequestTimeout)
	if left := time.Until(deadline); err == nil && len(ready) == 0 && left > 0 {
		if ready, err = e.askLeaders(ctx, params.poll(true), left); !time.Now().Before(deadline) {
			err = nil
		}
	}

	if err = cmp.Or(ctx.Err(), err); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Clone(params.queues), func(name string) bool { return !slices.Contains(ready, name) }), nil
}

func (params *leaseParams) poll(block bool) *state.Poll {
	return &state.Poll{Queues: params.queues, Filter: params.filter, Max: params.max, Block: block, Linearizable: params.wait == 0}
}

// askLeaders polls the leaders of all queues concurrently. It fails only if all of them fail.
func (e *Engine) askLeaders(ctx context.Context, req *state.Poll, timeout time.Duration) (ready []string, err error) {
	byShard := make(map[uint32][]string)
	for _, queue := range req.Queues {
		shard, ok := e.node.ShardOf(queue)
		if !ok {
			return nil, serve.ErrNoTopology
		}
		byShard[shard] = append(byShard[shard], queue)
	}

	var asking sync.WaitGroup
	defer asking.Wait()

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	responses := make(chan []string, len(byShard))
	failures := make(chan error, len(byShard))
	for shard, names := range byShard {
		asking.Go(func() {
			if names, err := e.askLeader(ctx, shard, &state.Poll{Queues: names, Filter: req.Filter, Max: req.Max, Block: req.Block, Linearizable: req.Linearizable}); err != nil {
				failures <- err
			} else {
				responses <- names
			}
		})
	}

	longPoll := !req.Linearizable // only calls that do not wait are linearizable
	var draining <-chan struct{}
	if longPoll {
		draining = e.draining
	}

	var stragglerTimer <-chan time.Time
	for range byShard {
		select {
		case names := <-responses:
			switch ready = append(ready, names...); {
			case req.Block:
				return ready, nil
			case len(ready) > 0 || longPoll:
				stragglerTimer = time.After(shortShardWait)
			default:
				stragglerTimer = time.After(longShardWait)
			}
		case err = <-failures:
		case <-stragglerTimer:
			return ready, nil
		case <-draining:
			return nil, nil
		}
	}

	if stragglerTimer != nil { // at least one leader has responded
		err = nil
	}
	return ready, err
}

func (e *Engine) askLeader(ctx context.Context, shard uint32, req *state.Poll) ([]string, error) {
	request, err := req.MarshalVT()
	if err != nil {
		return nil, err
	}

	body, err := e.node.CallLeader(ctx, shard, topicReady, request, req.Block)
	if errors.Is(err, fsm.ErrOutcomeUnknown) { // a poll changes nothing, so it is safe to retry
		err = serve.Errorf(serve.Unavailable, "shard %d cannot look for tasks", shard)
	}
	if err != nil {
		return nil, err
	}

	var resp pb.WaitResponse
	err = proto.Unmarshal(body, &resp)
	return resp.Queues, err
}
