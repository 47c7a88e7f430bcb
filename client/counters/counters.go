// Package counters provides atomic signed 64-bit counters, for stock levels, sequence numbers and counts of attempts. Get a [Service]
// from client.Client.Counters.
//
//	views, err := c.Counters().Add(ctx, "views/home", 1, nil)
//
//	sale, err := c.Counters().Add(ctx, "stock/lamp", -1, &counters.AddOptions{Min: new(int64(0))})
//	if err == nil && !sale.Applied {
//		// sold out
//	}
//
// Counters need no setup: one that does not exist has the value 0. A key has 1 to 512 bytes of UTF-8 without control characters.
//
// Every change takes effect exactly once, even if the SDK retries it, and a read sees all changes that were acknowledged before it. To
// limit a rate instead of a total, see package limits.
package counters

import (
	"context"
	"fmt"
	"iter"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Counter is the state of a counter.
type Counter struct {
	Key   string
	Value int64
	// ExpiresAt is zero if the counter does not expire.
	ExpiresAt time.Time
}

// Change is the result of Add or Set: the state of the counter after the call, and whether the call was applied.
type Change struct {
	Counter
	// Applied is false if a Min, Max or IfValue condition was not met, in which case the counter is unchanged.
	Applied bool
}

// AddOptions are the optional arguments of [Service.Add].
type AddOptions struct {
	// Min and Max are inclusive bounds for the sum. If it is outside them, the counter is unchanged and Change.Applied is false.
	Min, Max *int64
	// TTL is the time until the counter expires. It applies only if this call creates the counter. By default,
	// the counter does not expire.
	TTL time.Duration
}

// SetOptions are the optional arguments of [Service.Set].
type SetOptions struct {
	// IfValue makes the call a compare-and-swap: if the counter has another value, it is unchanged and Change.Applied is false. 0 also
	// matches a counter that does not exist.
	IfValue *int64
	// TTL is the time until the counter expires. By default, it does not expire, even if it had a TTL before.
	TTL time.Duration
}

// ListOptions are the optional arguments of [Service.List].
type ListOptions struct {
	// Prefix selects the counters whose keys begin with it.
	Prefix string
}

// Service reads and changes counters. It is safe for concurrent use.
type Service struct{ c *conn.Conn }

// New returns the service for the result of client.Client.Conn. Applications call client.Client.Counters instead.
func New(cc grpc.ClientConnInterface) *Service { return &Service{c: conn.Of(cc)} }

func op(number uint32) conn.Op { return conn.Op{Type: pb.TypeID, Number: number} }

// Add adds delta, which may be negative, and creates the counter if there is none. If the sum does not fit into an int64,
// nothing changes and the error is a client.ErrConflict.
func (s *Service) Add(ctx context.Context, key string, delta int64, opts *AddOptions) (Change, error) {
	if opts == nil {
		opts = &AddOptions{}
	}

	return s.change(ctx, pb.OpAdd, &pb.AddRequest{Key: key, Delta: &delta, Min: opts.Min, Max: opts.Max, Ttl: conn.FloatSeconds(opts.TTL)})
}

// Set creates or replaces a counter, including its TTL.
func (s *Service) Set(ctx context.Context, key string, value int64, opts *SetOptions) (Change, error) {
	if opts == nil {
		opts = &SetOptions{}
	}

	return s.change(ctx, pb.OpSet, &pb.SetRequest{Key: key, Value: &value, IfValue: opts.IfValue, Ttl: conn.FloatSeconds(opts.TTL)})
}

func (s *Service) change(ctx context.Context, number uint32, req conn.RoutedRequest) (Change, error) {
	resp, err := conn.Do[pb.Change](ctx, s.c, op(number), req)
	if err != nil {
		return Change{}, err
	}

	counter := Counter{Key: req.RoutingKey(), Value: resp.Value, ExpiresAt: conn.TimeOf(resp.ExpiresAt)}
	return Change{Counter: counter, Applied: resp.Applied}, nil
}

// Get returns a counter. A counter that does not exist or has expired has the value 0, which is not an error. The read is
// linearizable: it reflects every change that was acknowledged before the call.
func (s *Service) Get(ctx context.Context, key string) (*Counter, error) {
	resp, err := conn.Do[pb.Counter](ctx, s.c, op(pb.OpGet), &pb.GetRequest{Key: key})
	if err != nil {
		return nil, err
	}
	return counterOf(resp), nil
}

// Delete removes a counter. If it does not exist or has expired, the error is a client.ErrNotFound.
func (s *Service) Delete(ctx context.Context, key string) error {
	resp, err := conn.Do[pb.DeleteResponse](ctx, s.c, op(pb.OpDelete), &pb.DeleteRequest{Key: key})
	if err != nil {
		return err
	}

	if !resp.Deleted {
		return fmt.Errorf("%w: the counter does not exist", conn.ErrNotFound)
	}
	return nil
}

// List yields counters, ordered by key. It reads one page at a time, so the result is not a consistent snapshot.
func (s *Service) List(ctx context.Context, opts *ListOptions) iter.Seq2[*Counter, error] {
	var prefix string
	if opts != nil {
		prefix = opts.Prefix
	}

	all := conn.Pages("", func(token string) ([]*pb.Counter, string, error) {
		req := &pb.ListRequest{Prefix: prefix, PageSize: 1000, PageToken: token}
		resp, err := pb.NewCountersClient(s.c.Retrying()).List(ctx, req)
		return resp.GetCounters(), resp.GetNextPageToken(), err
	})
	return conn.Convert(all, counterOf)
}

func counterOf(c *pb.Counter) *Counter {
	return &Counter{Key: c.Key, Value: c.Value, ExpiresAt: conn.TimeOf(c.ExpiresAt)}
}
