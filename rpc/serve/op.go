package serve

import (
	"context"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// FirstQuery is the lowest number of a query. Commands have lower numbers.
const FirstQuery = 64

// Op is an operation of a data type. Create it with Direct, Planned, Handled, Stream or HTTP. Callers need the role
// Access for the whole area of the type, unless On, OnAll or a method of Op says otherwise.
type Op struct {
	// Method is the name of the method in one of the type's gRPC services. Operations that only exist in frames have a
	// name, too.
	Method string
	// Number is the operation's number in the frames of SDKs. It must never change. Operations that cannot be in frames
	// have 0.
	Number uint8
	Access Access
	Audit  AuditClass
	// Level is the feature level that all members of the cluster must have.
	Level int
	// Repair returns a corrected encoding of a request that cannot be decoded. Almost all operations leave it nil.
	Repair func([]byte) []byte

	request func() proto.Message // request in gRPC and REST
	handle  func(context.Context, proto.Message) (proto.Message, error)
	framed  func() proto.Message // request in frames
	plan    func(proto.Message, Who) (Step, error)
	stream  func(grpc.ServerStream) error
	answer  func() proto.Message
	http    Handler

	area  access.Area
	scope Scope
	names func(request any) []string

	getter     Getter
	plainNames bool
}

// Since returns the operation with the feature level in which it was added.
func (o Op) Since(level int) Op {
	o.Level = level
	return o
}

// Request is a message with a routing key. The method RoutingKey is written by hand next to the generated code, for SDK
// and server.
type Request[Q any] interface {
	message.Of[Q]
	RoutingKey() string
}

// Direct declares an operation whose request is passed to the state machine unchanged, and whose result is returned
// unchanged. The state machine must have an operation with the same number. check validates the request and may be nil.
func Direct[Q any, P Request[Q]](method string, number uint8, may Access, class AuditClass, check func(P) error) Op {
	return Planned(method, number, may, class, func(q P, _ Who) (Step, error) {
		if check != nil {
			if err := check(q); err != nil {
				return Step{}, err
			}
		}
		return DirectStep(number, q)
	})
}

// maxDirect is the maximum size of a direct request in bytes. It is limited because the request is stored in the log of
// all replicas. SDKs send no larger ones.
const maxDirect = 192 << 10

// DirectStep returns the step of a direct operation. Planned operations can use it after completing their request.
func DirectStep[Q any, P Request[Q]](number uint8, q P) (Step, error) {
	if message.HasUnknown(q.ProtoReflect()) { // replicas would stop at an unknown field
		return Step{}, Invalidf("the request has a field that this node does not know")
	}

	key := q.RoutingKey()
	if err := CheckText("the key of the request", key); err != nil { // replicas cache keys, even those of rows that do not exist
		return Step{}, err
	}

	body, err := codec.Marshal(q)
	if err != nil {
		return Step{}, err
	}
	if len(body) > maxDirect {
		return Step{}, Invalidf("the request has %d bytes, the maximum is %d", len(body), maxDirect)
	}
	return Step{Slot: routing.Slot(key), Call: fsm.Call{Op: number, Body: body}}, nil
}

// Ask runs a direct operation of a data type from within the node.
func Ask[R any, PR messageOf[R], Q any, PQ Request[Q]](ctx context.Context, n Node, typeID, number uint8, q PQ) (PR, error) {
	step, err := DirectStep(number, q)
	if err != nil {
		return nil, err
	}

	r := PR(new(R))
	step.Finish = func(d Done) (proto.Message, error) {
		if err := d.Err(); err != nil {
			return nil, err
		}
		return r, codec.Unmarshal(d.Body, r)
	}

	if _, err := Run(ctx, n, q, step, typeID); err != nil {
		return nil, err
	}
	return r, nil
}

// Planned declares an operation with a single step that must be prepared first, for example by looking something up,
// generating a token or encrypting data.
func Planned[Q any, P messageOf[Q]](method string, number uint8, may Access, class AuditClass, plan func(P, Who) (Step, error)) Op {
	o := Op{Method: method, Number: number, Access: may, Audit: class}
	return planned(o, plan)
}

type messageOf[T any] interface {
	*T
	proto.Message
}

func planned[Q any, P messageOf[Q]](o Op, plan func(P, Who) (Step, error)) Op {
	o.framed = func() proto.Message { return P(new(Q)) }
	o.plan = func(m proto.Message, w Who) (Step, error) { return plan(m.(P), w) }
	if o.request == nil {
		o.request = o.framed
	}
	return o
}

// Handled declares an operation that a function executes, with any number of steps. The function gets its Caller from
// CallerOf.
func Handled[Q, R any, PQ messageOf[Q], PR messageOf[R]](method string, number uint8, may Access, class AuditClass, f func(context.Context, PQ) (PR, error)) Op {
	return Op{
		Method: method, Number: number, Access: may, Audit: class,
		request: func() proto.Message { return PQ(new(Q)) },
		handle: func(ctx context.Context, q proto.Message) (proto.Message, error) {
			r, err := f(ctx, q.(PQ))
			if err != nil {
				return nil, err
			}
			return r, nil
		},
	}
}

// InFrames returns a handled operation that has a different request in the frames of SDKs and is planned there.
func InFrames[Q any, P messageOf[Q]](o Op, number uint8, plan func(P, Who) (Step, error)) Op {
	o.Number = number
	return planned(o, plan)
}

// Stream declares an operation with a bidirectional stream.
func Stream[Q, R any](method string, may Access, class AuditClass, f func(grpc.BidiStreamingServer[Q, R]) error) Op {
	return Op{Method: method, Access: may, Audit: class, stream: func(st grpc.ServerStream) error {
		return f(&grpc.GenericServerStream[Q, R]{ServerStream: st})
	}}
}

// Handler answers an HTTP request. Errors that it returns are sent as problem documents.
type Handler func(http.ResponseWriter, *http.Request) error

// HTTP declares an operation for requests other than REST, with a pattern of net/http. For On, its request is the
// http.Request.
func HTTP(pattern string, may Access, class AuditClass, h Handler) Op {
	return Op{Method: pattern, Access: may, Audit: class, http: h}
}
