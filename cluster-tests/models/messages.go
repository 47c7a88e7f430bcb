package models

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Messages implements the Model methods Apply, Query and Compare. It suits data types whose commands, queries and results are
// protobuf messages, and whose clients receive the result unchanged. It maps each operation number to a handler made by On.
// Embed it together with a Table, which provides the rest of Model.
type Messages map[uint8]func(m *ExecContext, request []byte) (fsm.Result, error)

// Message is a pointer to a generated message.
type Message[T any] interface {
	*T
	proto.Message
}

// On adapts a function that executes a command or query into a handler for Messages. To reject a request, the function
// returns an error made by fsm.Errorf, as the state machine does.
func On[Q any, PQ Message[Q], R proto.Message](execute func(m *ExecContext, req PQ) (R, error)) func(*ExecContext, []byte) (fsm.Result, error) {
	return func(m *ExecContext, request []byte) (fsm.Result, error) {
		req := PQ(new(Q))
		if err := proto.Unmarshal(request, req); err != nil {
			return fsm.Result{}, err
		}

		resp, err := execute(m, req)
		var rejection *fsm.Error
		if errors.As(err, &rejection) {
			return fsm.Result{Code: rejection.Code}, nil
		}
		return fsm.Result{Body: encode(resp)}, err
	}
}

func encode(m proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("encode %T: %v", m, err)) // only if a string field is not valid UTF-8
	}
	return b
}

// Apply implements Model.
func (all Messages) Apply(m *ExecContext, call fsm.Call) (fsm.Result, error) {
	execute := all[call.Op]
	if execute == nil {
		return fsm.Result{}, fmt.Errorf("the model has no operation %d", call.Op)
	}
	return execute(m, call.Body)
}

// Query implements Model.
func (all Messages) Query(now fsm.Time, op *history.Op) (fsm.Result, bool) {
	in := op.Input.(Request)
	resp, err := all.Apply(&ExecContext{Now: now}, fsm.Call{Op: in.Op, Body: encode(in.Message)})
	return resp, err == nil
}

// Compare implements Model. The response must equal the model's result byte for byte, or be the same rejection.
func (Messages) Compare(op *history.Op, done []Execution) error {
	if len(done) != 1 {
		return fmt.Errorf("acknowledged, but the logs have %d commands for it, want 1", len(done))
	}

	want := done[0].Result
	switch out := op.Output.(type) {
	case Rejection:
		if want.Code != out.Code {
			return fmt.Errorf("the response is %s, the model says %s", out.Code, want.Code)
		}
	case proto.Message:
		if want.Code != fsm.OK {
			return fmt.Errorf("the response is {%v}, the model rejects it: %s", out, want.Code)
		}

		if !bytes.Equal(encode(out), want.Body) {
			expected := out.ProtoReflect().New().Interface()
			if err := proto.Unmarshal(want.Body, expected); err != nil {
				return err
			}
			return fmt.Errorf("the response is {%v}, the model says {%v}", out, expected)
		}
	default:
		return fmt.Errorf("the response has type %T", out)
	}

	return nil
}

// Request is the Input of operations whose requests are protobuf messages. The Output is the response, or a Rejection.
type Request struct {
	Type    string        `json:"-"`  // see Type.Name
	Op      uint8         `json:"op"` // operation number within the data type
	Message proto.Message `json:"message"`
}

// DataType implements history.Input.
func (r Request) DataType() string { return r.Type }

// Describe implements history.Input.
func (r Request) Describe() string {
	return fmt.Sprintf("%s {%v}", r.Message.ProtoReflect().Descriptor().Name(), r.Message)
}

// Rejection is the recorded output of a request that a shard rejected because of its state.
type Rejection struct {
	Code fsm.Code `json:"refused"`
}

// rejections are the SDK errors that only a shard's state can cause. All other errors count as failures, including
// client.ErrInvalid and client.ErrExhausted, which the SDK may return without contacting a shard.
var rejections = map[error]fsm.Code{client.ErrNotFound: fsm.NotFound, client.ErrConflict: fsm.Conflict}

// Send calls an SDK method and records the operation in the history. A rejection is recorded as a result rather than an
// error, so the model must reject the request too.
func Send[Q, R proto.Message](proc *Process, typ string, op uint8, req Q, call func(context.Context, Q) (R, error)) error {
	return proc.Do(Request{typ, op, req}, func(ctx context.Context) (any, error) {
		resp, err := call(ctx, req)
		for cause, code := range rejections {
			if errors.Is(err, cause) {
				return Rejection{code}, nil
			}
		}
		return resp, err
	})
}
