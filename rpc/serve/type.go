package serve

import (
	"context"
	"log/slog"
	"net"
	"net/http"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
)

// Type declares a data type, or a service for the cluster's administration. Package rpc/all lists all of them, and
// everything else that the program knows about a data type follows from this declaration.
type Type struct {
	// Area is the area of the grants for its operations. For a data type, it is also the name of its folders, and its name
	// in backup restore --type, --memory-shares and the audit log.
	Area access.Area
	// Title is what help texts call a data type, such as "short links".
	Title string
	// State is the type's state machine in shards. Catalog is its state machine in the catalog's Raft group, for data that
	// every node needs. A type may lack either.
	State, Catalog fsm.Type
	// Services are the full names of its gRPC services.
	Services []protoreflect.FullName
	// REST registers the handlers that grpc-gateway generated for these services.
	REST []Gateway
	// Respond modifies responses over REST and their headers. It may be nil.
	Respond func(context.Context, http.ResponseWriter, proto.Message) error
	// JSON may be nil.
	JSON JSON
	// Protocol is optional. At most one data type has it.
	Protocol *Protocol
	// Routes are the HTTP routes that callers without an API key may use.
	Routes []Route
	// Transfers are the patterns of the HTTP operations whose bodies or answers may have any size. Instead of a deadline, they
	// end when the client has been silent for a minute. They must reserve the memory for their buffers.
	Transfers []string
	// Intakes are the patterns, without wildcards, of the POST operations whose clients discard their data after status 429. They
	// get 503 instead, wherever the node refuses them.
	Intakes []string
	// Settings are the kinds of settings that it keeps in the catalog.
	Settings []AnySettingKind
	// PausedByLoad is true if State.Load pauses restored work, so that the type does not use AwaitDeliveries.
	PausedByLoad bool
	// Metrics are needed if the names of its metrics do not begin with holdfast_AREA_, or if tenants may see some series.
	Metrics []MetricFamily
	// Options returns the defaults of its flags and listeners. It is nil if the type has none.
	Options func() Options
	// Open creates the type's service on a node. It is nil if the declaration has only Options.
	Open func(Env) (*Service, error)
}

// States returns the state machines that the types have in shards and in the catalog's group.
func States(types []Type) (shards, catalog []fsm.Type) {
	for i := range types {
		if t := types[i].State; t.ID != 0 {
			shards = append(shards, t)
		}
		if t := types[i].Catalog; t.ID != 0 {
			catalog = append(catalog, t)
		}
	}
	return shards, catalog
}

// JSON gives messages another form in REST than protobuf's JSON. Its methods are called with the messages of all types.
type JSON interface {
	// Decoder returns a function that decodes a body into the request, or nil if the request has the usual form.
	Decoder(request proto.Message) func(body []byte) error
	// Rewrite returns the body for a response, given its usual form.
	Rewrite(response proto.Message, usual []byte) ([]byte, error)
}

// Protocol declares a read-only HTTP protocol that is answered from memory and has errors of its own. The node refuses
// its requests only for the quota of a key, so the handler must reserve memory for large bodies itself.
// GET requests are event streams: their
// context ends when the node shuts down.
type Protocol struct {
	// Name is the operation as which the Hook sees its denials.
	Name string
	// PlainNames is like Op.WithPlainNames.
	PlainNames bool
	// Prefix is the beginning of its paths, such as "/ofrep/".
	Prefix string
	// NotReady answers a request that has waited in vain for the node to start.
	NotReady func(http.ResponseWriter, *http.Request, error)
	// Deny answers a request with an error for which IsDenial is true.
	Deny func(http.ResponseWriter, *http.Request, error)
}

// Route makes an operation available to browsers, mail programs and providers: on the listener of the API, and on the
// listener --public, which serves nothing else. Its requests have at most 64 KiB, unless it is in Type.Transfers.
type Route struct {
	// Pattern is a pattern of net/http whose path begins with /api/ or /v1/.
	Pattern string
	// Ticket is true for an operation of the API that also accepts a ticket, from pages of any origin; see Service.Redeem.
	// Otherwise the operation is Public, and must check its requests itself.
	Ticket bool
	// Optional is for a route with Ticket whose operation is Public. It is also called without any credential.
	Optional bool
	// OwnIdempotency passes the idempotency key on with a ticket too. It is for an operation that stores none in the records of shards.
	OwnIdempotency bool
	// AnyOrigin lets pages of any origin use a route without Ticket.
	AnyOrigin bool
}

