// Package counters is the service for counters. It validates requests and passes them unchanged to the state machine.
package counters

import (
	"context"

	"google.golang.org/protobuf/reflect/protoreflect"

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
		serve.On(serve.Direct("Add", pb.OpAdd, serve.Write, serve.Traffic, checkAdd), (*pb.AddRequest).GetKey),
		serve.On(serve.Direct("Set", pb.OpSet, serve.Write, serve.DataChange, checkSet), (*pb.SetRequest).GetKey),
		serve.On(serve.Direct("Delete", pb.OpDelete, serve.Write, serve.DataChange, checkKey[*pb.DeleteRequest]), (*pb.DeleteRequest).GetKey),
		serve.On(serve.Direct("Get", pb.OpGet, serve.Read, serve.Traffic, checkKey[*pb.GetRequest]), (*pb.GetRequest).GetKey),
		serve.Handled("List", 0, serve.Read, serve.DataRead, s.list).Filtered(),
	}}, nil
}

func checkKey[Q interface{ GetKey() string }](req Q) error {
	return check.Name("key", req.GetKey(), maxKey)
}

func checkAdd(req *pb.AddRequest) error {
	var c check.Fields
	c.Add(checkKey(req))
	c.Between("ttl", req.Ttl, 0, check.MaxDurationSeconds)
	if req.Min != nil && req.Max != nil && *req.Min > *req.Max {
		c.Failf("min is %d and max is %d, so no sum could be accepted: make min at most max", *req.Min, *req.Max)
	}
	return c.Err
}

func checkSet(req *pb.SetRequest) error {
	var c check.Fields
	c.Add(checkKey(req))
	c.Between("ttl", req.Ttl, 0, check.MaxDurationSeconds)
	if req.Value == nil { // omitting the value must not reset the counter to 0
		c.Failf("value is required")
	}
	return c.Err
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
