package counters

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// load is the counters workload. All test clients use the same few keys, to create contention.
type load struct {
	changesExpiry bool // also send the requests that need fsm.KeyValueLevel
}

const numKeys = 12

func randomKey(proc *models.Process) string { return fmt.Sprint("stock/", proc.Rand.IntN(numKeys)) }

// Callers implements models.Load.
func (l load) Callers() []models.Caller {
	write := func(proc *models.Process) error {
		if l.changesExpiry && proc.Rand.IntN(4) == 0 {
			return changeExpiry(proc)
		}
		return randomWrite(proc)
	}
	return []models.Caller{{Step: add}, {Step: write}, {Step: get, ReadOnly: true}}
}

func seconds(ttl float64) time.Duration { return time.Duration(ttl * float64(time.Second)) }

func timestamp(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

func toProtoChange(c counters.Change, err error) (*pb.Change, error) {
	return &pb.Change{Value: c.Value, Applied: c.Applied, ExpiresAt: timestamp(c.ExpiresAt)}, err
}

func add(proc *models.Process) error {
	req := &pb.AddRequest{Key: randomKey(proc), Delta: new(proc.Rand.Int64N(7) - 3), Ttl: float64(proc.Rand.IntN(3) * 10)}

	if proc.Rand.IntN(2) == 0 {
		req.Min = new(int64(0))
		req.Max = new(int64(5))
	}

	return models.Send(proc, name, pb.OpAdd, req, func(ctx context.Context, req *pb.AddRequest) (*pb.Change, error) {
		opts := &counters.AddOptions{Min: req.Min, Max: req.Max, TTL: seconds(req.Ttl)}
		return toProtoChange(proc.Client.Counters().Add(ctx, req.Key, *req.Delta, opts))
	})
}

// randomWrite sends a Delete, a Set or an Add.
func randomWrite(proc *models.Process) error {
	req := &pb.SetRequest{Key: randomKey(proc), Value: new(proc.Rand.Int64N(4)), Ttl: float64(proc.Rand.IntN(2) * 5)}

	switch proc.Rand.IntN(8) {
	case 0:
		return models.Send(proc, name, pb.OpDelete, &pb.DeleteRequest{Key: req.Key}, func(ctx context.Context, req *pb.DeleteRequest) (*pb.DeleteResponse, error) {
			err := proc.Client.Counters().Delete(ctx, req.Key)
			if errors.Is(err, client.ErrNotFound) { // the shard reports a missing counter in a regular response
				return &pb.DeleteResponse{}, nil
			}
			return &pb.DeleteResponse{Deleted: err == nil}, err
		})
	case 1:
		req.Value = new(int64(math.MaxInt64)) // so that later Add calls may overflow
	case 2, 3:
		req.IfValue = new(proc.Rand.Int64N(3))
	default:
		return add(proc)
	}

	return set(proc, req)
}

// changeExpiry sends an Expire, or a Set that keeps the expiry or only creates a counter.
func changeExpiry(proc *models.Process) error {
	key := randomKey(proc)
	switch proc.Rand.IntN(3) {
	case 0:
		return set(proc, &pb.SetRequest{Key: key, Value: new(proc.Rand.Int64N(9)), KeepTtl: true})
	case 1:
		return set(proc, &pb.SetRequest{Key: key, Value: new(proc.Rand.Int64N(9)), Ttl: 5, IfAbsent: true})
	}

	ttl := float64(proc.Rand.IntN(3) * 2)
	req := &pb.ExpireRequest{Key: key, Ttl: ttl, Persist: ttl == 0}
	return models.Send(proc, name, pb.OpExpire, req, func(ctx context.Context, req *pb.ExpireRequest) (*pb.Change, error) {
		return toProtoChange(proc.Client.Counters().Expire(ctx, req.Key, counters.Expiry{TTL: seconds(req.Ttl), Persist: req.Persist}))
	})
}

func set(proc *models.Process, req *pb.SetRequest) error {
	return models.Send(proc, name, pb.OpSet, req, func(ctx context.Context, req *pb.SetRequest) (*pb.Change, error) {
		opts := &counters.SetOptions{IfValue: req.IfValue, IfAbsent: req.IfAbsent, TTL: seconds(req.Ttl), KeepTTL: req.KeepTtl}
		return toProtoChange(proc.Client.Counters().Set(ctx, req.Key, *req.Value, opts))
	})
}

func get(proc *models.Process) error {
	return models.Send(proc, name, pb.OpGet, &pb.GetRequest{Key: randomKey(proc)}, func(ctx context.Context, req *pb.GetRequest) (*pb.Counter, error) {
		c, err := proc.Client.Counters().Get(ctx, req.Key)
		if err != nil {
			return &pb.Counter{}, err
		}
		return &pb.Counter{Key: c.Key, Value: c.Value, ExpiresAt: timestamp(c.ExpiresAt)}, nil
	})
}
