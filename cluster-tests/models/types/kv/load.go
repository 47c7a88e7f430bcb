package kv

import (
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/client/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// load is the SDK workload. All test clients use the same few keys, to create contention.
type load struct{}

// Callers implements models.Load.
func (load) Callers() []models.Caller {
	return []models.Caller{{Step: set}, {Step: randomWrite}, {Step: randomWrite}, {Step: get, ReadOnly: true}}
}

// The keys have hash tags and bytes that need escaping. The values include numbers to increment, and one that overflows.
var (
	sdkKeys   = []string{"cart:1", "cart:2", "cart:3", "{alice}:cart", "{alice}:lock", "{}bob", "@home", "\xff~\x00"}
	sdkValues = []string{"1", "2", "3", "", "\xfe\x00", fmt.Sprint(int64(math.MaxInt64))}
)

// target is a key in a database.
type target struct {
	database *kv.Service
	key      string
	text     string // how requests spell both
}

func randomTarget(proc *models.Process) target {
	database := proc.Rand.IntN(2)
	key := sdkKeys[proc.Rand.IntN(len(sdkKeys))]
	return target{proc.Client.KV().Database(database), key, pb.FormatKey(database, key)}
}

func randomValue(proc *models.Process) []byte {
	return []byte(sdkValues[proc.Rand.IntN(len(sdkValues))])
}

// randomTTL returns a TTL of whole seconds, or 0 for none.
func randomTTL(proc *models.Process) time.Duration {
	return []time.Duration{0, 0, time.Second, 20 * time.Second}[proc.Rand.IntN(4)]
}

func timestamp(t time.Time) *timestamppb.Timestamp {
	if t.IsZero() {
		return nil
	}
	return timestamppb.New(t)
}

func set(proc *models.Process) error {
	t := randomTarget(proc)
	opts := &kv.SetOptions{TTL: randomTTL(proc)}
	opts.KeepTTL = opts.TTL == 0 && proc.Rand.IntN(2) == 0
	req := &pb.SetRequest{Key: t.text, BinaryValue: randomValue(proc), Ttl: opts.TTL.Seconds(), KeepTtl: opts.KeepTTL}

	switch proc.Rand.IntN(6) {
	case 0:
		req.IfAbsent = true
		opts.IfAbsent = true
	case 1:
		req.IfPresent = true
		opts.IfPresent = true
	case 2:
		req.IfBinaryValue = randomValue(proc)
		opts.IfValue = &req.IfBinaryValue
	}

	return models.Send(proc, name, pb.OpSet, req, func(ctx context.Context, req *pb.SetRequest) (*pb.WriteResponse, error) {
		change, err := t.database.Set(ctx, t.key, req.BinaryValue, opts)
		return &pb.WriteResponse{Applied: change.Applied, ExpiresAt: timestamp(change.ExpiresAt)}, err
	})
}

func randomWrite(proc *models.Process) error {
	writes := []func(*models.Process) error{set, remove, expire, add, add}
	return writes[proc.Rand.IntN(len(writes))](proc)
}

func remove(proc *models.Process) error {
	t := randomTarget(proc)
	req := &pb.DeleteRequest{Key: t.text}
	opts := &kv.DeleteOptions{}
	if proc.Rand.IntN(2) == 0 {
		req.IfBinaryValue = randomValue(proc)
		opts.IfValue = &req.IfBinaryValue
	}

	return models.Send(proc, name, pb.OpDelete, req, func(ctx context.Context, _ *pb.DeleteRequest) (*emptypb.Empty, error) {
		return &emptypb.Empty{}, t.database.Delete(ctx, t.key, opts)
	})
}

func expire(proc *models.Process) error {
	t := randomTarget(proc)
	ttl := randomTTL(proc)
	req := &pb.ExpireRequest{Key: t.text, Ttl: ttl.Seconds(), Persist: ttl == 0}

	return models.Send(proc, name, pb.OpExpire, req, func(ctx context.Context, req *pb.ExpireRequest) (*emptypb.Empty, error) {
		if req.Persist {
			return &emptypb.Empty{}, t.database.Persist(ctx, t.key)
		}
		return &emptypb.Empty{}, t.database.Expire(ctx, t.key, ttl)
	})
}

func add(proc *models.Process) error {
	t := randomTarget(proc)
	req := &pb.IncrementRequest{Key: t.text, Delta: new(proc.Rand.Int64N(7) - 3)}

	return models.Send(proc, name, pb.OpIncrement, req, func(ctx context.Context, req *pb.IncrementRequest) (*pb.IncrementResponse, error) {
		sum, err := t.database.Increment(ctx, t.key, *req.Delta)
		return &pb.IncrementResponse{Value: sum}, err
	})
}

func get(proc *models.Process) error {
	t := randomTarget(proc)
	return models.Send(proc, name, pb.OpGet, &pb.GetRequest{Key: t.text}, func(ctx context.Context, _ *pb.GetRequest) (*pb.Entry, error) {
		e, err := t.database.Get(ctx, t.key)
		if err != nil {
			return &pb.Entry{}, err
		}
		return entryMessage(e.Value, timestamp(e.ExpiresAt)), nil
	})
}
