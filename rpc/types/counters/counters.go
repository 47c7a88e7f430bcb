// Package counters is the service for counters. It validates requests and passes them unchanged to the state machine.
package counters

import (
	"context"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/counters"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// Area is the grant area for counters. Its patterns match counter keys.
const Area = "counters"

const maxKey = 512 // bytes

// Type declares the data type.
var Type = serve.Type{
	Area:       Area,
	Title:      "counters",
	NoUserData: "the keys of counters are opaque",
	State:      counters.Type(),
	Services:   []protoreflect.FullName{"holdfast.counters.v1.Counters"},
	Open:       open,
}

type service struct{ node serve.Node }

func open(env serve.Env) (*serve.Service, error) {
	s := service{env.Node}
	return &serve.Service{Ops: []serve.Op{
		serve.On(serve.Direct("Add", pb.OpAdd, serve.Write, serve.Traffic, s.checkAdd), (*pb.AddRequest).GetKey),
		serve.On(serve.Direct("Set", pb.OpSet, serve.Write, serve.DataChange, s.checkSet), (*pb.SetRequest).GetKey),
		serve.On(serve.Direct("Expire", pb.OpExpire, serve.Write, serve.DataChange, checkExpire), (*pb.ExpireRequest).GetKey).Since(counters.ExpiryLevel),
		serve.On(serve.Direct("Delete", pb.OpDelete, serve.Write, serve.DataChange, checkKey[*pb.DeleteRequest]), (*pb.DeleteRequest).GetKey),
		serve.On(serve.Direct("Get", pb.OpGet, serve.Read, serve.Traffic, checkKey[*pb.GetRequest]), (*pb.GetRequest).GetKey),
		serve.OnAll(serve.Handled("BatchGet", 0, serve.Read, serve.Traffic, s.batchGet), validKeys).Filtered(),
		serve.On(serve.Handled("DeletePrefix", 0, serve.Write, serve.DataChange, s.deletePrefix), prefixPattern),
		serve.Handled("List", 0, serve.Read, serve.DataRead, s.list).Filtered(),
	}}, nil
}

func checkKey[Q interface{ GetKey() string }](req Q) error {
	return check.Name("key", req.GetKey(), maxKey)
}

func (s service) checkAdd(req *pb.AddRequest) error {
	var c check.Fields
	c.Add(checkKey(req))
	c.Add(checkExpiry(req.Ttl, req.ExpiresAt))
	if req.Min != nil && req.Max != nil && *req.Min > *req.Max {
		c.Failf("min is %d and max is %d, so no sum could be accepted: make min at most max", *req.Min, *req.Max)
	}

	if req.ExpiresAt != nil {
		c.Add(s.checkExpiryLevel())
	}
	return c.Err
}

func (s service) checkSet(req *pb.SetRequest) error {
	var c check.Fields
	c.Add(checkKey(req))
	c.Add(checkExpiry(req.Ttl, req.ExpiresAt))
	switch {
	case req.Value == nil: // omitting the value must not reset the counter to 0
		c.Failf("value is required")
	case req.KeepTtl && (req.Ttl != 0 || req.ExpiresAt != nil):
		c.Failf("keep_ttl contradicts ttl and expires_at: use only one of them")
	case req.IfAbsent && req.IfValue != nil:
		c.Failf("use either if_absent or if_value")
	}

	if req.ExpiresAt != nil || req.KeepTtl || req.IfAbsent {
		c.Add(s.checkExpiryLevel())
	}
	return c.Err
}

func checkExpire(req *pb.ExpireRequest) error {
	var c check.Fields
	c.Add(checkKey(req))
	c.Add(checkExpiry(req.Ttl, req.ExpiresAt))
	if expires := req.Ttl != 0 || req.ExpiresAt != nil; expires == req.Persist {
		c.Failf("use exactly one of ttl, expires_at and persist")
	}
	return c.Err
}

func checkExpiry(ttl float64, at *timestamppb.Timestamp) error {
	var c check.Fields
	c.Between("ttl", ttl, 0, check.MaxDurationSeconds)
	switch {
	case at == nil:
	case ttl != 0:
		c.Failf("use either ttl or expires_at")
	case !at.IsValid() || at.Seconds <= 0: // the zero value of a client's time type must not delete the counter
		c.Failf("expires_at must be after the start of 1970 and before the year 10000")
	}
	return c.Err
}

// checkExpiryLevel returns an error while a member would halt on the fields of counters.ExpiryLevel.
func (s service) checkExpiryLevel() error {
	if !serve.AllHaveLevel(s.node, counters.ExpiryLevel) {
		return fsm.ErrTooNew
	}
	return nil
}

func (s service) list(ctx context.Context, req *pb.ListRequest) (_ *pb.ListResponse, err error) {
	resp := &pb.ListResponse{}
	query := fsm.Call{Type: pb.TypeID, Op: pb.OpList}
	readable := tenant.From(ctx, serve.Read, Area)
	resp.NextPageToken, err = serve.List(ctx, s.node, query, req, readable.Patterns(), func(key string, c *pb.StoredCounter) {
		resp.Counters = append(resp.Counters, counters.Show(key, c))
	})
	return resp, err
}
