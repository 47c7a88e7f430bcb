package beanstalk

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	machine "github.com/holdfastdb/holdfast/fsm/queues"
	pb "github.com/holdfastdb/holdfast/rpc/pb/queues"
	state "github.com/holdfastdb/holdfast/rpc/pb/queuestate"
	"github.com/holdfastdb/holdfast/rpc/queues"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// callTimeout is longer than the deadline of commands, so that their outcome is known by then.
	callTimeout = serve.RequestTimeout + 2*time.Second
	// maxAdvances is how often a read fires timers. In a busy tube, there are always new ones due.
	maxAdvances = 3
)

// tubes is a connection's only access to stored data. write and lease change tubes; read and each read them.
type tubes struct {
	node   serve.Node
	engine *queues.Engine
	worker string // the connection's name in the timelines of tasks
}

// command is a request that affects only the tube that it names.
type command interface {
	proto.Message
	GetTube() string
}

func (t tubes) write(ctx context.Context, op uint8, q command, r proto.Message) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return t.engine.Do(ctx, serve.SlotOf(q.GetTube()), op, q, r)
}

// lease leases a job from the first of the tubes that has one. It returns nil if there is none.
func (t tubes) lease(ctx context.Context, names []string, wait time.Duration) (*pb.Task, error) {
	if len(names) == 0 {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, wait+callTimeout)
	defer cancel()
	r, err := t.engine.Lease(ctx, &pb.LeaseRequest{Queues: names, StrictOrder: true, Max: 1, WorkerId: t.worker, WaitSeconds: wait.Seconds()})
	if err != nil || len(r.Tasks) == 0 {
		return nil, err
	}
	return r.Tasks[0], nil
}

// read returns a tube and maybe one of its jobs. If the request has only an id, the result names the tube.
func (t tubes) read(ctx context.Context, q *state.BeanstalkPeek) (*state.BeanstalkView, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	slot := pb.ID(q.Id).Slot()
	if q.Tube != "" {
		slot = serve.SlotOf(q.Tube)
	}
	for advances := 0; ; advances++ {
		v := new(state.BeanstalkView)
		if err := t.engine.Do(ctx, slot, machine.OpBeanstalkPeek, q, v); err != nil {
			return nil, err
		}
		if !validName(v.Tube.GetName()) {
			return nil, errNotFound
		}
		if !v.Overdue || advances == maxAdvances {
			return v, nil
		}
		if err := t.engine.Do(ctx, slot, machine.OpAdvance, &state.QueueRef{Queue: v.Tube.Name}, new(state.Available)); err != nil {
			return nil, err
		}
	}
}

// each calls f for each queue of the cluster whose name is valid for a tube.
func (t tubes) each(ctx context.Context, f func(*state.BeanstalkTube)) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	topology := t.node.Topology()
	if topology == nil {
		return serve.ErrNoTopology
	}
	for i := range topology.Shards {
		for q, more := new(state.BeanstalkList), true; more; more = len(q.After) > 0 {
			var page state.BeanstalkTubes
			if err := t.engine.Do(ctx, topology.Shards[i].First, machine.OpBeanstalkList, q, &page); err != nil {
				return err
			}
			for _, tube := range page.Tubes {
				if validName(tube.Name) {
					f(tube)
				}
			}
			q.After = page.Next
		}
	}
	return nil
}
