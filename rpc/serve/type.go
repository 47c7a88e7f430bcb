package serve

import (
	"context"
	"log/slog"
	"net"
	"net/http"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
)

// Type declares a data type or an administrative service. Package rpc/all lists all declarations, and everything else
// that the server knows about a data type is derived from them.
type Type struct {
	// Area is the type's name in authorization, such as "flags": a client needs a grant of the form role:area:pattern to call
	// its operations. For a data type, Area is also the name of its folders, and identifies it in backup restore --type, in
	// --memory-shares and in the audit log.
	Area access.Area
	// Title is the data type's name in help texts, such as "short links".
	Title string
	// HasSend is true if some of the type's operations need only the role Send. For other types, a grant of that role is invalid.
	HasSend bool
	// State is the type's state machine in shards. Catalog is its state machine in the catalog group, for data that
	// every node needs. Either may be the zero value.
	State, Catalog fsm.Type
	// Services are the full names of its gRPC services. Their methods with a google.api.http option are also served over REST.
	Services []protoreflect.FullName
	// ModifyResponse is called before a successful REST response in JSON is written, and may modify the headers and the status,
	// for example to add rate limit headers. It is called for the responses of all types, so it must check the message's
	// type. It may be nil.
	ModifyResponse func(context.Context, http.ResponseWriter, proto.Message) error
	// JSON customizes the REST encoding of the type's messages. It may be nil.
	JSON JSON
	// Protocol declares an additional read-only HTTP protocol on the API listener, such as OFREP for flags. Its handler is
	// Service.Protocol. It is nil for most types, and at most one type may set it.
	Protocol *Protocol
	// Routes are the HTTP routes that clients may use without an API key.
	Routes []Route
	// Transfers lists the patterns of HTTP operations whose request or response bodies are unlimited in size. They have
	// an idle timeout of one minute instead of a deadline, and must reserve the memory for their buffers themselves.
	Transfers []string
	// IngestEndpoints lists the patterns, without wildcards, of POST ingestion endpoints whose clients drop their data on
	// status 429. The node responds to these with 503 instead, so that the clients retry.
	IngestEndpoints []string
	// Settings are the kinds of settings that the type stores in the catalog.
	Settings []AnySettingKind
	// PausesOnRestore is true if the type pauses its own work when it is restored from a backup: State.Load marks the restored
	// rows as paused, as it does for queues. Such a type does not need AwaitDeliveries to hold its calls to external
	// services.
	PausesOnRestore bool
	// NoUserData says why a data type stores nothing under a user id. Every other data type must set Service.UserData.
	NoUserData string
	// Metrics lists Prometheus metrics that belong to the type, and so are visible to clients with access to its area. Metrics whose names
	// start with holdfast_AREA_ belong to the type by default. List a family if it has another prefix, or if tenants may see
	// the series of their own resources.
	Metrics []MetricFamily
	// Options returns the default values of the type's flags and listeners. It is nil if the type has none.
	Options func() Options
	// Open creates the type's service on a node. It is nil if the declaration has only Options.
	Open func(Env) (*Service, error)
}

