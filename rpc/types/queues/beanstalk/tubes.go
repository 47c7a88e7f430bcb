package beanstalk

import (
	"context"
	"net"
	"slices"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

const (
	// callTimeout exceeds a command's own deadline, so that the command's outcome is known before the call times out.
	callTimeout = serve.RequestTimeout + 2*time.Second
	// maxAdvances limits how many times one read fires a tube's overdue timers, because more timers keep becoming due on a busy tube.
	maxAdvances = 3
)

// tubes is a connection's only access to stored data. Its methods check the principal's grants before they read or change a tube.
type tubes struct {
	node   serve.Node
	engine *queues.Engine
	addr   net.Addr
	worker string // the connection's name in the timelines of tasks

	principal func(context.Context) (*access.Principal, error)
}

// errDenied is Holdfast's extension to the protocol: beanstalkd has no access control, and so no such reply.
const errDenied errorReply = "PERMISSION_DENIED"

// withRole returns a context in which serve.Allow checks for the given role. It fails unless the principal has that role for at least
// one tube.
func (t tubes) withRole(ctx context.Context, role access.Role) (context.Context, error) {
	p, err := t.principal(ctx)
	if err != nil {
		return nil, err
	}
	rule := &serve.Rule{Area: access.Queues, Role: role, Scope: serve.Filtered}
	return serve.WithRule(access.With(ctx, p), rule), rule.Admit(p)
}

// allowed filters names down to the tubes for which the principal has the given role. It fails if none are left.
func (t tubes) allowed(ctx context.Context, role access.Role, names ...string) (context.Context, []string, error) {
	ctx, err := t.withRole(ctx, role)
	if err != nil {
		return nil, nil, err
	}

	names = slices.DeleteFunc(slices.Clone(names), func(name string) bool { return serve.Allow(ctx, name) != nil })
	if len(names) == 0 {
		return nil, nil, errDenied
	}
	return ctx, names, nil
}

// audited calls run if the principal may call the given API method, and records it in the audit log as a call of that method.
func (t tubes) audited(ctx context.Context, method, tube string, req proto.Message, run func() error) error {
	p, err := t.principal(ctx)
	if err != nil {
		return err
	}
	return t.engine.Table.Observe(peer.NewContext(access.With(ctx, p), &peer.Peer{Addr: t.addr}), method, tube, req, run)
}

// command is a request that affects a single tube, the one returned by GetTube.
type command interface {
	proto.Message
	GetTube() string
}

func (t tubes) write(ctx context.Context, op uint8, req command, resp proto.Message) error {
	tube := req.GetTube()
	run := func() error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		return t.engine.Do(ctx, routing.Slot(tube), op, req, resp)
	}

	switch op {
	case machine.OpBeanstalkAbandon: // the node releases its own lease
		return run()
	case machine.OpBeanstalkPause:
		return t.audited(ctx, pb.Queues_Pause_FullMethodName, tube, &pb.PauseRequest{Queue: tube}, run)
	case machine.OpBeanstalkKick:
		return t.audited(ctx, pb.Queues_Redrive_FullMethodName, tube, &pb.JobRequest{Queue: tube}, run)
	}

	change, isChange := req.(*state.BeanstalkChange)
	isReserved := change.GetFence() != 0 // by this connection
	if isChange && !isReserved {
		task := &pb.TaskRequest{Queue: tube, TaskId: pb.ID(change.Id).String()}
		switch op {
		case machine.OpBeanstalkKickJob:
			return t.audited(ctx, pb.Tasks_Retry_FullMethodName, tube, task, run)
		case machine.OpBeanstalkDelete:
			return t.audited(ctx, pb.Tasks_DeleteTask_FullMethodName, tube, task, run)
		}
	}

	role := access.Write
	switch {
	case op == machine.OpBeanstalkPut:
		role = access.Send
	case isReserved && op != machine.OpBeanstalkKickJob:
		role = access.Consume
	}

	if _, _, err := t.allowed(ctx, role, tube); err != nil {
		return err
	}
	return run()
}

// auditPeek writes the audit record for a client's peek at a job.
func (t tubes) auditPeek(ctx context.Context, v *state.BeanstalkView) error {
	task := &pb.TaskRequest{Queue: v.Tube.Name, TaskId: pb.ID(v.Job.Id).String()}
	return t.audited(ctx, pb.Tasks_GetTask_FullMethodName, task.Queue, task, func() error { return nil })
}

// lease leases a job from the first of the tubes that has one. It returns nil if there is none.
func (t tubes) lease(ctx context.Context, names []string, wait time.Duration) (*pb.Task, error) {
	if len(names) == 0 {
		return nil, nil
	}

	ctx, names, err := t.allowed(ctx, access.Consume, names...)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, wait+callTimeout)
	defer cancel()

	r, err := t.engine.Lease(ctx, &pb.LeaseRequest{Queues: names, StrictOrder: true, Max: new(uint32(1)), WorkerId: t.worker, WaitSeconds: wait.Seconds()})
	if err != nil || len(r.Tasks) == 0 {
		return nil, err
	}
	return r.Tasks[0], nil
}

// read returns a tube, and the requested job if there is one. If the request has only a job id, it returns the tube of that job.
// It fires overdue timers, so that the result is current.
func (t tubes) read(ctx context.Context, req *state.BeanstalkPeek) (*state.BeanstalkView, error) {
	ctx, err := t.withRole(ctx, access.Read)
	if err == nil && req.Tube != "" {
		err = serve.Allow(ctx, req.Tube)
	}
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	slot := pb.ID(req.Id).Slot()
	if req.Tube != "" {
		slot = routing.Slot(req.Tube)
	}

	for advances := 0; ; advances++ {
		v := new(state.BeanstalkView)
		if err := t.engine.Do(ctx, slot, machine.OpBeanstalkPeek, req, v); err != nil {
			return nil, err
		}
		if !validName(v.Tube.GetName()) || serve.Allow(ctx, v.Tube.Name) != nil {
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

// each calls f for each queue that the principal may read and whose name is valid for a tube.
func (t tubes) each(ctx context.Context, f func(*state.BeanstalkTube)) error {
	ctx, err := t.withRole(ctx, access.Read)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	request := func(after []byte) proto.Message { return &state.BeanstalkList{After: after} }
	return queues.EachPage(ctx, t.node, machine.OpBeanstalkList, request, func(page *state.BeanstalkTubes) []byte {
		for _, tube := range page.Tubes {
			if validName(tube.Name) && serve.Allow(ctx, tube.Name) == nil {
				f(tube)
			}
		}
		return page.Next
	})
}