// Env is what a node provides to its data types.
type Env struct {
	Node Node
	Log  *slog.Logger
	// Tracer is nil if tracing is off.
	Tracer *tracing.Tracer
	// Cipher encrypts data that must not be readable on disk.
	Cipher *fieldcrypt.Cipher
	// Closing is closed when streams must end.
	Closing <-chan struct{}
	// Draining is closed before Closing, when long polls must end.
	Draining <-chan struct{}
	// API connects generated gRPC clients to the public operations of the other data types. Its calls are requests of their
	// own, without the frame or idempotency key of the caller, and may do everything.
	API grpc.ClientConnInterface
	// Table has the operations of all types. It must not be used before the first request.
	Table *Table
	// Reserved reports whether routes of the node begin with a path segment, or may do so with other flags or in a later
	// version. It must not be called before the first request.
	Reserved func(segment string) bool
	// Types are all types of the node.
	Types Types
	// Options has the options that were given; see OptionsOf.
	Options []Options
	// Memory is the value of --memory in bytes, or 0 in tests.
	Memory int
	Web    Web
	// Dial connects to other services. It is nil except in tests.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Service is the part of a data type that runs on each node. Simple types only need Ops.
type Service struct {
	// Ops are the type's operations, in any order: one for each method of its gRPC services, and those that only exist
	// in frames or HTTP. gRPC, REST, frames and metrics are derived from them.
	Ops []Op

	// Batch executes operations of a frame without allocating memory for each of them. It is optional, and can leave
	// operations to usual, the default batch. It gets only operations that their rule has admitted, and must leave those
	// that are filtered or that a Hook watches to usual.
	Batch func(n int, usual Batch) Batch
	// Hook and Authenticate are optional. At most one type has each. Errors of Authenticate must have a Kind.
	Hook         Hook
	Authenticate access.Authenticate
	// Redeem returns the principal of a ticket, or an error with a Kind. Types with such routes need it.
	Redeem func(ctx context.Context, ticket string) (*access.Principal, error)
	// Protocol serves the Protocol of the type to callers who may read some name. It must check names with Allow.
	Protocol http.Handler
	// Engine is for the servers of foreign protocols in this process. It is optional.
	Engine any
	// Site is optional. At most one data type has it.
	Site    Site
	Metrics []prometheus.Collector
	// Caps are the type's shared caps. Effects lists what the principals for which by is true have set up. With an error,
	// it returns what it has found so far. Both are optional.
	Caps    []Cap
	Effects func(ctx context.Context, by func(principal string) bool) ([]Effect, error)
	// HeldWork lists what would go on if the type were resumed after a restore. With an error, it returns what it has found
	// so far. Types that call other services need it.
	HeldWork func(context.Context) ([]HeldWork, error)
	// RotateSigningKey is ticket.Keeper.Rotate, for types that sign tickets.
	RotateSigningKey func(ctx context.Context, revokePrevious bool) (rotated bool, _ error)
	// HealthIssues returns what the cluster's health should mention about this node. It must not wait for other nodes, and is
	// optional.
	HealthIssues func() []HealthIssue
	// Leave is called when the node starts to shut down and still answers requests. Close is called when the service is
	// no longer in use.
	Leave func(context.Context)
	Close func()
}

// HealthIssue is a warning in the cluster's health. Equal findings of several nodes are shown once.
type HealthIssue struct {
	// Kind is a stable name in snake_case, such as backup_failing.
	Kind string
	// Advice says what is wrong and what to do. Anyone who may read the cluster's status sees it, so it names no data.
	Advice string
}

// ThisNode in the advice of a Finding stands for the names of the nodes that have it.
const ThisNode = "{node}"

// Gateway registers the REST handlers of a gRPC service.
type Gateway func(context.Context, *runtime.ServeMux, grpc.ClientConnInterface) error

// REST returns a Gateway made of the two functions that are generated for each service.
func REST[C any](register func(context.Context, *runtime.ServeMux, C) error, client func(grpc.ClientConnInterface) C) Gateway {
	return func(ctx context.Context, mux *runtime.ServeMux, conn grpc.ClientConnInterface) error {
		return register(ctx, mux, client(conn))
	}
}

// Step is a command or query for one shard, with functions that turn its result into an answer.
type Step struct {
	// Slot determines the shard, unless Shard is set.
	Slot  uint16
	Shard uint32
	// Call is fsm.Noop if Finish or Complete answers the request without the shard. Its Type can be omitted.
	Call fsm.Call
	// Finish returns the answer. If it is nil, the result is the answer.
	Finish func(Done) (proto.Message, error)
	// Complete is optional. It replaces Finish in two cases: the step has no Call, because the operation takes time or
	// needs other shards; or the command was executed earlier and the lost answer contained secrets, so a new answer is
	// needed.
	Complete func(context.Context, Done) (proto.Message, error)
	// Unfinished is optional. If it is set, it is called first, and decides alone whether Complete replaces Finish.
	// If Call touches several slots, it must handle fsm.Moved: a split has then separated them.
	Unfinished func(Done) bool
}

// Done is the result of a step.
type Done struct {
	fsm.Result
	At fsm.Time
	// Replayed is true if the step was executed earlier, for the same request.
	Replayed bool
}

// Executed reports whether a shard has executed the step. If not, it never will: the step had no call, or its slots are
// now in several shards.
func (d Done) Executed() bool { return d.Code != fsm.Skipped && d.Code != fsm.Moved }

// Err returns the result as an error. An operation is skipped if it was refused when its frame was first received and
// would be accepted now.
func (d Done) Err() error {
	if d.Code == fsm.Skipped {
		return Errorf(Unavailable, "the request was refused before and had no effect: send it as a new one")
	}
	return d.Result.Err()
}

// later reports whether Complete must be called. This depends on the result, not on the request: when a
// request is repeated, the policies may have changed, but the first outcome remains valid.
func (s *Step) later(d Done) bool {
	if s.Unfinished != nil {
		return s.Unfinished(d)
	}
	return s.Complete != nil && (d.Replayed || !d.Executed())
}

// Batch executes the operations of one data type in a frame. Its methods must not be called concurrently, except for
// Complete.
type Batch interface {
	// Prepare decodes operation i of the frame and returns its call for the frame's shard. It returns fsm.Noop if the
	// operation is already answered or needs other shards. If HasSplit is true for the frame's shard, the call may be
	// for slots of another shard. It is then forwarded before Finish.
	Prepare(i int, number uint32, request []byte, w Who) (fsm.Call, error)
	// Finish appends the answer to dst. later is true if Complete must be called.
	Finish(dst []byte, i int, d Done) (answer []byte, later bool, err error)
	// Complete completes an operation that takes time or needs other shards.
	Complete(ctx context.Context, i int, d Done) (proto.Message, error)
	// End releases the memory of the batch for reuse. It is not called after Complete.
	End()
}

// Cap describes something of which there is a limited amount for all callers together. The node reports its use in
// metrics, and docs/operations/caps.md must have a row for it.
type Cap struct {
	// Name is the label in metrics.
	Name string
	Max  int64
	// Used returns what this node knows of the use. It must not wait for other nodes.
	Used func() int64
}

// Effect is something that a principal has set up, and that goes on without it.
type Effect struct {
	// Area and Scope are the area and the name in grants. An empty scope stands for the whole area.
	Area  access.Area
	Scope string
	// Kind is a noun, such as "schedule".
	Kind, Name string
	// By is the name of the principal.
	By     string
	Paused bool
	// Pause stops the effect. It needs the role Admin.
	Pause func(context.Context) error
	// Cancels is true if the effect cannot be resumed after Pause.
	Cancels bool
}