// StateMachines returns the state machines that the types have in shards and in the catalog's group.
func StateMachines(types []Type) (shards, catalog []fsm.Type) {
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

// JSON overrides the standard protobuf JSON encoding in the REST API. Its methods are called for the messages of all
// types, not only the type that declares it.
type JSON interface {
	// Decoder returns a function that decodes an HTTP body into request, or nil if request uses the standard encoding.
	Decoder(request proto.Message) func(body []byte) error
	// Rewrite returns the body to send for a response, given its standard encoding.
	Rewrite(response proto.Message, standard []byte) ([]byte, error)
}

// Protocol declares a read-only HTTP protocol, such as OFREP, that a data type serves from memory and that has its own error
// format. Its requests are subject to the API key's quota but not to admission control, so the handler must reserve memory
// for large bodies itself. GET requests are event streams, whose context is canceled when the node shuts down.
type Protocol struct {
	// Name is the operation name under which the protocol's denials are reported to the Hook.
	Name string
	// PlainNames declares that the resource names in the protocol's requests are not personal data, so the audit log may show
	// them when it records a denial. Op.WithPlainNames does the same for an operation.
	PlainNames bool
	// Prefix is the common prefix of the protocol's paths, such as "/ofrep/".
	Prefix string
	// NotReady writes the response to a request that timed out waiting for the node to start.
	NotReady func(http.ResponseWriter, *http.Request, error)
	// Deny writes the response to a request that failed authentication or authorization; see IsDenial.
	Deny func(http.ResponseWriter, *http.Request, error)
}

// Route exposes an operation to clients that have no API key, such as browsers, mail clients and the callbacks of delivery
// providers. Routes are served on the API listener, and on the --public listener, which serves nothing else. Requests are
// limited to 64 KiB unless the pattern is in Type.Transfers.
type Route struct {
	// Pattern is an http.ServeMux pattern whose path starts with /api/ or /v1/.
	Pattern string
	// Ticket is true for an API operation that also accepts a ticket (a short-lived signed token, like a presigned URL)
	// from web pages of any origin; see Service.Redeem. A write accepts it only in the Authorization header. Without
	// Ticket, the operation must be Public and verify its requests itself.
	Ticket bool
	// TicketOptional makes the ticket optional on a route that has Ticket set: a request without any credential also reaches the
	// operation, which must be Public and decide for itself what such a client may access.
	TicketOptional bool
	// AnyOrigin allows cross-origin requests from any web page to a route without Ticket.
	AnyOrigin bool
}

// Env is what a node provides to its data types.
type Env struct {
	// Node gives access to the cluster: its shards, its catalog and the other members.
	Node Node
	Log  *slog.Logger
	// Tracer is nil if tracing is off.
	Tracer *tracing.Tracer
	// Cipher encrypts data that must not be readable on disk.
	Cipher *fieldcrypt.Cipher
	// Closing is closed during shutdown, when streaming handlers must return.
	Closing <-chan struct{}
	// Draining is closed earlier in the shutdown than Closing, when long polls must return.
	Draining <-chan struct{}
	// API is an in-process connection through which generated gRPC clients can call other data types. Each call is a
	// new request with all permissions. See Table.CallAs.
	API grpc.ClientConnInterface
	// Table has the operations of all types. It must not be used before the first request.
	Table *Table
	// IsReservedPath reports whether a URL's first path segment, such as "v1", is unavailable to a Site because the node's routes
	// use it, or could use it with other flags or in a later version. It must not be called before the first request.
	IsReservedPath func(segment string) bool
	// Types are the declarations of all data types and administrative services on the node.
	Types Types
	// Options holds the options that the node was started with; see OptionsOf.
	Options []Options
	// Memory is the value of --memory in bytes, or 0 in tests.
	Memory int
	// Web is the configuration for serving browsers.
	Web Web
	// Dial overrides how connections to external services are made. It is nil except in tests.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// OnClose registers f to run when the Table closes, even if Type.Open fails later. The functions run in reverse order of registration,
// so a part stops before those that it was built from. OnClose is for use during Type.Open, and is not safe for concurrent use.
func (e Env) OnClose(f func()) { e.Table.cleanups = append(e.Table.cleanups, f) }

// Go runs f on a goroutine. When the Table closes, it cancels f's context and waits for f to return. The rules of OnClose apply.
func (e Env) Go(f func(ctx context.Context)) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { f(ctx) })

	e.OnClose(running.Wait)
	e.OnClose(cancel)
}

// Register adds metrics of the type to the node's Prometheus registry. Like OnClose, it is for use during Type.Open.
func (e Env) Register(metrics ...prometheus.Collector) {
	e.Table.newMetrics = append(e.Table.newMetrics, metrics...)
}

