// Package shards sends the commands and queries of fsm/types/links to their shards, and follows the pointers of renamed
// links. It returns links in their stored form, including the private part.
//
// One API request may need several commands. A Request numbers them in order, and serve.Caller proposes each under the
// request's identity and that number. A retry of the request uses the same numbers, so the shards return the recorded
// results instead of executing the commands again. For this to work, a request must choose its next command only from the
// results of earlier ones.
//
// The initial shards are those with which the cluster was created. All shards split off from the same initial shard share one sequence
// of numbers, so a split between two attempts renumbers nothing. Queries are not numbered; they are linearizable reads (see
// node/shard).
//
// The package has no locks, goroutines or shared state. shards.go has Request and the handling of pointers, slots.go the
// topology helpers, and owners.go the permissions that commands carry.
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
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// Call encodes a command or query as a call of the links state machine.
func Call(op uint8, req proto.Message) fsm.Call { return calls.New(links.TypeID, op, req) }

// Request sends the commands and queries of one API request. It numbers the commands so that retries are idempotent; see
// the package comment. It is not safe for concurrent use.
type Request struct {
	serve.Caller
	node serve.Node
	sent map[uint32]uint64 // number of commands sent, by initial shard; see initialShard
}

// Begin returns a Request with the identity c. If c.Idempotent is set, the Request must send fewer than fsm.MaxWindow commands.
func Begin(n serve.Node, c serve.Caller) *Request {
	return &Request{Caller: c, node: n, sent: make(map[uint32]uint64)}
}

// OneShot returns a Request with a fresh identity, for work that need not be deduplicated across retries of an API request.
func OneShot(n serve.Node) *Request { return Begin(n, serve.NonIdempotentCaller(n)) }

// Do executes a command or a query in a shard, and decodes its result into resp.
func (r *Request) Do(ctx context.Context, shard uint32, op uint8, req, resp proto.Message) error {
	var out fsm.FrameOutcome
	var err error

	if op >= serve.FirstQuery {
		out.Results, _, err = r.node.Query(ctx, shard, []fsm.Call{Call(op, req)})
	} else {
		out, err = r.command(ctx, shard, Call(op, req))
	}

	if err != nil {
		return err
	}

	body, err := serve.SingleResult(out)
	if err != nil {
		return err
	}
	return codec.Unmarshal(body, resp)
}

// command proposes a call under the next sequence number.
func (r *Request) command(ctx context.Context, shard uint32, call fsm.Call) (fsm.FrameOutcome, error) {
	initial := initialShard(r.node.Topology(), shard)
	out, err := r.Propose(ctx, shard, serve.CallID{Number: r.sent[initial] + 1}, call)
	// The shard does not record a call that it rejects as Moved, so the next command can use the same number.
	moved := len(out.Results) == 1 && out.Results[0].Code == fsm.Moved
	if !moved {
		r.sent[initial]++
	}
	return out, err
}

// DoByCode executes an operation in the shard that owns a code.
func (r *Request) DoByCode(ctx context.Context, code string, op uint8, req proto.Message) (*pb.Outcome, error) {
	shard, err := serve.ShardAt(r.node, routing.Slot(code))
	if err != nil {
		return nil, err
	}

	out := new(pb.Outcome)
	if err := r.Do(ctx, shard, op, req, out); err != nil {
		return nil, err
	}
	return out, nil
}

// DoAtAddress executes an operation on the link at address a. req must be the same pointer as a, or contain that pointer: if the code
// holds a pointer, DoAtAddress sets a.Ref and sends req again, to the link's own shard. On success, the outcome has a link.
func (r *Request) DoAtAddress(ctx context.Context, a *pb.Address, op uint8, req proto.Message) (*pb.Outcome, error) {
	out, err := r.DoByCode(ctx, a.RoutingKey(), op, req)
	if err != nil {
		return nil, err
	}
	if out.Pointer == nil {
		return out, nil
	}

	a.Ref = out.Pointer.Ref
	return r.DoByCode(ctx, a.RoutingKey(), op, req)
}

// Lookup returns the link at an address, or a NotFound error.
func Lookup(ctx context.Context, n serve.Node, a *pb.Address) (*pb.Outcome, error) {
	return OneShot(n).DoAtAddress(ctx, a, links.OpLookup, a)
}

// TakeCode executes a command that requires the given short code to be unused. If a stale pointer occupies the code, TakeCode deletes
// it and tries again.
// If the code belongs to a renamed link, TakeCode returns that link as occupant, together with a Conflict error.
func (r *Request) TakeCode(ctx context.Context, code string, op uint8, req proto.Message) (out *pb.Outcome, occupant *pb.Link, err error) {
	out, err = r.DoByCode(ctx, code, op, req)
	if err != nil {
		return nil, nil, err
	}
	if out.Pointer == nil {
		return out, nil, nil
	}

	if occupant, err = Reclaim(ctx, r.node, &pb.Claim{Code: code, Pointer: out.Pointer}); err != nil {
		return nil, nil, err
	}

	// The command is sent even if there is an occupant, because an earlier attempt of this request may have succeeded here.
	if out, err = r.DoByCode(ctx, code, op, req); err == nil && out.Pointer != nil {
		return nil, occupant, links.ErrTaken(code)
	}
	return out, nil, err
}

// Reclaim deletes a stale pointer. If the rename that stored the pointer is still pending, Reclaim aborts that rename first. If the
// link currently has the pointer's code, Reclaim keeps the pointer and returns the link.
func Reclaim(ctx context.Context, n serve.Node, c *pb.Claim) (occupant *pb.Link, err error) {
	// The pointer can come from a query, so the step is named after it.
	step := Begin(n, serve.StepCaller(ctx, n, "reclaim "+string(Call(links.OpFence, c).Body)))
	out, err := step.DoByCode(ctx, c.Pointer.Ref.FirstCode, links.OpFence, c)
	if err != nil {
		return nil, err
	}
	if out.Link != nil {
		return out.Link, nil
	}

	_, err = step.DoByCode(ctx, c.Code, links.OpRelease, c)
	return nil, err
}

// backfill sends Backfill commands to a shard until it has the index entries and the count that a scan needs.
func backfill(ctx context.Context, n serve.Node, shard uint32, req *pb.Scan) error {
	for {
		page := new(pb.Scanned)
		if err := OneShot(n).Do(ctx, shard, links.OpScan, req, page); err != nil {
			return err
		}
		if !page.Backfill {
			return nil
		}

		if err := OneShot(n).Do(ctx, shard, links.OpBackfill, &pb.Backfill{Term: page.Term}, new(pb.Head)); err != nil {
			return serve.Errorf(serve.Unavailable, "links are still being indexed after a split: try again (%v)", err)
		}
	}
}

// ScanAll runs a scan in every shard. It returns one page per shard and the sum of their totals.
func ScanAll(ctx context.Context, n serve.Node, req *pb.Scan) (pages []*pb.Scanned, total uint32, err error) {
	for again := true; again && err == nil; {
		pages = nil
		total = 0
		again = false
		err = serve.EachShard(ctx, n, Call(links.OpScan, req), func(shard uint32, body []byte) error {
			page := new(pb.Scanned)
			err := page.UnmarshalVT(body)
			if err == nil && page.Backfill {
				again = true // rescan all shards, because this one may split in the meantime
				return backfill(ctx, n, shard, req)
			}

			pages = append(pages, page)
			total += page.Total
			return err
		})
	}

	return pages, total, err
}
