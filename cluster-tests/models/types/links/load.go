package links

import (
	"context"
	"fmt"
	"sync/atomic"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/links"
)

// load is the workload of the test clients. Each link has a unique title that never changes, by which the checks identify
// it. Links with random codes are never changed.
type load struct{ drawn, reused atomic.Int64 }

// pool is a set of aliases. It is small, so that clients contend for them.
type pool string

const (
	shared pool = "shared" // anything happens to these links
	moving pool = "moving" // these links are renamed, but never deleted

	poolSize    = 8
	movingLinks = poolSize / 2
	// shortCodes is how many of the 3,249 codes of two characters are drawn at most.
	shortCodes = 3000
)

func (p pool) code(i int) string { return fmt.Sprint(p, "-", i) }

func (p pool) pick(by *models.Process) string { return p.code(by.Rand.IntN(poolSize)) }

func anyPool(by *models.Process) pool { return []pool{shared, moving}[by.Rand.IntN(2)] }

func target(id any) string { return fmt.Sprint("https://example.com/", id) }

func newLink(id any) *pb.CreateRequest {
	return &pb.CreateRequest{Title: fmt.Sprint(id), LongUrl: target(id)}
}

// Prepare implements models.Preparer.
func (*load) Prepare(ctx context.Context, by *models.Process) error {
	for i := range movingLinks {
		q := newLink(moving.code(i))
		q.Alias = moving.code(i)
		if _, err := by.Client.Links().Create(ctx, q); err != nil {
			return err
		}
	}
	return nil
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return []models.Caller{{Step: l.create}, {Step: l.change}, {Step: l.change}, {Step: resolve, Reads: true}}
}

func (l *load) create(by *models.Process) error {
	q := newLink(by.Rand.Uint64())
	switch by.Rand.IntN(4) {
	case 0: // about four requests in a row ask for the same link
		q = newLink(fmt.Sprint("reused-", l.reused.Add(1)/4))
		q.Reuse = true
	case 1:
		q.Alias = shared.pick(by)
		q.UserId = by.Name
		q.Tags = []string{"new"}
		if by.Rand.IntN(4) == 0 {
			q.ExpiresAt = timestamppb.Now()
		}
	default:
		if l.drawn.Add(1) <= shortCodes {
			q.CodeLength = 2
		}
	}

	return models.Send(by, name, links.OpInsert, q, by.Client.Links().Create)
}

func (l *load) change(by *models.Process) error {
	sdk := by.Client.Links()
	p := anyPool(by)
	q := &pb.UpdateRequest{ShortCode: p.pick(by), LongUrl: new(target(by.Rand.Uint32()))}

	switch by.Rand.IntN(10) {
	case 0:
		return l.create(by)
	case 1, 2, 3:
		return models.Send(by, name, links.OpRemove, &pb.DeleteRequest{ShortCode: shared.pick(by)}, sdk.Delete)
	case 4:
		down := &pb.TakeDownRequest{ShortCode: q.ShortCode, Lift: by.Rand.IntN(2) == 0}
		if !down.Lift {
			down.Reason = "abuse"
		}
		return models.Send(by, name, links.OpEdit, down, sdk.TakeDown)
	case 5:
		q.Active = new(by.Rand.IntN(2) == 0)
		q.Tags = []string{by.Name}
		q.Clear = []string{"expires_at"}
	default:
		q.Alias = new(p.pick(by))
	}

	return models.Send(by, name, links.OpEdit, q, sdk.Update)
}

func resolve(by *models.Process) error {
	a := &pb.Address{Code: anyPool(by).pick(by)}
	return models.Send(by, name, links.OpLookup, a, func(ctx context.Context, a *pb.Address) (*pb.Link, error) {
		return by.Client.Links().Resolve(ctx, &pb.ResolveRequest{ShortCode: a.Code})
	})
}