// NewCounter creates a counter and registers it; see Register.
func (e Env) NewCounter(name, help string) prometheus.Counter {
	c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	e.Register(c)
	return c
}

// NewCounterVec is like NewCounter, for a counter with one label. The series for values start at 0, so that alerts see their first increase.
func (e Env) NewCounterVec(name, help, label string, values ...string) *prometheus.CounterVec {
	c := prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{label})
	for _, value := range values {
		c.WithLabelValues(value)
	}

	e.Register(c)
	return c
}

// RatePolicyUser is a resource with a rate_policy. It takes tokens with a client id and a resource name, and with no other field.
type RatePolicyUser struct {
	Area access.Area
	// Kind is the sort of resource, as a noun such as "queue". Name identifies the resource.
	Kind, Name string
	// Policy is the name or the id of the policy.
	Policy string
}

// Service is the part of a data type that runs on each node. Simple types only need Ops.
type Service struct {
	// Ops are the type's operations, in any order: one for each method of its gRPC services, plus those that are only
	// available in frames or over plain HTTP.
	Ops []Op

	// Batch, if set, replaces the default Batch for a frame of n operations, usually to avoid per-operation allocations. The
	// batch only receives operations that have passed their Rule. It may delegate any of them to fallback, the default batch,
	// and must delegate those that are Filtered or intercepted by the Hook.
	Batch func(n int, fallback Batch) Batch
	// Hook, if set, intercepts the requests of all types, for auditing and approvals. At most one type may set it.
	Hook Hook
	// Authenticate, if set, verifies the credentials of requests to all types. Its errors must have a Kind. At most one type
	// may set it.
	Authenticate access.Authenticate
	// Redeem verifies a ticket and returns its principal, or an error with a Kind. It is required if a Route has Ticket
	// set.
	Redeem func(ctx context.Context, ticket string) (*access.Principal, error)
	// Protocol is the handler of the HTTP protocol that Type.Protocol declares. It is called for any client that may read at
	// least one resource in the type's area, so it must authorize each resource name with Allow.
	Protocol http.Handler
	// Engine optionally exposes the type's implementation to other components in this process, such as the servers of
	// third-party protocols.
	Engine any
	// Site, if set, serves every HTTP path that is not one of the node's routes, such as the redirects of short links. At
	// most one data type may set it.
	Site Site
	// Caps lists the type's capacity limits that all clients share, if it has any.
	Caps []Cap
	// Effects, if set, lists the background activities, such as schedules and webhooks, for whose creator by returns true.
	// Operators use it to find and stop what an API key has left running. On error, it also returns the partial result.
	Effects func(ctx context.Context, by func(principal string) bool) ([]Effect, error)
	// PausedWork lists the pending outbound work, such as webhook deliveries, that a restore has put on hold, so that an
	// operator can review it before resuming. On error, it also returns the partial result. Types that call external services
	// must set it.
	PausedWork func(context.Context) ([]PausedWork, error)
	// RatePolicyUsers, if set, lists the resources that a rate-limit policy throttles, whether or not the client may read them, so
	// that a change of the policy can warn about them. On error, it also returns the partial result.
	RatePolicyUsers func(context.Context) ([]RatePolicyUser, error)
	// UserData gives access to what the type stores about a user. It is nil if Type.NoUserData is set.
	UserData *UserData
	// RotateSigningKey switches to a new key for signing tickets. Earlier keys remain valid for verification unless
	// revokePrevious is true. rotated is false if the type has no key yet. Types that sign tickets implement it with
	// ticket.Keeper.Rotate, and the others leave it nil.
	RotateSigningKey func(ctx context.Context, revokePrevious bool) (rotated bool, _ error)
	// HealthIssues optionally returns this node's contribution to the cluster's health report. It must not wait for
	// other nodes.
	HealthIssues func() []HealthIssue
	// BeforeShutdown is called when the node begins to shut down, while it still serves requests. It may be nil.
	BeforeShutdown func(context.Context)

	metrics []prometheus.Collector
}

