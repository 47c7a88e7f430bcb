package node

import (
	"context"
	"crypto/rand"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/node/linger"
)

// gateway sends commands from clients that have no client ID of their own (REST, plain gRPC, other protocols) under this node's client
// ID. Like an SDK, it batches the commands that wait for the same group into numbered frames, so that the state machine can
// deduplicate retries for as long as the node runs.
type gateway struct {
	client [16]byte // random for each start of the node
	send   func(ctx context.Context, group uint32, f *fsm.Frame) (fsm.FrameOutcome, error)
	now    func(group uint32) fsm.Time
	tracer *tracing.Tracer
	gate   linger.Gate

	mu       sync.Mutex // guards batchers, their contents, and closed
	batchers map[uint32]*frameBatcher
	closed   bool

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup // one goroutine per frame in flight
}

// frameBatcher queues the requests for one group. It is guarded by gateway.mu.
type frameBatcher struct {
	group    uint32
	seq      uint64          // of the last frame
	inFlight map[uint64]bool // sequence numbers of the frames in flight
	waiting  []*pendingRequest
	released bool // the gate has opened for the oldest waiting request
	linger   *linger.Queue
}

// pendingRequest holds the commands of one call to do, which always share a frame. out and err are valid once done is closed.
type pendingRequest struct {
	calls   []fsm.Call
	fence   fsm.Fence
	callers tracing.ParentSpans
	done    chan struct{}
	out     fsm.FrameOutcome
	err     error
}

const (
	// gatewayMaxInFlight is how many frames per group may be in flight. A higher limit would only result in smaller batches.
	gatewayMaxInFlight = 3
	// gatewayMaxQueued is how many requests may wait per group.
	gatewayMaxQueued = 4096
	// gatewayDeadline is how long a frame is retried.
	gatewayDeadline = 10 * time.Second
	// callOverhead estimates the encoded size of a call without its body, in bytes.
	callOverhead = 8
)

func randomID() (id [16]byte) {
	_, _ = rand.Read(id[:]) // never fails: crypto/rand stops the process instead
	return id
}

func newGateway(client [16]byte, tracer *tracing.Tracer, now func(group uint32) fsm.Time,
	send func(context.Context, uint32, *fsm.Frame) (fsm.FrameOutcome, error),
) *gateway {
	ctx, stop := context.WithCancel(context.Background())
	return &gateway{client: client, send: send, now: now, tracer: tracer, batchers: make(map[uint32]*frameBatcher), ctx: ctx, stop: stop}
}

// do executes calls in one log entry of the group and returns their results. If ctx ends first, the calls may still be executed.
func (g *gateway) do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	if len(calls) > fsm.MaxOps {
		return fsm.FrameOutcome{}, fmt.Errorf("%d operations in one request, but at most %d are allowed", len(calls), fsm.MaxOps)
	}

	p := &pendingRequest{calls: calls, fence: fsm.Fence(fence.From(ctx)), callers: g.tracer.ParentSpans(ctx), done: make(chan struct{})}
	l, err := g.enqueue(group, p)
	if err != nil {
		return fsm.FrameOutcome{}, err
	}

	l.linger.Arrive()

	select {
	case <-p.done:
		return p.out, p.err
	case <-ctx.Done():
		return fsm.FrameOutcome{}, fmt.Errorf("%w: waiting for shard %d: %w", fsm.ErrOutcomeUnknown, group, ctx.Err())
	}
}

func (g *gateway) enqueue(group uint32, p *pendingRequest) (*frameBatcher, error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.closed {
		return nil, fsm.ErrClosed
	}

	l := g.batchers[group]
	if l == nil {
		l = &frameBatcher{group: group, inFlight: make(map[uint64]bool)}
		l.linger = g.gate.NewQueue(func() { g.release(l) })
		g.batchers[group] = l
	}

	if len(l.waiting) >= gatewayMaxQueued {
		return nil, fsm.ErrOverloaded
	}

	l.waiting = append(l.waiting, p)
	return l, nil
}

// release lets the requests that are waiting in l leave.
func (g *gateway) release(l *frameBatcher) {
	g.mu.Lock()
	defer g.mu.Unlock()

	l.released = len(l.waiting) > 0
	g.launch(l)
}

// launch sends frames while released requests are waiting and neither gatewayMaxInFlight nor the client window (fsm.MaxWindow) is
// exhausted. The caller must hold mu.
func (g *gateway) launch(l *frameBatcher) {
	for l.released && len(l.inFlight) < gatewayMaxInFlight && l.seq-l.acked() < fsm.MaxWindow-1 {
		l.seq++
		f, requests := l.pack(g.client, g.now(l.group)+fsm.Time(gatewayDeadline.Milliseconds()))
		l.released = len(l.waiting) > 0
		l.inFlight[f.Seq] = true
		g.work.Add(1)
		go g.sendFrame(l, f, requests)
	}
}

// acked returns the highest sequence number up to which all frames have completed.
func (l *frameBatcher) acked() uint64 {
	acked := l.seq
	for seq := range l.inFlight {
		acked = min(acked, seq-1)
	}
	return acked
}

// pack moves as many waiting requests as fit, and at least one, into the frame with sequence number l.seq. A fence applies
// to a whole frame, so only requests with the same fence can share one.
func (l *frameBatcher) pack(client [16]byte, deadline fsm.Time) (*fsm.Frame, []*pendingRequest) {
	f := &fsm.Frame{Client: client, Seq: l.seq, Deadline: deadline, Fence: l.waiting[0].fence}
	f.AckUpTo = min(l.acked(), l.seq-1)

	n := 0
	size := 0
	for _, p := range l.waiting {
		for _, c := range p.calls {
			size += len(c.Body) + callOverhead
		}

		if n > 0 && (len(f.Calls)+len(p.calls) > fsm.MaxOps || size > fsm.MaxBatchBytes || p.fence != f.Fence) {
			break
		}

		f.Calls = append(f.Calls, p.calls...)
		n++
	}

	requests := l.waiting[:n:n]
	l.waiting = l.waiting[n:]
	return f, requests
}

// sendFrame sends one frame, which is retried until its deadline, and hands each request its results.
func (g *gateway) sendFrame(l *frameBatcher, f *fsm.Frame, requests []*pendingRequest) {
	defer g.work.Done()
	var callers tracing.ParentSpans
	for _, p := range requests {
		callers = append(callers, p.callers...)
	}

	ctx, cancel := context.WithTimeout(callers.Context(g.ctx), gatewayDeadline)
	out, err := g.send(ctx, l.group, f)
	cancel()
	if err == nil {
		err = out.Err()
	}

	l.linger.Leave(len(requests))
	at := 0
	for _, p := range requests {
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

	delete(l.inFlight, f.Seq)
	g.launch(l)
}

// close cancels all frames and waits for their goroutines. Requests that are still waiting fail.
func (g *gateway) close() {
	g.mu.Lock()
	g.closed = true

	for _, l := range g.batchers {
		for _, p := range l.waiting {
			p.err = fsm.ErrClosed
			close(p.done)
		}
		l.waiting = nil
		l.released = false
	}

	g.mu.Unlock()
	g.stop()
	g.work.Wait()
}
