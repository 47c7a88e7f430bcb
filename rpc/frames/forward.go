package frames

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file forwards operations that a split has moved to another shard, without losing the exactly-once guarantee.
//
// A client always retries a frame at the shard that it was first sent to. That shard's client window records which operations had moved
// and which hash slots they touch. The client ID of a forwarded command is derived only from the frame's identity and these stored
// results, never from the current topology or from how one attempt planned the operation. Every attempt therefore finds the same
// idempotency record, in the shard that owns the first of the slots. If that shard splits too, both resulting shards keep the record.

// forwardWindow is how long after a frame's execution its commands may still be forwarded, in milliseconds. It is longer than the SDKs'
// retry period, and shorter than the retention of the forwarded commands' idempotency records.
const forwardWindow = fsm.MaxDeadline + 2*maxSkew

// part is a group of a frame's moved operations that touch the same slots. They are forwarded together, which preserves the order
// of the operations on a key.
type part struct {
	slots fsm.SlotRange
	ops   []*op
	calls []fsm.Call

	// Used only for commands.
	client       [16]byte // one-shot client ID, the same in every attempt
	owner        uint64
	deadline     fsm.Time // the original frame's deadline
	forwardUntil fsm.Time // end of forwardWindow
}

func isMoved(r fsm.Result) bool { return r.Code == fsm.Moved }

func isExecuted(r fsm.Result) bool { return serve.StepResult{Result: r}.Executed() }

// parts groups the operations whose result is fsm.Moved by their slots.
func (w *work) parts(req *pb.PackedFrame) (parts []*part) {
	bySlots := make(map[fsm.SlotRange]*part)
	for i := range w.ops {
		o := &w.ops[i]
		slots, moved := fsm.MovedSlots(o.done.Result.Err())
		if !moved {
			continue
		}

		p := bySlots[slots]
		if p == nil {
			p = &part{
				slots:        slots,
				client:       serve.ForwardClientID([16]byte(req.Client), req.Shard, req.Seq, i),
				deadline:     fsm.Time(req.DeadlineMs),
				forwardUntil: o.done.ExecutedAt + forwardWindow,
				owner:        w.frame.Owner,
			}
			bySlots[slots] = p
			parts = append(parts, p)
		}

		// If this attempt rejected the operation or planned it for other slots, forward a no-op in its place. If an earlier attempt was
		// executed, the no-op gets its result. Otherwise the no-op prevents that attempt from executing later.
		call := fsm.Noop()
		if o.err == nil {
			if touched, ok := o.dataType.TouchedSlots(w.frame.Calls[i]); ok && touched == slots {
				call = w.frame.Calls[i]
			}
		}
		p.ops = append(p.ops, o)
		p.calls = append(p.calls, call)
	}

	return parts
}

// forward executes moved operations in the shards that now own them, and replaces their results. If it returns an error, the
// client must retry the frame.
func (srv *Server) forward(ctx context.Context, req *pb.PackedFrame, w *work) error {
	ctx = serve.NoForward(ctx)
	var running errgroup.Group
	running.SetLimit(maxConcurrentOps)

	for _, p := range w.parts(req) {
		var callers tracing.ParentSpans
		for _, o := range p.ops {
			callers = append(callers, o.trace.ParentSpans()...)
		}
		running.Go(func() error { return srv.forwardPart(callers.Context(ctx), req, p) })
	}

	if err := running.Wait(); err != nil {
		return fmt.Errorf("forward operations after a split: %w", err)
	}
	return nil
}

// forwardPart sends a part to the shard that owns its first slot. That shard may have split as well, so it follows the slot from
// shard to shard until one executes the part or the slot has not moved any further.
func (srv *Server) forwardPart(ctx context.Context, req *pb.PackedFrame, p *part) error {
	shard := req.Shard
	var out fsm.FrameOutcome
	for !slices.ContainsFunc(out.Results, isExecuted) {
		next, err := serve.NextShard(ctx, srv.node, shard, p.slots.First)
		if err != nil {
			return err
		}
		if next == shard {
			break
		}

		shard = next
		if req.Query {
			var at fsm.Applied
			out.Results, at, err = srv.node.Query(ctx, shard, p.calls)
			out.Index = at.Index
			out.Time = at.Time
		} else {
			out, err = srv.propose(ctx, shard, p)
		}
		if err != nil {
			return err
		}
		if len(out.Results) != len(p.ops) {
			return fmt.Errorf("got %d results for %d calls", len(out.Results), len(p.ops))
		}
	}

	for i, result := range out.Results {
		o := p.ops[i]
		o.done.Result = result
		if isExecuted(result) {
			o.done.ExecutedAt = out.Time
			o.done.Replayed = out.Replayed
			o.forwarded = &pb.Forwarded{Shard: shard, Index: out.Index, ShardTimeMs: int64(out.Time), Position: uint32(i)}
		}
	}
	return nil
}

// propose proposes a part's commands to a shard, as the only frame of the part's one-shot client.
func (srv *Server) propose(ctx context.Context, shard uint32, p *part) (fsm.FrameOutcome, error) {
	send := func(calls []fsm.Call, deadline fsm.Time) (fsm.FrameOutcome, error) {
		out, err := srv.node.Propose(ctx, shard, &fsm.Frame{Client: p.client, Owner: p.owner, Seq: 1, Deadline: deadline, Calls: calls})
		if err != nil {
			return out, err
		}
		return out, out.Err()
	}

	out, err := send(p.calls, min(p.deadline, p.forwardUntil))
	code := serve.CodeOf(err)
	leftNoRecord := code == fsm.Expired || code == fsm.Exhausted || errors.Is(err, fsm.ErrDiskFull)
	if !leftNoRecord {
		return out, err
	}

	// These rejections are not recorded, so another attempt may have executed the commands or may still do so. Settle that
	// by sending no-ops under the same ID: they either get that attempt's results or prevent it from ever executing.
	for _, o := range p.ops {
		o.forwardErr = err
	}
	return send(slices.Repeat([]fsm.Call{fsm.Noop()}, len(p.calls)), p.forwardUntil)
}