// Metrics returns the metrics that the type passed to Env.Register while it opened the service.
func (s *Service) Metrics() []prometheus.Collector { return s.metrics }

// UserData declares how to count, export and erase what a data type stores about a user. Package rpc/operations/users authorizes
// each call before it uses these functions, which are called concurrently.
type UserData struct {
	// Containers returns the sorted names of all of the type's containers, such as projects, including those that were created just
	// before the call. It is nil if the type's grants match user ids instead.
	Containers func(context.Context) ([]string, error)
	// Kinds are the kinds of records that a user can have.
	Kinds []UserRecords
	// Erase erases all kinds of records of a user. It must be safe to repeat, and must return an error if anything remains: of the
	// kind Conflict if a repetition would not help.
	Erase func(context.Context, User) error
	// StoresNUL is true if the type has ever accepted user ids with a NUL character. Other types are not asked about such ids.
	StoresNUL bool
}

// UserRecords is one kind of records in UserData.
type UserRecords struct {
	// Kind is a stable name in snake_case, such as inbox.
	Kind string
	// Export returns the page of records at a cursor, which is empty for the first page and comes from the client. next is empty
	// on the last page. The records must not contain secrets.
	Export func(ctx context.Context, u User, cursor string) (records []proto.Message, next string, _ error)
	// Count returns the number of records. If it is nil, the pages of Export are counted.
	Count func(context.Context, User) (int, error)
}

// User identifies a user in one container.
type User struct {
	// ID has 1 to MaxFieldBytes bytes of UTF-8. It may be older than the rule for new ids, so it must not be validated again.
	ID string
	// Container is empty if the type has no containers. The container may have been deleted since it was listed.
	Container string
}

// Records converts a list of messages to the result type of UserRecords.Export.
func Records[M proto.Message](list []M) []proto.Message {
	records := make([]proto.Message, len(list))
	for i, m := range list {
		records[i] = m
	}
	return records
}

// HealthIssue is a warning in the cluster's health report. Identical issues from several nodes are shown once.
type HealthIssue struct {
	// Kind is a stable name in snake_case, such as backup_failing.
	Kind string
	// Advice says what is wrong and how to fix it. It is visible to anyone who may read the cluster's status, so it
	// must not contain user data.
	Advice string
}

// NodePlaceholder is a placeholder in HealthIssue.Advice. It is replaced with the names of the nodes that report the issue.
const NodePlaceholder = "{node}"

// Step is one command or query for one shard, together with the functions that convert its result into a response.
type Step struct {
	// Slot is the hash slot of the routing key. The step goes to the shard that owns it, unless Shard is set.
	Slot uint16
	// Shard, if nonzero, is the ID of the shard to send the step to.
	Shard uint32
	// Call is the command or query. Its Type defaults to the operation's data type. It is fsm.Noop if FastPath or
	// SlowPath produces the response without calling the shard.
	Call fsm.Call
	// FastPath converts the shard's result into the response. It must not block, because for a frame it
	// runs in the shard's callback. If it is nil, the result body is the encoded response.
	FastPath func(StepResult) (proto.Message, error)
	// SlowPath, if set, produces the response, and may block. By default, it is called instead of
	// FastPath in two cases. The first is that the step was not executed (see StepResult.Executed), usually because the operation is
	// slow or needs other shards and so has no Call. The second is that the result was replayed, which lets an operation
	// build a new response if the lost one contained secrets.
	SlowPath func(context.Context, StepResult) (proto.Message, error)
	// NeedsSlowPath, if set, chooses between the two paths instead of the default rule. It reports whether the result needs more
	// work: SlowPath is called if so, and FastPath otherwise. If Call touches several slots, NeedsSlowPath must handle fsm.Moved,
	// which means that a split has put them in different shards.
	NeedsSlowPath func(StepResult) bool
}

