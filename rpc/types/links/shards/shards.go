// Package shards sends the commands and queries of package fsm/types/links to their shards, and follows the pointers of
// renamed links. It returns links as they are stored.
package shards

import (
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Message is a command or a query.
type Message interface{ MarshalVT() ([]byte, error) }

// Call encodes an operation.
func Call(op uint8, q Message) fsm.Call {
	body, _ := q.MarshalVT() // never fails
	return fsm.Call{Type: links.TypeID, Op: op, Body: body}
}

// Of returns the shard of a code.
func Of(n serve.Node, code string) (uint32, error) { return serve.ShardAt(n, routing.Slot(code)) }

// Request sends the operations of one request. It numbers the commands, so a repeated request gets the first results if it
// chooses its commands by those results alone. Shards with a common ancestor share one sequence, so that splits change no
// number. It is not safe for concurrent use.
type Request struct {
	serve.Caller
	node serve.Node
	sent map[uint32]uint64 // commands by root
}

// Begin returns a Request of a caller. If the caller is named, it can send fewer than fsm.MaxWindow commands.
func Begin(n serve.Node, c serve.Caller) *Request {
	return &Request{Caller: c, node: n, sent: make(map[uint32]uint64)}
}

// Once returns a Request that is never repeated.
func Once(n serve.Node) *Request { return Begin(n, serve.Anonymous(n)) }

// Do executes a command or a query in a shard, and decodes the result into answer.
func (r *Request) Do(ctx context.Context, shard uint32, op uint8, q Message, answer proto.Message) error {
	var out fsm.FrameOutcome
	var err error

	if op >= serve.FirstQuery {
		out.Results, _, err = r.node.Query(ctx, shard, []fsm.Call{Call(op, q)})
	} else {
		out, err = r.command(ctx, shard, Call(op, q))
	}

	if err != nil {
		return err
	}

	body, err := serve.Only(out)
	if err != nil {
		return err
	}
	return codec.Unmarshal(body, answer)
}

// command proposes a call under the next number. A call that has moved is not recorded, and leaves its number free.
func (r *Request) command(ctx context.Context, shard uint32, call fsm.Call) (fsm.FrameOutcome, error) {
	sequence := root(r.node.Topology(), shard)
	out, err := r.Propose(ctx, shard, serve.CallID{Number: r.sent[sequence] + 1}, call)
	if len(out.Results) != 1 || out.Results[0].Code != fsm.Moved {
		r.sent[sequence]++
	}
	return out, err
}

// By executes an operation in the shard of a code.
func (r *Request) By(ctx context.Context, code string, op uint8, q Message) (*pb.Outcome, error) {
	shard, err := Of(r.node, code)
	if err != nil {
		return nil, err
	}

	out := new(pb.Outcome)
	if err := r.Do(ctx, shard, op, q, out); err != nil {
		return nil, err
	}
	return out, nil
}

// At executes an operation on the link at an address. q must be a or contain it: if the link was renamed, At sets a.Ref
// and sends q again. Unless there is an error, the outcome has a link.
func (r *Request) At(ctx context.Context, a *pb.Address, op uint8, q Message) (*pb.Outcome, error) {
	out, err := r.By(ctx, a.RoutingKey(), op, q)
	if err != nil || out.Pointer == nil {
		return out, err
	}
	a.Ref = out.Pointer.Ref
	return r.By(ctx, a.RoutingKey(), op, q)
}

// Lookup returns the link at an address, or a NotFound error.
func Lookup(ctx context.Context, n serve.Node, a *pb.Address) (*pb.Outcome, error) {
	return Once(n).At(ctx, a, links.OpLookup, a)
}

// Take executes a command that needs a free code. If a pointer that has no effect is in the way, Take deletes it first. If
// the code belongs to a renamed link, Take returns that link as holder, together with a conflict.
func (r *Request) Take(ctx context.Context, code string, op uint8, q Message) (out *pb.Outcome, holder *pb.Link, err error) {
	if out, err = r.By(ctx, code, op, q); err != nil || out.Pointer == nil {
		return out, nil, err
	}
	if holder, err = Reclaim(ctx, r.node, &pb.Claim{Code: code, Pointer: out.Pointer}); err != nil {
		return nil, nil, err
	}

	// The command is sent even if there is a holder, because an earlier attempt of this request may have succeeded here.
	if out, err = r.By(ctx, code, op, q); err == nil && out.Pointer != nil {
		return nil, holder, links.ErrTaken(code)
	}
	return out, nil, err
}

// Reclaim deletes a pointer, unless its link has the code. In that case it returns the link.
func Reclaim(ctx context.Context, n serve.Node, c *pb.Claim) (holder *pb.Link, err error) {
	out, err := Once(n).By(ctx, c.Pointer.Ref.FirstCode, links.OpFence, c)
	if err != nil || out.Link != nil {
		return out.GetLink(), err
	}
	_, err = Once(n).By(ctx, c.Code, links.OpRelease, c)
	return nil, err
}

// backfill completes the index and the count that a scan of a shard needs.
func backfill(ctx context.Context, n serve.Node, shard uint32, q *pb.Scan) error {
	for {
		page := new(pb.Scanned)
		if err := Once(n).Do(ctx, shard, links.OpScan, q, page); err != nil || !page.Backfill {
			return err
		}
		if err := Once(n).Do(ctx, shard, links.OpBackfill, &pb.Backfill{Term: page.Term}, new(pb.Head)); err != nil {
			return serve.Errorf(serve.Unavailable, "links are still being indexed after a split: try again (%v)", err)
		}
	}
}

// ScanAll searches all shards, and returns their answers with the sum of their totals.
func ScanAll(ctx context.Context, n serve.Node, q *pb.Scan) (pages []*pb.Scanned, total uint32, err error) {
	for again := true; again && err == nil; {
		pages = nil
		total = 0
		again = false
		err = serve.EachShard(ctx, n, Call(links.OpScan, q), func(shard uint32, answer []byte) error {
			page := new(pb.Scanned)
			err := page.UnmarshalVT(answer)
			if err == nil && page.Backfill {
				again = true // all shards, because this one may split meanwhile
				return backfill(ctx, n, shard, q)
			}

			pages = append(pages, page)
			total += page.Total
			return err
		})
	}

	return pages, total, err
}
