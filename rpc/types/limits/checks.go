package limits

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// checks executes the checks of a frame, and passes other operations to the embedded Batch. Its memory is reused for
// later frames, because allocating it for each frame would cause half of a leader's garbage.
type checks struct {
	serve.Batch
	limits  *service
	of      []check
	plans   []plan
	bodies  []byte // of the calls
	request pb.CheckRequest
	room    answerRoom
}

// check is an operation of the frame. plan is nil if it is not a check.
type check struct {
	plan *plan
	who  serve.Who
	// refused is the error of a check that is not executed. If the check was executed in an earlier attempt, its result
	// is returned nevertheless: the policy may have been deleted since then.
	refused error
}

const (
	// callBytes is the expected size of a check in the log. Larger ones only cost an allocation.
	callBytes = 48
	// maxKept is the maximum size of a buffer that is reused, in bytes. Otherwise, small frames would keep the memory
	// of large ones, which is not counted for them.
	maxKept = 64 << 10
)

// batch implements serve.Service.
func (l *service) batch(n int, usual serve.Batch) serve.Batch {
	b, _ := l.batches.Get().(*checks)
	if b == nil {
		b = &checks{limits: l}
	}

	b.Batch = usual
	b.of = slices.Grow(b.of[:0], n)[:n]
	b.bodies = slices.Grow(b.bodies[:0], callBytes*n)

	b.plans = b.plans[:0]
	if cap(b.plans) < n {
		b.plans = nil
	}
	return b
}

// plan returns an empty plan.
func (b *checks) plan() *plan {
	if b.plans == nil {
		b.plans = make([]plan, 0, len(b.of)) // with this capacity, plans are never moved
	}
	b.plans = b.plans[:len(b.plans)+1]
	return &b.plans[len(b.plans)-1]
}

// End implements serve.Batch.
func (b *checks) End() {
	b.Batch.End()
	b.Batch = nil
	clear(b.of)
	clear(b.plans)

	if cap(b.bodies) > maxKept {
		b.bodies = nil
	}

	b.limits.batches.Put(b)
}

// Prepare implements serve.Batch.
func (b *checks) Prepare(i int, number uint32, request []byte, w serve.Who) (fsm.Call, error) {
	if number != methodCheck || w.Frame.Query {
		return b.Batch.Prepare(i, number, request, w)
	}

	defer b.request.Reset() // the plan only refers to its strings
	if err := codec.Unmarshal(request, &b.request); err != nil {
		return fsm.Noop(), serve.Invalidf("malformed check: %v", err)
	}

	p := b.plan()
	err := b.limits.planWithin(tenant.Of(w.Principal, access.Write, access.Limits), p, &b.request, b.limits.planCheckIn)
	if err != nil {
		*p = plan{}
	}

	b.of[i] = check{p, w, err}
	if w.Frame.Seq%32 == 0 && inject.On(inject.FailOpen) {
		p.parts = nil
	}

	if len(p.parts) == 1 && b.limits.fitsFrame(p, w.Frame.Shard) {
		var call fsm.Call
		call, b.bodies = p.appendTake(b.bodies)
		return call, nil
	}

	// Either some limits are in other shards, no limit applies, or the check is refused. The frame then has a
	// placeholder for the operation. Complete executes checks that need other shards.
	return fsm.Noop(), nil
}

// fitsFrame reports whether the only part of a plan can be in a frame for a shard. If the shard has split, the call is
// forwarded to the subject's new shard, in the order of the frame.
func (l *service) fitsFrame(p *plan, shard uint32) bool {
	group := p.parts[0].group
	if group == shard {
		return true
	}
	subject, _ := l.node.ShardOf(p.request.SubjectKey())
	return group == subject && serve.HasSplit(l.node, shard)
}

// Finish implements serve.Batch.
func (b *checks) Finish(dst []byte, i int, d serve.Done) ([]byte, bool, error) {
	c := &b.of[i]
	skipped := !d.Executed()
	switch {
	case c.plan == nil:
		return b.Batch.Finish(dst, i, d)
	case skipped && c.refused != nil:
		return dst, false, c.refused
	case skipped && len(c.plan.parts) > 0:
		return dst, true, nil
	}

	found := c.plan.unasked()
	if !skipped {
		if err := d.Err(); err != nil {
			return dst, false, err
		}
		var err error
		if found, err = decided(c.plan, c.who.Frame.Shard, d.Body, d.At); err != nil {
			return dst, false, err
		}
	}

	dst, err := codec.Append(dst, b.limits.checked(&b.room, c.plan, found))
	return dst, false, err
}

// Complete implements serve.Batch. It executes a check that needs other shards than the frame's.
func (b *checks) Complete(ctx context.Context, i int, d serve.Done) (proto.Message, error) {
	c := &b.of[i]
	if c.plan == nil {
		return b.Batch.Complete(ctx, i, d)
	}

	found, err := decide(ctx, c.plan, serve.Framed(b.limits.node, c.who))
	if err != nil {
		return nil, err
	}
	return b.limits.checked(new(answerRoom), c.plan, found), nil
}

// checked returns the response to a check, and counts its decisions.
func (l *service) checked(room *answerRoom, p *plan, d decision) *pb.CheckResponse {
	m := l.answerIn(room, p, d.allowed, d.results, d.now)
	l.countAnswer(p, m)
	m.ReleaseToken = p.token(slots, d.holds)
	return m
}
