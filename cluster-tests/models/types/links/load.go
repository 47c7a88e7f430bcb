package links

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// load is the workload of the test clients. Each link has a unique title that never changes, and the checker
// identifies links by title. Links with random codes are never changed.
type load struct{ drawn, reused atomic.Int64 } // drawn counts create requests for a random code; reused counts those with Reuse set

// pool is a set of aliases. It is small, so that clients contend for them.
type pool string

const (
	shared pool = "shared" // these links are created, edited, renamed and deleted
	moving pool = "moving" // these links are renamed, but never deleted

	poolSize    = 8
	movingLinks = poolSize / 2
	// maxTwoCharCodes is the number of two-character codes that the workload requests at most, out of the 3,249 that exist.
	maxTwoCharCodes = 3000
)

func (p pool) code(i int) string { return fmt.Sprint(p, "-", i) }

func (p pool) pick(proc *models.Process) string { return p.code(proc.Rand.IntN(poolSize)) }

func anyPool(proc *models.Process) pool { return []pool{shared, moving}[proc.Rand.IntN(2)] }

func target(id any) string { return fmt.Sprint("https://example.com/", id) }

func newLink(id any) *pb.CreateRequest {
	return &pb.CreateRequest{Title: fmt.Sprint(id), LongUrl: target(id)}
}

// Operation numbers in frames. They must match rpc/types/links.
const (
	frameCreate   = 1
	frameUpdate   = 2
	frameDelete   = 3
	frameTakeDown = 4
	frameResolve  = 64
)

// inFrame returns a function that executes an operation with the SDK's routing and retries. It bypasses package client/links,
// because the model compares whole messages, including fields that the SDK's structs omit.
func inFrame[Q conn.RoutedRequest, R any, P conn.Message[R]](proc *models.Process, number uint32) func(context.Context, Q) (P, error) {
	c := conn.Of(proc.Client.Conn())
	return func(ctx context.Context, req Q) (P, error) {
		shard := c.ShardOf(req.RoutingKey())
		if req.RoutingKey() == "" { // any shard can create a link with a random code
			shard = c.ShardAt(uint16(rand.Uint32()))
		}

		resp := P(new(R))
		if err := c.ExecuteInto(ctx, shard, conn.Op{Type: links.TypeID, Number: number}, req, resp); err != nil {
			return nil, err
		}
		return resp, nil
	}
}

// Prepare implements models.Preparer.
func (*load) Prepare(ctx context.Context, proc *models.Process) error {
	for i := range movingLinks {
		req := newLink(moving.code(i))
		req.Alias = moving.code(i)
		if _, err := inFrame[*pb.CreateRequest, pb.Link](proc, frameCreate)(ctx, req); err != nil {
			return err
		}
	}
	return nil
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return []models.Caller{{Step: l.create}, {Step: l.change}, {Step: l.change}, {Step: resolve, ReadOnly: true}}
}

func (l *load) create(proc *models.Process) error {
	req := newLink(proc.Rand.Uint64())
	switch proc.Rand.IntN(4) {
	case 0: // about four requests in a row ask for the same link
		req = newLink(fmt.Sprint("reused-", l.reused.Add(1)/4))
		req.Reuse = true
	case 1:
		req.Alias = shared.pick(proc)
		req.UserId = proc.Name
		req.Tags = []string{"new"}
		if proc.Rand.IntN(4) == 0 {
			req.ExpiresAt = timestamppb.Now()
		}
	default:
		if l.drawn.Add(1) <= maxTwoCharCodes {
			req.CodeLength = 2
		}
	}

	return models.Send(proc, name, links.OpInsert, req, inFrame[*pb.CreateRequest, pb.Link](proc, frameCreate))
}

func (l *load) change(proc *models.Process) error {
	p := anyPool(proc)
	req := &pb.UpdateRequest{ShortCode: p.pick(proc), LongUrl: new(target(proc.Rand.Uint32()))}

	switch proc.Rand.IntN(10) {
	case 0:
		return l.create(proc)
	case 1, 2, 3:
		remove := &pb.DeleteRequest{ShortCode: shared.pick(proc)}
		return models.Send(proc, name, links.OpRemove, remove, inFrame[*pb.DeleteRequest, pb.DeleteResponse](proc, frameDelete))
	case 4:
		down := &pb.TakeDownRequest{ShortCode: req.ShortCode, Lift: proc.Rand.IntN(2) == 0}
		if !down.Lift {
			down.Reason = "abuse"
		}
		return models.Send(proc, name, links.OpEdit, down, inFrame[*pb.TakeDownRequest, pb.Link](proc, frameTakeDown))
	case 5:
		req.Active = new(proc.Rand.IntN(2) == 0)
		req.Tags = []string{proc.Name}
		req.Clear = []string{"expires_at"}
	default:
		req.Alias = new(p.pick(proc))
	}

	return models.Send(proc, name, links.OpEdit, req, inFrame[*pb.UpdateRequest, pb.Link](proc, frameUpdate))
}

func resolve(proc *models.Process) error {
	a := &pb.Address{Code: anyPool(proc).pick(proc)}
	return models.Send(proc, name, links.OpLookup, a, func(ctx context.Context, a *pb.Address) (*pb.Link, error) {
		return inFrame[*pb.ResolveRequest, pb.Link](proc, frameResolve)(ctx, &pb.ResolveRequest{ShortCode: a.Code})
	})
}
