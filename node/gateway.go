package node

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
)

// gateway sends the commands of callers without a client id of their own (REST, plain gRPC, other protocols) under this
// node's client id. Like an SDK, it packs commands that wait for the same group into frames. So they are batched, and
// they take effect exactly once as long as the node runs.
type gateway struct {
	client [16]byte // random for each start of the node
	send   func(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error)
	now    func(group uint32) fsm.Time
	tracer *tracing.Tracer

	mu     sync.Mutex
	lanes  map[uint32]*lane
	closed bool
	ctx    context.Context
	stop   context.CancelFunc
	work   sync.WaitGroup
}

// lane is the queue of one group, guarded by gateway.mu.
type lane struct {
	group   uint32
	seq     uint64
	open    map[uint64]bool // frames that were sent but not answered
	waiting []*parcel
}

// parcel holds the commands of one caller. They are sent in one frame.
type parcel struct {
	calls   []fsm.Call
	callers tracing.Callers
	done    chan struct{}
	out     fsm.FrameOutcome
	err     error
}

const (
	// gatewayFrames is how many frames of a lane may be under way. More would only make the frames smaller.
	gatewayFrames = 3
	// gatewayQueue is how many parcels may wait in a lane.
	gatewayQueue = 4096
	// gatewayDeadline is how long a frame is retried.
	gatewayDeadline = 10 * time.Second
)

func newGateway(client [16]byte, tracer *tracing.Tracer, now func(group uint32) fsm.Time, send func(context.Context, uint32, *fsm.Frame) (fsm.FrameOutcome, error)) *gateway {
	ctx, stop := context.WithCancel(context.Background())
	return &gateway{client: client, send: send, now: now, tracer: tracer, lanes: make(map[uint32]*lane), ctx: ctx, stop: stop}
}

// do executes calls as one atomic step of the group and returns their results. If ctx ends first, the calls may still
// be executed.
func (g *gateway) do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if len(calls) > fsm.MaxOps {
		return fsm.FrameOutcome{}, fmt.Errorf("%d operations in one request, but at most %d are allowed", len(calls), fsm.MaxOps)
	}

	p := &parcel{calls: calls, callers: g.tracer.Callers(ctx), done: make(chan struct{})}
	if err := g.enqueue(group, p); err != nil {
		return fsm.FrameOutcome{}, err
	}

	select {
	case <-p.done:
		return p.out, p.err
	case <-ctx.Done():
		return fsm.FrameOutcome{}, fmt.Errorf("%w: waiting for shard %d: %w", fsm.ErrOutcomeUnknown, group, ctx.Err())
	}
}

func (g *gateway) enqueue(group uint32, p *parcel) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.closed {
		return fsm.ErrClosed
	}

	l := g.lanes[group]
	if l == nil {
		l = &lane{group: group, open: make(map[uint64]bool)}
		g.lanes[group] = l
	}

	if len(l.waiting) >= gatewayQueue {
		return fsm.ErrOverloaded
	}

	l.waiting = append(l.waiting, p)
	g.launch(l)
	return nil
}

// launch sends frames while parcels wait and further frames may be under way. The caller holds mu.
func (g *gateway) launch(l *lane) {
	for len(l.waiting) > 0 && len(l.open) < gatewayFrames && l.seq-l.acked() < fsm.MaxWindow-1 {
		l.seq++
		f, parcels := l.pack(g.client, g.now(l.group)+fsm.Time(gatewayDeadline.Milliseconds()))
		l.open[f.Seq] = true
		g.work.Add(1)
		go g.carry(l, f, parcels)
	}
}

// acked returns the number up to which all frames are answered.
func (l *lane) acked() uint64 {
	acked := l.seq
	for seq := range l.open {
		acked = min(acked, seq-1)
	}
	return acked
}

func (l *lane) pack(client [16]byte, deadline fsm.Time) (*fsm.Frame, []*parcel) {
	f := &fsm.Frame{Client: client, Seq: l.seq, Deadline: deadline}
	f.AckUpTo = min(l.acked(), l.seq-1)

	n := 0
	size := 0
	for _, p := range l.waiting {
		for _, c := range p.calls {
			size += len(c.Body) + 8
		}

		if n > 0 && (len(f.Calls)+len(p.calls) > fsm.MaxOps || size > fsm.MaxFrameBytes) {
			break
		}

		f.Calls = append(f.Calls, p.calls...)
		n++
	}

	parcels := l.waiting[:n:n]
	l.waiting = l.waiting[n:]
	return f, parcels
}

// carry sends one frame, which is retried until its deadline, and gives each caller its results.
func (g *gateway) carry(l *lane, f *fsm.Frame, parcels []*parcel) {
	defer g.work.Done()
	var callers tracing.Callers
	for _, p := range parcels {
		callers = append(callers, p.callers...)
	}

	ctx, cancel := context.WithTimeout(callers.Context(g.ctx), gatewayDeadline)
	out, err := g.send(ctx, l.group, f)
	cancel()
	if err == nil {
		err = out.Err()
	}

	at := 0
	for _, p := range parcels {
		p.err = err
		if err == nil {
			p.out = out
			p.out.Results = out.Results[at : at+len(p.calls)]
			at += len(p.calls)
		}
		close(p.done)
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	delete(l.open, f.Seq)
	if !g.closed {
		g.launch(l)
	}
}

// close cancels all frames and waits for their goroutines. Callers that still wait get an error.
func (g *gateway) close() {
	g.mu.Lock()
	g.closed = true

	for _, l := range g.lanes {
		for _, p := range l.waiting {
			p.err = fsm.ErrClosed
			close(p.done)
		}
		l.waiting = nil
	}

	g.mu.Unlock()
	g.stop()
	g.work.Wait()
}
