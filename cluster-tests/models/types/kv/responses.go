package kv

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
)

// transactionFor returns the transaction that a node must execute for an operation. It knows only the fields that the workload uses.
func transactionFor(op *history.Op) *pb.Transaction {
	var a *pb.Action
	switch req := op.Input.(models.Request).Message.(type) {
	case *pb.Transaction:
		return req
	case *pb.GetRequest:
		a = &pb.Action{Kind: pb.Action_READ, Key: req.Key, ReturnsValue: true}
	case *pb.SetRequest:
		a = &pb.Action{Kind: pb.Action_SET, Key: req.Key, Value: req.BinaryValue, IfAbsent: req.IfAbsent, IfPresent: req.IfPresent, IfValue: req.IfBinaryValue}
		setTTL(a, req.Ttl)
		if req.KeepTtl {
			a.Expiry = pb.Action_KEEP
		}
	case *pb.DeleteRequest:
		a = &pb.Action{Kind: pb.Action_DELETE, Key: req.Key, IfValue: req.IfBinaryValue}
	case *pb.IncrementRequest:
		a = &pb.Action{Kind: pb.Action_INCREMENT, Key: req.Key, Delta: req.GetDelta()}
	case *pb.ExpireRequest:
		a = &pb.Action{Kind: pb.Action_EXPIRE, Key: req.Key}
		setTTL(a, req.Ttl)
	}
	return &pb.Transaction{Actions: []*pb.Action{a}}
}

func setTTL(a *pb.Action, seconds float64) {
	if seconds != 0 {
		a.Expiry = pb.Action_AFTER
		a.ExpiryMs = int64(seconds * 1000)
	}
}

// Compare implements models.Model. A node translates in both directions, so it checks the command in the log as well as the response.
func (m *model) Compare(op *history.Op, done []models.Execution) error {
	if len(done) != 1 || done[0].Result.Code != fsm.OK {
		return m.Messages.Compare(op, done)
	}

	if !op.Trace.Query {
		var logged pb.Transaction
		if err := proto.Unmarshal(done[0].Call.Body, &logged); err != nil {
			return err
		}
		if want := transactionFor(op); !proto.Equal(&pb.Transaction{Actions: logged.Actions}, want) {
			return fmt.Errorf("the log has {%v}, the model says {%v}", &logged, want)
		}
	}

	var result pb.Outcomes
	if err := proto.Unmarshal(done[0].Result.Body, &result); err != nil {
		return err
	}

	response, code := responseFor(op.Input.(models.Request).Message, result.Outcomes[0])
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(response)
	if err != nil {
		return err
	}
	return m.Messages.Compare(op, []models.Execution{{Result: fsm.Result{Code: code, Body: body}}})
}

// responseFor returns what the SDK must return for a request, in the form in which the workload records it.
func responseFor(request proto.Message, out *pb.Outcome) (proto.Message, fsm.Code) {
	var expiresAt *timestamppb.Timestamp
	if out.ExpiresAtMs != 0 {
		expiresAt = timestamppb.New(time.UnixMilli(out.ExpiresAtMs))
	}

	switch request.(type) {
	case *pb.SetRequest:
		return &pb.WriteResponse{Applied: out.Applied, ExpiresAt: expiresAt}, fsm.OK
	case *pb.IncrementRequest:
		if !out.Applied {
			return nil, fsm.Conflict
		}
		return &pb.IncrementResponse{Value: out.Sum}, fsm.OK
	case *pb.GetRequest:
		if !out.Existed {
			return nil, fsm.NotFound
		}
		return entryMessage(out.OldValue, expiresAt), fsm.OK
	}

	// For Delete and Expire, the SDK returns only an error.
	if !out.Applied {
		return nil, fsm.NotFound
	}
	return nil, fsm.OK
}

// entryMessage returns the recorded result of a Get.
func entryMessage(value []byte, expiresAt *timestamppb.Timestamp) *pb.Entry {
	return &pb.Entry{BinaryValue: append([]byte{}, value...), ExpiresAt: expiresAt}
}
