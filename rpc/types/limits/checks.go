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

// checkBatch is a serve.Batch that executes the rate-limit checks of a frame and delegates other operations to the embedded Batch.
// It is pooled, because checks are the hot path and allocating this state for every frame would put pressure on the garbage
// collector.
type checkBatch struct {
	serve.Batch
	limits  *service
	ops     []check
	plans   []plan
	bodies  []byte          // backing storage for the bodies of the calls
	request pb.CheckRequest // reused to decode each check
	respBuf responseBuf
}

// check is the state of one operation of the frame. plan is nil if the operation is not a check.
type check struct {
	plan *plan
	who  serve.RequestIdentity
	// planErr is the error of a check that could not be planned. It is not returned if an earlier attempt executed the
	// check: the stored result stays valid even if, for example, the policy has since been deleted.
	planErr error
}

const (
	// callBytes is the expected encoded size of a check's command, used to preallocate bodies. A larger command only costs
	// an allocation.
	callBytes = 48
	// maxPooledBytes is the size in bytes of the largest buffer that is reused. Without this limit, a small frame could reuse the
	// buffer of a large one, and hold more memory than it has reserved from the memory budget.
	maxPooledBytes = 64 << 10
)

// batch implements serve.Service.
func (l *service) batch(n int, next serve.Batch) serve.Batch {
	b, _ := l.batches.Get().(*checkBatch)
	if b == nil {
		b = &checkBatch{limits: l}
	}

	b.Batch = next
	b.ops = slices.Grow(b.ops[:0], n)[:n]
	b.bodies = slices.Grow(b.bodies[:0], callBytes*n)

	b.plans = b.plans[:0]
	if cap(b.plans) < n {
		b.plans = nil
	}
	return b
}

// plan returns an empty plan from the batch's reusable storage.
func (b *checkBatch) plan() *plan {
	if b.plans == nil {
		b.plans = make([]plan, 0, len(b.ops)) // with this capacity, plans are never moved
	}
	b.plans = b.plans[:len(b.plans)+1]
	return &b.plans[len(b.plans)-1]
}

// Release implements serve.Batch.
func (b *checkBatch) Release() {
	b.Batch.Release()
	b.Batch = nil
	clear(b.ops)
	clear(b.plans)

	if cap(b.bodies) > maxPooledBytes {
		b.bodies = nil
	}

	b.limits.batches.Put(b)
}

// Prepare implements serve.Batch.
func (b *checkBatch) Prepare(i int, number uint32, request []byte, w serve.RequestIdentity) (fsm.Call, error) {
	if number != methodCheck || w.Frame.Query {
		return b.Batch.Prepare(i, number, request, w)
	}

	defer b.request.Reset() // safe, because the plan retains only the request's strings
	if err := codec.Unmarshal(request, &b.request); err != nil {
		return fsm.Noop(), serve.Invalidf("malformed check: %v", err)
	}

	p := b.plan()
	err := b.limits.planAuthorized(tenant.Of(w.Principal, access.Write, access.Limits), p, &b.request, b.limits.planCheck)
	if err != nil {
		*p = plan{}
	}

	b.ops[i] = check{p, w, err}
	if w.Frame.Seq%32 == 0 && inject.On(inject.FailOpen) {
		p.parts = nil
	}

	if len(p.parts) == 1 && b.limits.fitsFrame(p, w.Frame.Shard) {
		var call fsm.Call
		call, b.bodies = p.appendTake(b.bodies)
		return call, nil
	}

	// The check has limits in other shards, has no limits, or was rejected. A no-op keeps its position in the frame.
	// FastPath handles the last two cases, and SlowPath the first.
	return fsm.Noop(), nil
}

// fitsFrame reports whether a plan whose limits are all in one shard can be executed in a frame addressed to shard. It can if that
// is the same shard. It also can if shard has split and the limits have moved together with the request's subject key, because the
// call is then forwarded to the new shard in frame order.
func (l *service) fitsFrame(p *plan, shard uint32) bool {
	group := p.parts[0].group
	if group == shard {
		return true
	}
	subject, _ := l.node.ShardOf(p.request.SubjectKey())
	return group == subject && serve.HasSplit(l.node, shard)
}

// FastPath implements serve.Batch.
func (b *checkBatch) FastPath(dst []byte, i int, d serve.StepResult) ([]byte, bool, error) {
	c := &b.ops[i]
	skipped := !d.Executed()
	switch {
	case c.plan == nil:
		return b.Batch.FastPath(dst, i, d)
	case skipped && c.planErr != nil:
		return dst, false, c.planErr
	case skipped && len(c.plan.parts) > 0:
		return dst, true, nil
	}

	outcome := c.plan.localDecision()
	if !skipped {
		if err := d.Err(); err != nil {
			return dst, false, err
		}
		var err error
		if outcome, err = decodeDecision(c.plan, c.who.Frame.Shard, d.Body, d.ExecutedAt); err != nil {
			return dst, false, err
		}
	}

	dst, err := codec.Append(dst, b.limits.finishCheck(&b.respBuf, c.plan, outcome))
	return dst, false, err
}

// SlowPath implements serve.Batch. It executes a check that involves shards other than the frame's.
func (b *checkBatch) SlowPath(ctx context.Context, i int, d serve.StepResult) (proto.Message, error) {
	c := &b.ops[i]
	if c.plan == nil {
		return b.Batch.SlowPath(ctx, i, d)
	}

	outcome, err := decide(ctx, c.plan, serve.FrameCaller(b.limits.node, c.who))
	if err != nil {
		return nil, err
	}
	return b.limits.finishCheck(new(responseBuf), c.plan, outcome), nil
}

// finishCheck builds the response to a check, including its release token, and records its decisions in the metrics.
func (l *service) finishCheck(buf *responseBuf, p *plan, d decision) *pb.CheckResponse {
	resp := l.responseInto(buf, p, d.allowed, d.results, d.now)
	l.countResponse(p, resp)
	resp.ReleaseToken = p.token(slots, d.holds)
	return resp
}
