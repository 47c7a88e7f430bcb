// Package kv is the service for key-value entries. It turns each request into a transaction with one action. Package redis serves the
// same entries over the Redis protocol.
package kv

import (
	"context"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// Area is the grant area for key-value entries. Its patterns match the text of keys; see pb.FormatKey.
const Area = "kv"

// Type declares the data type.
var Type = serve.Type{
	Area:       Area,
	Title:      "key-value entries",
	NoUserData: "keys and values are opaque",
	State:      kv.Type(),
	Services:   []protoreflect.FullName{"holdfast.kv.v1.KV"},
	Settings:   []serve.AnySettingKind{quotaSetting},
	Open:       open,
}

func open(env serve.Env) (*serve.Service, error) {
	e, err := openEngine(env)
	if err != nil {
		return nil, err
	}

	return &serve.Service{Engine: e, Ops: []serve.Op{
		keyOp(e, "Get", pb.OpGet, serve.Read, serve.Traffic, getAction, getResponse),
		keyOp(e, "Set", pb.OpSet, serve.Write, serve.DataChange, setAction, writeResponse),
		keyOp(e, "Delete", pb.OpDelete, serve.Write, serve.DataChange, deleteAction, deleteResponse),
		keyOp(e, "Increment", pb.OpIncrement, serve.Write, serve.Traffic, incrementAction, incrementResponse),
		keyOp(e, "Expire", pb.OpExpire, serve.Write, serve.Traffic, expireAction, writeResponse),
		serve.Handled("List", 0, serve.Read, serve.DataRead, e.list).Filtered(),
		serve.Handled("GetUsage", 0, serve.Read, serve.Traffic, e.getUsage),
		serve.Handled("SetQuota", 0, serve.Admin, serve.ConfigChange, e.setQuota),
	}}, nil
}

// keyRequest is a request for one entry.
type keyRequest[Q any] interface {
	serve.Request[Q]
	GetKey() string
}

// keyOp declares an operation on one entry. action validates and converts everything in the request but its key.
func keyOp[Q any, P keyRequest[Q]](e *Engine, method string, number uint8, role serve.Access, class serve.AuditClass,
	action func(P, *check.Fields) *pb.Action, respond func(key string, out *pb.Outcome) (proto.Message, error),
) serve.Op {
	plan := func(req P, _ serve.RequestIdentity) (serve.Step, error) {
		var c check.Fields
		if _, _, err := pb.ParseKey(req.GetKey()); err != nil {
			c.Failf("%v", err)
		}
		if message.HasUnknownFields(req.ProtoReflect()) { // it could be a condition
			c.Failf("the request has a field that this node does not know")
		}

		a := action(req, &c)
		a.Key = req.GetKey()
		if c.Err != nil {
			return serve.Step{}, c.Err
		}

		finish := func(d serve.StepResult) (proto.Message, error) {
			result, err := e.Outcomes(d)
			if err != nil {
				return nil, err
			}
			return respond(a.Key, result.Outcomes[0])
		}

		call := e.Call(&pb.Transaction{Actions: []*pb.Action{a}})
		return serve.Step{Slot: kv.SlotOf(a.Key), Call: call, FastPath: finish}, nil
	}

	op := serve.Planned(method, number, role, class, plan).WithoutStoredResponse() // the response follows from the command's result
	return serve.On(op, func(req *Q) string { return P(req).GetKey() })
}

func getAction(*pb.GetRequest, *check.Fields) *pb.Action {
	return &pb.Action{Kind: pb.Action_READ, ReturnsValue: true}
}

func setAction(req *pb.SetRequest, c *check.Fields) *pb.Action {
	a := &pb.Action{Kind: pb.Action_SET, IfAbsent: req.IfAbsent, IfPresent: req.IfPresent}

	a.Value = valueOf(c, "value", req.Value, req.BinaryValue)
	if a.Value == nil { // omitting the value must not empty the entry
		c.Failf("value or binary_value is required")
	}

	a.IfValue = valueOf(c, "if_value", req.IfValue, req.IfBinaryValue)
	if countTrue(a.IfAbsent, a.IfPresent, a.IfValue != nil) > 1 {
		c.Failf("use at most one of if_absent, if_present and if_value")
	}

	if countTrue(req.Ttl != 0, req.ExpiresAt != nil, req.KeepTtl) > 1 {
		c.Failf("use at most one of ttl, expires_at and keep_ttl")
	}
	setExpiry(c, a, req.Ttl, req.ExpiresAt)
	if req.KeepTtl {
		a.Expiry = pb.Action_KEEP
	}
	return a
}

func deleteAction(req *pb.DeleteRequest, c *check.Fields) *pb.Action {
	return &pb.Action{Kind: pb.Action_DELETE, IfValue: valueOf(c, "if_value", req.IfValue, req.IfBinaryValue)}
}

func incrementAction(req *pb.IncrementRequest, _ *check.Fields) *pb.Action {
	if req.Delta == nil {
		return &pb.Action{Kind: pb.Action_INCREMENT, Delta: 1}
	}
	return &pb.Action{Kind: pb.Action_INCREMENT, Delta: *req.Delta}
}

func expireAction(req *pb.ExpireRequest, c *check.Fields) *pb.Action {
	if countTrue(req.Ttl != 0, req.ExpiresAt != nil, req.Persist) != 1 {
		c.Failf("use exactly one of ttl, expires_at and persist")
	}

	a := &pb.Action{Kind: pb.Action_EXPIRE}
	setExpiry(c, a, req.Ttl, req.ExpiresAt)
	return a
}

// valueOf returns a value that a request may give as text or as bytes. It returns nil only if the request has neither.
func valueOf(c *check.Fields, field string, text *string, binary []byte) []byte {
	value := binary
	if text != nil {
		value = append([]byte{}, *text...)
	}

	if text != nil && binary != nil {
		c.Failf("%s is given both as text and as bytes: use one of them", field)
	}
	c.AtMost(field, len(value), pb.MaxValueBytes, "bytes")
	return value
}

// setExpiry copies the fields ttl and expires_at of a request to an action.
func setExpiry(c *check.Fields, a *pb.Action, ttl float64, at *timestamppb.Timestamp) {
	switch {
	case ttl != 0:
		a.Expiry = pb.Action_AFTER
		a.ExpiryMs = c.Millis("ttl", ttl, 0, check.MaxDurationSeconds)
	case at != nil:
		a.Expiry = pb.Action_AT
		a.ExpiryMs = c.Time("expires_at", at)
		if at.Seconds <= 0 { // the zero value of a client's time type must not delete the entry
			c.Failf("expires_at must be after the start of 1970")
		}
	}
}

func countTrue(conditions ...bool) (n int) {
	for _, holds := range conditions {
		if holds {
			n++
		}
	}
	return n
}

func getResponse(key string, out *pb.Outcome) (proto.Message, error) {
	if !out.Existed {
		return nil, fsm.Errorf(fsm.NotFound, "there is no entry with this key")
	}
	return entryOf(key, out.OldValue, out.ExpiresAtMs), nil
}

func writeResponse(_ string, out *pb.Outcome) (proto.Message, error) {
	return &pb.WriteResponse{Applied: out.Applied, ExpiresAt: timestampOf(out.ExpiresAtMs)}, nil
}

func deleteResponse(_ string, out *pb.Outcome) (proto.Message, error) {
	return &pb.DeleteResponse{Deleted: out.Applied}, nil
}

func incrementResponse(_ string, out *pb.Outcome) (proto.Message, error) {
	switch out.Failure {
	case pb.Outcome_NOT_AN_INTEGER:
		return nil, fsm.Errorf(fsm.Conflict, "cannot increment the entry: its value is not a 64-bit decimal integer")
	case pb.Outcome_OVERFLOW:
		return nil, fsm.Errorf(fsm.Conflict, "cannot increment the entry: the sum does not fit into 64 bits")
	default:
		return &pb.IncrementResponse{Value: out.Sum, ExpiresAt: timestampOf(out.ExpiresAtMs)}, nil
	}
}

func entryOf(key string, value []byte, expiresAtMs int64) *pb.Entry {
	e := &pb.Entry{Key: key, ExpiresAt: timestampOf(expiresAtMs)}
	if utf8.Valid(value) {
		e.Value = new(string(value))
	} else {
		e.BinaryValue = value
	}
	return e
}

func timestampOf(expiresAtMs int64) *timestamppb.Timestamp {
	return message.Timestamp(fsm.Time(min(expiresAtMs, kv.LatestExpiry)))
}

func (e *Engine) list(ctx context.Context, req *pb.ListRequest) (_ *pb.ListResponse, err error) {
	resp := &pb.ListResponse{}
	query := fsm.Call{Type: pb.TypeID, Op: kv.OpList}
	readable := tenant.From(ctx, serve.Read, Area)
	resp.NextPageToken, err = serve.List(ctx, e.node, query, req, readable.Patterns(), func(key string, row *pb.StoredEntry) {
		resp.Entries = append(resp.Entries, entryOf(key, row.Value, row.ExpiresAtMs))
	})
	return resp, err
}
