package counters

import (
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// load is what test clients do. They share few keys, so that they get in each other's way.
type load struct{}

const keys = 12

func pick(by *models.Process) string { return fmt.Sprint("stock/", by.Rand.IntN(keys)) }

// Callers implements models.Load.
func (load) Callers() []models.Caller {
	return []models.Caller{{Step: add}, {Step: replace}, {Step: get, Reads: true}}
}

func seconds(ttl float64) counters.TTL { return counters.TTL(ttl * float64(time.Second)) }

func timestamp(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

func recorded(c counters.Change, err error) (*pb.Change, error) {
	return &pb.Change{Value: c.Value, Applied: c.Applied, ExpiresAt: timestamp(c.ExpiresAt)}, err
}

func add(by *models.Process) error {
	q := &pb.AddRequest{Key: pick(by), Delta: new(by.Rand.Int64N(7) - 3), Ttl: float64(by.Rand.IntN(3) * 10)}
	options := []counters.AddOption{seconds(q.Ttl)}

	if by.Rand.IntN(2) == 0 {
		q.Min = new(int64(0))
		q.Max = new(int64(5))
		options = append(options, counters.Min(*q.Min), counters.Max(*q.Max))
	}

	return models.Send(by, name, pb.OpAdd, q, func(ctx context.Context, q *pb.AddRequest) (*pb.Change, error) {
		return recorded(by.Client.Counters().Add(ctx, q.Key, *q.Delta, options...))
	})
}

func replace(by *models.Process) error {
	q := &pb.SetRequest{Key: pick(by), Value: new(by.Rand.Int64N(4)), Ttl: float64(by.Rand.IntN(2) * 5)}
	options := []counters.SetOption{seconds(q.Ttl)}

	switch by.Rand.IntN(8) {
	case 0:
		return models.Send(by, name, pb.OpDelete, &pb.DeleteRequest{Key: q.Key}, func(ctx context.Context, q *pb.DeleteRequest) (*pb.DeleteResponse, error) {
			deleted, err := by.Client.Counters().Delete(ctx, q.Key)
			return &pb.DeleteResponse{Deleted: deleted}, err
		})
	case 1:
		q.Value = new(int64(math.MaxInt64)) // the next additions may overflow
	case 2, 3:
		q.IfValue = new(by.Rand.Int64N(3))
		options = append(options, counters.IfValue(*q.IfValue))
	default:
		return add(by)
	}

	return models.Send(by, name, pb.OpSet, q, func(ctx context.Context, q *pb.SetRequest) (*pb.Change, error) {
		return recorded(by.Client.Counters().Set(ctx, q.Key, *q.Value, options...))
	})
}

func get(by *models.Process) error {
	return models.Send(by, name, pb.OpGet, &pb.GetRequest{Key: pick(by)}, func(ctx context.Context, q *pb.GetRequest) (*pb.Counter, error) {
		c, err := by.Client.Counters().Get(ctx, q.Key)
		return &pb.Counter{Key: c.Key, Value: c.Value, ExpiresAt: timestamp(c.ExpiresAt)}, err
	})
}
