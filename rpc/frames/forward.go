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

// A frame is always retried at the shard that it names, whose window says which operations had moved and which slots
// they touch. Everything that identifies a forwarded command follows from these stored results, and not from the
// topology or the plan of an attempt. All attempts therefore meet in one record, in the shard that has the first slot.
// If that shard splits, both halves have the record.

// forwardWindow is how long after the execution of a frame its commands are forwarded, in milliseconds. It is longer than
// SDKs retry, and shorter than shards keep the records of forwarded commands.
const forwardWindow = fsm.MaxDeadline + 2*maxSkew

// part is the moved operations of a frame that have the same slots. They stay together, which keeps the order of the
// operations on a key.
type part struct {
	slots fsm.Slots
	ops   []*op
	calls []fsm.Call

	// Only for commands.
	client       [16]byte
	owner        uint64
	deadline     fsm.Time // of the frame
	forwardUntil fsm.Time // end of forwardWindow
}

func isMoved(r fsm.Result) bool { return r.Code == fsm.Moved }

func isExecuted(r fsm.Result) bool { return serve.Done{Result: r}.Executed() }

// parts groups the operations whose results say that they have moved.
func (w *work) parts(q *pb.PackedFrame) (parts []*part) {
	bySlots := make(map[fsm.Slots]*part)
	for i := range w.ops {
		o := &w.ops[i]
		slots, moved := fsm.MovedSlots(o.done.Result.Err())
		if !moved {
			continue
		}

		p := bySlots[slots]
		if p == nil {
			p = &part{
				slots: slots, client: serve.ForwardClient([16]byte(q.Client), q.Shard, q.Seq, i),
				deadline: fsm.Time(q.DeadlineMs), forwardUntil: o.done.At + forwardWindow, owner: w.frame.Owner,
			}
			bySlots[slots], parts = p, append(parts, p)
		}

		// If this attempt has refused the operation or planned it for other slots, a placeholder either finds the result
		// of an earlier attempt or makes sure that there never is one.
		call := fsm.Noop()
		if o.err == nil {
			if touched, ok := o.dataType.Touched(w.frame.Calls[i]); ok && touched == slots {
				call = w.frame.Calls[i]
			}
		}
		p.ops, p.calls = append(p.ops, o), append(p.calls, call)
	}

	return parts
}

// forward executes moved operations in their shards, and replaces their results. After an error, the client must send
// the frame again.
func (s *Server) forward(ctx context.Context, q *pb.PackedFrame, w *work) error {
	ctx = serve.NoForward(ctx)
	var running errgroup.Group
	running.SetLimit(maxConcurrentOps)

	for _, p := range w.parts(q) {
		var callers tracing.Callers
		for _, o := range p.ops {
			callers = append(callers, o.trace.Callers()...)
		}
		running.Go(func() error { return s.forwardPart(callers.Context(ctx), q, p) })
	}

	if err := running.Wait(); err != nil {
		return fmt.Errorf("forward operations after a split: %w", err)
	}
	return nil
}

// forwardPart follows the first slot of a part until the shard that has it answers.
func (s *Server) forwardPart(ctx context.Context, q *pb.PackedFrame, p *part) error {
	shard := q.Shard
	var out fsm.FrameOutcome
	for !slices.ContainsFunc(out.Results, isExecuted) {
		next, err := serve.ShardAfter(ctx, s.node, shard, p.slots.First)
		if err != nil {
			return err
		}
		if next == shard {
			break
		}

		if shard = next; q.Query {
			var at fsm.Applied
			out.Results, at, err = s.node.Query(ctx, shard, p.calls)
			out.Index = at.Index
			out.Time = at.Time
		} else {
			out, err = s.propose(ctx, shard, p)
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
		if o.done.Result = result; isExecuted(result) {
			o.done.At = out.Time
			o.done.Replayed = out.Replayed
			o.forwarded = &pb.Forwarded{Shard: shard, Index: out.Index, ShardTimeMs: int64(out.Time), Position: uint32(i)}
		}
	}
	return nil
}

// propose sends the commands of a part to a shard.
func (s *Server) propose(ctx context.Context, shard uint32, p *part) (fsm.FrameOutcome, error) {
	send := func(calls []fsm.Call, deadline fsm.Time) (fsm.FrameOutcome, error) {
		out, err := s.node.Propose(ctx, shard, &fsm.Frame{Client: p.client, Owner: p.owner, Seq: 1, Deadline: deadline, Calls: calls})
		if err != nil {
			return out, err
		}
		return out, out.Err()
	}

	out, err := send(p.calls, min(p.deadline, p.forwardUntil))
	if code := serve.CodeOf(err); code != fsm.Expired && code != fsm.Exhausted && !errors.Is(err, fsm.ErrDiskFull) {
		return out, err
	}

	// These refusals leave no record, so another attempt may have executed the commands or may still do so.
	// Placeholders decide it.
	for _, o := range p.ops {
		o.forwardErr = err
	}
	return send(slices.Repeat([]fsm.Call{fsm.Noop()}, len(p.calls)), p.forwardUntil)
}
