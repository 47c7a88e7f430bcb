package serve

import (
	"context"
	"fmt"
	"net/http"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// FirstQuery is the lowest operation number for queries. Lower numbers are commands.
const FirstQuery = 64

// Op declares an operation of a data type. Create it with Direct, Planned, Handled, Stream or HTTP.
//
// By default, a client must have the role in Op.Access for all resources in the type's area. On, OnAll and methods such as
// Op.Filtered relax that requirement.
type Op struct {
	// Method is the name of the method in one of the type's gRPC services. Operations that are only available in frames
	// need a name too. For an HTTP operation, it is the pattern.
	Method string
	// Number identifies the operation in frames, or is 0 if the operation is not available there. It is part of the
	// wire protocol and must never change. See FirstQuery.
	Number uint8
	// Access is the role that a client needs.
	Access Access
	// Audit determines whether and how the audit log records the operation.
	Audit AuditClass
	// Level is the feature level that all members of the cluster must have before the operation is accepted.
	Level int
	// Repair is called with the bytes of a request that cannot be decoded, and returns a corrected encoding. It is usually nil.
	Repair func([]byte) []byte

	newRequest      func() proto.Message // returns an empty request for gRPC and REST
	handle          func(context.Context, proto.Message) (proto.Message, error)
	newFrameRequest func() proto.Message // returns an empty request for frames
	plan            func(proto.Message, RequestIdentity) (Step, error)
	stream          func(grpc.ServerStream) error
	newResponse     func() proto.Message // returns an empty response; set by Table.Add
	http            Handler

	// Authorization; see rule.go. names extracts the resource names from a request.
	scope Scope
	names func(request any) []string

	// Retries; see once.go. A gRPC method declares retry in its .proto file.
	retry  options.Retry
	replay replayMode
	redact func(req proto.Message, key string) proto.Message

	// Auditing; see audit.go.
	getter     AuditGetter
	plainNames bool
}

// Since returns a copy of o that requires the given feature level, the one in which the operation was added.
func (o Op) Since(level int) Op {
	o.Level = level
	return o
}

// replayMode says how an operation gets the response to a retry.
type replayMode uint8

const (
	// replayResponse returns the stored response. If there is none, the retry takes over from the earlier attempts.
	replayResponse replayMode = iota
	// replayResponseOrCommands also returns the stored response, but otherwise just runs the handler again.
	replayResponseOrCommands
	// replayCommands always runs the handler again.
	replayCommands
)

// ReplaysCommands returns a copy of o whose handler sends all its commands through a Caller, and builds its response from their
// results. Its attempts may therefore run concurrently: a retry need not take over, and succeeds while unrelated groups are
// unavailable. The response may have any size. This is implied for operations that are available in frames.
func (o Op) ReplaysCommands() Op {
	o.replay = replayResponseOrCommands
	return o
}

// WithoutStoredResponse is like ReplaysCommands, but the handler runs again even if an earlier attempt has completed. Use it if the
// response has a secret that must not be stored, or must be brought up to date, or if the handler stores it itself.
func (o Op) WithoutStoredResponse() Op {
	o.replay = replayCommands
	return o
}

// WithRedactedFingerprint returns a copy of o that fingerprints the result of redact instead of the request. A fingerprint is a fast
// hash, which would let an attacker guess a password in the request. redact must not modify req; key is the idempotency key.
func (o Op) WithRedactedFingerprint(redact func(req proto.Message, key string) proto.Message) Op {
	o.redact = redact
	return o
}

// HonorsKey returns a copy of the HTTP operation o that accepts an idempotency key. Its handler must honor the key, usually by
// calling Once.
func (o Op) HonorsKey() Op {
	o.retry = options.Retry{}
	return o
}

// ReadOnly returns a copy of o that has no side effects. It is for methods of third-party gRPC services, and for HTTP operations whose
// method is not GET, HEAD or OPTIONS.
func (o Op) ReadOnly() Op {
	o.retry = options.Retry{ReadOnly: true}
	return o
}

// Request is a message that has a routing key, which selects its shard. The RoutingKey method is written by hand next
// to the generated code, so that the SDK and the server share it.
type Request[Q any] interface {
	message.Pointer[Q]
	RoutingKey() string
}

// Direct declares an operation that passes its request to the state machine and returns the result, both unchanged. The
// state machine must have an operation with the same number. check validates the request and may be nil.
func Direct[Q any, P Request[Q]](method string, number uint8, role Access, class AuditClass, check func(P) error) Op {
	return Planned(method, number, role, class, func(req P, _ RequestIdentity) (Step, error) {
		if check != nil {
			if err := check(req); err != nil {
				return Step{}, err
			}
		}
		return DirectStep(number, req)
	}).WithoutStoredResponse() // the command's result is the response
}

// maxDirectBytes is the maximum encoded size of a direct request, in bytes. The limit exists because a command is stored in
// the log of every replica. SDKs do not send larger requests.
const maxDirectBytes = 192 << 10

// DirectStep returns the step that sends req unchanged to the shard of its routing key, as the operation with the given number. A planned
// operation can call it after filling in its request. It returns an Invalid error if req is too large, has unknown
// fields or has an invalid routing key.
func DirectStep[Q any, P Request[Q]](number uint8, req P) (Step, error) {
	if message.HasUnknownFields(req.ProtoReflect()) { // replicas would halt on an unknown field
		return Step{}, Invalidf("the request has a field that this node does not know")
	}

	key := req.RoutingKey()
	if err := CheckText("the key of the request", key); err != nil { // replicas cache keys, even those of rows that do not exist
		return Step{}, err
	}

	body, err := codec.Marshal(req)
	if err != nil {
		return Step{}, err
	}
	if len(body) > maxDirectBytes {
		return Step{}, Invalidf("the request has %d bytes, the maximum is %d", len(body), maxDirectBytes)
	}
	return Step{Slot: routing.Slot(key), Call: fsm.Call{Op: number, Body: body}}, nil
}

// ExecuteDirect sends req unchanged to the state machine of the shard that owns its routing key, and decodes the response. It is for
// code inside the node, so it bypasses authorization and the Hook. If the request in ctx has an idempotency key, a command
// is a step of its own (see StepCaller), which a retry does not execute again if it has the same content.
func ExecuteDirect[R any, PR messageOf[R], Q any, PQ Request[Q]](ctx context.Context, n Node, typeID, number uint8, req PQ) (PR, error) {
	step, err := DirectStep(number, req)
	if err != nil {
		return nil, err
	}

	resp := PR(new(R))
	step.FastPath = func(d StepResult) (proto.Message, error) {
		if err := d.Err(); err != nil {
			return nil, err
		}
		return resp, codec.Unmarshal(d.Body, resp)
	}

	if a := attemptOf(ctx); a != nil && number < FirstQuery {
		if a, err = a.stepForRequest(fmt.Sprint(typeID, ".", number), req); err != nil {
			return nil, err
		}
		ctx = context.WithValue(ctx, attemptKey{}, a)
	}

	if _, err := Run(ctx, n, step, typeID); err != nil {
		return nil, err
	}
	return resp, nil
}

// Planned declares an operation that consists of a single Step, which plan builds from the request, for example by
// looking up a setting, generating a token or encrypting data. plan runs again on every retry, but if an earlier
// attempt was executed, the step receives that attempt's result; see StepResult.Replayed.
func Planned[Q any, P messageOf[Q]](method string, number uint8, role Access, class AuditClass, plan func(P, RequestIdentity) (Step, error)) Op {
	o := Op{Method: method, Number: number, Access: role, Audit: class}
	return planned(o, plan)
}

// messageOf constrains a type parameter to *T, where T is a generated protobuf struct.
type messageOf[T any] interface {
	*T
	proto.Message
}

// planned returns o with plan as its planning function. It keeps the request type for gRPC and REST if o already has one.
func planned[Q any, P messageOf[Q]](o Op, plan func(P, RequestIdentity) (Step, error)) Op {
	o.newFrameRequest = func() proto.Message { return P(new(Q)) }
	o.plan = func(m proto.Message, w RequestIdentity) (Step, error) { return plan(m.(P), w) }
	if o.newRequest == nil {
		o.newRequest = o.newFrameRequest
	}
	return o
}

// Handled declares an operation that is implemented by f, which may make any number of calls to any shards. f runs
// again if an attempt is interrupted, so a command that must not be repeated has to go through a Caller; see CallerOf and StepCaller.
func Handled[Q, R any, PQ messageOf[Q], PR messageOf[R]](method string, number uint8, role Access, class AuditClass,
	f func(context.Context, PQ) (PR, error),
) Op {
	return Op{
		Method: method, Number: number, Access: role, Audit: class,
		newRequest: func() proto.Message { return PQ(new(Q)) },
		handle: func(ctx context.Context, req proto.Message) (proto.Message, error) {
			resp, err := f(ctx, req.(PQ))
			if err != nil {
				return nil, err
			}
			return resp, nil
		},
	}
}

// InFrames returns a copy of the handled operation o that is executed as a planned step when it arrives in a frame. In frames, the
// operation has the given number and its own request type.
func InFrames[Q any, P messageOf[Q]](o Op, number uint8, plan func(P, RequestIdentity) (Step, error)) Op {
	o.Number = number
	return planned(o, plan)
}

// Stream declares an operation with a bidirectional stream.
func Stream[Q, R any](method string, role Access, class AuditClass, f func(grpc.BidiStreamingServer[Q, R]) error) Op {
	return Op{Method: method, Access: role, Audit: class, stream: func(st grpc.ServerStream) error {
		return f(&grpc.GenericServerStream[Q, R]{ServerStream: st})
	}}
}

// Handler serves an HTTP request. A returned error is sent to the client as a problem details document (RFC 9457).
type Handler func(http.ResponseWriter, *http.Request) error

// HTTP declares a plain HTTP operation, outside the generated REST API. pattern has the syntax of http.ServeMux.
// Functions passed to On receive the *http.Request. A write rejects an idempotency key unless it is declared with Op.HonorsKey.
func HTTP(pattern string, role Access, class AuditClass, h Handler) Op {
	o := Op{Method: pattern, Access: role, Audit: class, http: h}
	switch method, _, _ := strings.Cut(pattern, " "); method {
	case http.MethodGet, http.MethodHead, http.MethodOptions:
		o.retry.ReadOnly = true
	default:
		o.retry.RejectsKey = "its protocol defines how it is retried"
	}
	return o
}