// StepResult is the outcome of a Step: the result that the shard returned, and when and how it was produced. The step has not
// necessarily succeeded or even been executed; see Err and Executed.
type StepResult struct {
	fsm.Result
	// ExecutedAt is the shard time at which the step was executed.
	ExecutedAt fsm.Time
	// Replayed is true if the result comes from the idempotency record of an earlier attempt of the same request.
	Replayed bool
}

// Executed reports whether a shard executed the step. If not, it will never be executed: either the step had no call, or its slots
// now belong to different shards.
func (d StepResult) Executed() bool { return d.Code != fsm.Skipped && d.Code != fsm.Moved }

// Err returns the step's error, or nil if it succeeded.
//
// fsm.Skipped becomes an Unavailable error. It occurs when the node rejected an operation on the first attempt of its frame
// and replaced it with a no-op, but accepts it when the frame is retried. The shard replays the no-op's result, so the client
// must send the operation in a new frame.
func (d StepResult) Err() error {
	if d.Code == fsm.Skipped {
		return Errorf(Unavailable, "the request was rejected on an earlier attempt and had no effect: send it as a new request")
	}
	return d.Result.Err()
}

// needsSlowPath reports whether SlowPath must be called instead of FastPath. The decision is based on the result rather than the
// request, because a retry may be planned under different policies while the outcome of the first attempt still stands.
func (s *Step) needsSlowPath(d StepResult) bool {
	if s.NeedsSlowPath != nil {
		return s.NeedsSlowPath(d)
	}
	return s.SlowPath != nil && (d.Replayed || !d.Executed())
}

// Batch converts one data type's operations in a frame into calls, and their results into responses. Package rpc/frames uses
// it in this order: Prepare for each operation, then the frame is executed, then FastPath for each operation that was prepared
// successfully, then SlowPath for those that FastPath deferred. Only SlowPath may be called concurrently.
type Batch interface {
	// Prepare decodes operation i of the frame and returns its call for the frame's shard. It returns fsm.Noop if the
	// response is already known or the operation needs other shards. If HasSplit is true for the frame's shard, the
	// call may touch slots of another shard; it is then forwarded before FastPath is called.
	Prepare(i int, number uint32, request []byte, w RequestIdentity) (fsm.Call, error)
	// FastPath appends the encoded response of operation i to dst. It must not block. If the response needs blocking work,
	// FastPath returns later = true instead, and the caller must call SlowPath.
	FastPath(dst []byte, i int, d StepResult) (response []byte, later bool, err error)
	// SlowPath returns the response of an operation that FastPath has deferred, for example because it is slow or needs other
	// shards. It may block.
	SlowPath(ctx context.Context, i int, d StepResult) (proto.Message, error)
	// Release returns the batch to its pool, after which it must not be used. Release is never called after SlowPath; such a batch
	// is left to the garbage collector.
	Release()
}

// Cap describes a capacity limit that all clients share. The node exports its usage as metrics. Every cap must have a
// row in docs/operations/caps.md.
type Cap struct {
	// Name identifies the cap, as a label value in metrics.
	Name string
	// Max is the limit, in the same unit as Used.
	Max int64
	// Used returns the current usage as far as this node knows it. It must not wait for other nodes.
	Used func() int64
}

// Effect is a background activity, such as a schedule or a webhook, that a principal has created and that keeps running even
// after the principal's credential is revoked.
type Effect struct {
	// Area and Scope are the area and resource name that grants are matched against. An empty Scope means the whole
	// area.
	Area  access.Area
	Scope string
	// Kind is the sort of effect, as a noun such as "schedule". Name identifies the effect among those of its kind.
	Kind, Name string
	// CreatedBy is the name of the principal that created the effect.
	CreatedBy string
	// Paused is true if the effect is currently stopped.
	Paused bool
	// Pause stops the effect. It requires the Admin role.
	Pause func(context.Context) error
	// Irreversible is true if the effect cannot be resumed after Pause.
	Irreversible bool
}
