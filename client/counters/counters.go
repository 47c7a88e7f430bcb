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
	"strings"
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

// Change is the result of Add, Set or Expire: the state of the counter after the call, and whether the call was applied.
type Change struct {
	Counter
	// Applied is false if a condition was not met, or if Expire found no counter. The value is then unchanged.
	Applied bool
}

// AddOptions are the optional arguments of [Service.Add].
type AddOptions struct {
	// Min and Max are inclusive bounds for the sum. If it is outside them, the value is unchanged and Change.Applied is false.
	// A counter that is already out of bounds may always take a step towards them.
	Min, Max *int64
	// TTL is the time until the counter expires. It applies only if the counter has no expiry yet, and then even if the sum is
	// out of bounds. By default, the counter does not expire.
	TTL time.Duration
	// ExpiresAt is an alternative to TTL. With a time in the past, the counter expires at once.
	ExpiresAt time.Time
}

// SetOptions are the optional arguments of [Service.Set].
type SetOptions struct {
	// IfValue makes the call a compare-and-swap: if the counter has another value, it is unchanged and Change.Applied is false. 0 also
	// matches a counter that does not exist.
	IfValue *int64
	// IfAbsent sets the counter only if it does not exist. A counter that has reached 0 exists. It is an alternative to IfValue.
	IfAbsent bool
	// TTL is the time until the counter expires. By default, it does not expire, even if it had a TTL before.
	TTL time.Duration
	// ExpiresAt is an alternative to TTL. With a time in the past, the counter expires at once.
	ExpiresAt time.Time
	// KeepTTL keeps the expiry that the counter has. It is an alternative to TTL and ExpiresAt.
	KeepTTL bool
}

// Expiry is the argument of [Service.Expire]. Set exactly one field.
type Expiry struct {
	// TTL is the time from now until the counter expires.
	TTL time.Duration
	// ExpiresAt is the time at which it expires. With a time in the past, it expires at once.
	ExpiresAt time.Time
	// Persist removes the expiry.
	Persist bool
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

	return s.change(ctx, pb.OpAdd, &pb.AddRequest{
		Key: key, Delta: &delta, Min: opts.Min, Max: opts.Max, Ttl: conn.FloatSeconds(opts.TTL), ExpiresAt: conn.Timestamp(opts.ExpiresAt),
	})
}

// Set creates or replaces a counter, including its expiry unless SetOptions.KeepTTL is set.
func (s *Service) Set(ctx context.Context, key string, value int64, opts *SetOptions) (Change, error) {
	if opts == nil {
		opts = &SetOptions{}
	}

	return s.change(ctx, pb.OpSet, &pb.SetRequest{
		Key: key, Value: &value, IfValue: opts.IfValue, IfAbsent: opts.IfAbsent,
		Ttl: conn.FloatSeconds(opts.TTL), ExpiresAt: conn.Timestamp(opts.ExpiresAt), KeepTtl: opts.KeepTTL,
	})
}

// Expire changes only the expiry of a counter. If the counter does not exist, it is not created, and Change.Applied is false.
func (s *Service) Expire(ctx context.Context, key string, expiry Expiry) (Change, error) {
	return s.change(ctx, pb.OpExpire, &pb.ExpireRequest{
		Key: key, Ttl: conn.FloatSeconds(expiry.TTL), ExpiresAt: conn.Timestamp(expiry.ExpiresAt), Persist: expiry.Persist,
	})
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

// GetBatch returns up to 1,000 counters in the order of their keys. Each is read as by [Service.Get], but together they are not a
// consistent snapshot. An invalid key gets an empty Counter and a warning; if no key is valid, the error is a client.ErrInvalid.
func (s *Service) GetBatch(ctx context.Context, keys ...string) ([]*Counter, error) {
	// Protobuf cannot send a key that is not UTF-8, which would fail the whole batch. With a control character, it is invalid too.
	req := &pb.BatchGetRequest{}
	for _, key := range keys {
		req.Keys = append(req.Keys, strings.ToValidUTF8(key, "\x00"))
	}

	resp, err := pb.NewCountersClient(s.c.Retrying()).BatchGet(ctx, req)
	if err != nil {
		return nil, err
	}

	counters := make([]*Counter, len(resp.Counters))
	for i, c := range resp.Counters {
		counters[i] = counterOf(c)
	}
	return counters, nil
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

// DeletePrefix removes all counters whose keys begin with prefix, which must not be empty. It is no error if there are none. The call is
// not atomic: after an error some counters may be gone, and one that is created during the call may remain.
func (s *Service) DeletePrefix(ctx context.Context, prefix string) error {
	token := ""
	for {
		resp, err := pb.NewCountersClient(s.c.Retrying()).DeletePrefix(ctx, &pb.DeletePrefixRequest{Prefix: prefix, PageToken: token})
		if err != nil {
			return err
		}

		token = resp.NextPageToken
		if token == "" {
			return nil
		}
	}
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
