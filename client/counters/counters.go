// Package counters provides atomic signed 64-bit counters. To use it, call client.Client.Counters.
//
// A counter that does not exist has the value 0. A key has 1 to 512 bytes of UTF-8 without control characters. Every
// change takes effect exactly once, even if the SDK retries it.
package counters

import (
	"context"
	"iter"
	"time"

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

// AddOption configures a call of Add. The options are Min, Max and TTL.
type AddOption interface{ setAdd(*pb.AddRequest) }

// SetOption configures a call of Set. The options are IfValue and TTL.
type SetOption interface{ setSet(*pb.SetRequest) }

type (
	// Min lets Add change the counter only if the sum is at least this value.
	Min int64
	// Max lets Add change the counter only if the sum is at most this value.
	Max int64
	// IfValue lets Set change the counter only if it has this value. 0 also matches a counter that does not exist.
	IfValue int64
	// TTL is the time from the creation of a counter to its expiry. 0 means never. Add uses it only if it creates the counter.
	TTL time.Duration
)

func (v Min) setAdd(req *pb.AddRequest)     { req.Min = new(int64(v)) }
func (v Max) setAdd(req *pb.AddRequest)     { req.Max = new(int64(v)) }
func (d TTL) setAdd(req *pb.AddRequest)     { req.Ttl = time.Duration(d).Seconds() }
func (d TTL) setSet(req *pb.SetRequest)     { req.Ttl = time.Duration(d).Seconds() }
func (v IfValue) setSet(req *pb.SetRequest) { req.IfValue = new(int64(v)) }

// Counters is the client for counters. It is safe for concurrent use.
type Counters struct{ c *conn.Conn }

// New is called by package client. Applications use client.Client.Counters instead.
func New(c *conn.Conn) *Counters { return &Counters{c} }

func op(number uint32) conn.Op { return conn.Op{Type: pb.TypeID, Number: number} }

// Add adds delta, which may be negative, and creates the counter if there is none. If the sum does not fit into an int64,
// nothing changes and the error is an ErrConflict.
func (c *Counters) Add(ctx context.Context, key string, delta int64, options ...AddOption) (Change, error) {
	req := &pb.AddRequest{Key: key, Delta: &delta}
	for _, o := range options {
		o.setAdd(req)
	}
	return c.change(ctx, pb.OpAdd, req)
}

// Set replaces a counter, including its TTL.
func (c *Counters) Set(ctx context.Context, key string, value int64, options ...SetOption) (Change, error) {
	req := &pb.SetRequest{Key: key, Value: &value}
	for _, o := range options {
		o.setSet(req)
	}
	return c.change(ctx, pb.OpSet, req)
}

func (c *Counters) change(ctx context.Context, number uint32, req conn.RoutedRequest) (Change, error) {
	resp, err := conn.Do[pb.Change](ctx, c.c, op(number), req)
	if err != nil {
		return Change{}, err
	}
	return Change{Counter{req.RoutingKey(), resp.Value, conn.TimeOf(resp.ExpiresAt)}, resp.Applied}, nil
}

// Get returns a counter. The read is linearizable: it reflects every change that was acknowledged before the call.
func (c *Counters) Get(ctx context.Context, key string) (Counter, error) {
	resp, err := conn.Do[pb.Counter](ctx, c.c, op(pb.OpGet), &pb.GetRequest{Key: key})
	return counterOf(resp), err
}

// Delete deletes a counter, and reports whether there was one.
func (c *Counters) Delete(ctx context.Context, key string) (deleted bool, _ error) {
	resp, err := conn.Do[pb.DeleteResponse](ctx, c.c, op(pb.OpDelete), &pb.DeleteRequest{Key: key})
	return resp.GetDeleted(), err
}

// List yields the counters whose keys begin with prefix, ordered by key. It reads one page at a time, so the result is not a
// consistent snapshot. Iteration stops after an error.
func (c *Counters) List(ctx context.Context, prefix string) iter.Seq2[Counter, error] {
	all := conn.Pages("", func(token string) ([]*pb.Counter, string, error) {
		req := &pb.ListRequest{Prefix: prefix, PageSize: 1000, PageToken: token}
		resp, err := pb.NewCountersClient(c.c.Retrying()).List(ctx, req)
		return resp.GetCounters(), resp.GetNextPageToken(), err
	})

	return func(yield func(Counter, error) bool) {
		all(func(counter *pb.Counter, err error) bool { return yield(counterOf(counter), err) })
	}
}

func counterOf(c *pb.Counter) Counter {
	return Counter{c.GetKey(), c.GetValue(), conn.TimeOf(c.GetExpiresAt())}
}
