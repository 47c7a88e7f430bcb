package serve

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"unicode"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
)

// Table is the dispatch table for the operations of all data types on a node. Open and Add build it during startup.
// After that, it is read-only and safe for concurrent use.
type Table struct {
	node       Node
	tracer     *tracing.Tracer
	log        *slog.Logger
	cipher     *fieldcrypt.Cipher
	methods    map[string]*operation // by full gRPC name: /package.Service/Method
	types      map[uint32]*Operations
	all        []*operation
	hook       Hook
	services   []*Service
	byArea     map[access.Area]*Service // data types only
	cleanups   []func()                 // see Env.OnClose
	newMetrics []prometheus.Collector   // of the type that is being opened; see Env.Register

	// addMu guards methods during startup, when services that are already open may call Env.API while Add is running.
	addMu sync.RWMutex
}

// operation is an Op that has been registered in a Table.
type operation struct {
	Op
	dataType    *Operations
	rule        Rule
	fullName    string      // full gRPC method name, if any
	returnsPage bool        // whether the response can be as large as a page of a list; see isList
	watched     atomic.Bool // result of Hook.Intercepts
}

// Operations holds the operations of one data type, indexed by their numbers in frames.
type Operations struct {
	// Name is the label of the data type in metrics.
	Name string
	// Area is the data type's name in grants; see Type.Area.
	Area access.Area

	table       *Table
	id          uint8
	state       fsm.Type
	byNumber    map[uint32]*operation
	names       map[uint32]string
	levels      [256]int // feature levels of the commands, by their number in the log
	customBatch func(int, Batch) Batch
	batchPool   sync.Pool // of *stepBatch
}

// Open opens the services of the given types and returns their Table. On error, it closes the services that it has
// opened.
func Open(env Env, types ...Type) (*Table, error) {
	t := &Table{
		node:    env.Node,
		log:     cmp.Or(env.Log, slog.New(slog.DiscardHandler)),
		tracer:  env.Tracer,
		cipher:  cmp.Or(env.Cipher, fieldcrypt.New(nil)),
		methods: make(map[string]*operation),
		types:   make(map[uint32]*Operations),
		byArea:  make(map[access.Area]*Service),
	}

	env.API = API(t)
	env.Table = t
	env.Types = types

	for i := range types {
		if err := t.Add(env, &types[i]); err != nil {
			t.Close()
			return nil, err
		}
	}
	return t, nil
}

// Add opens the service of one more type and registers its operations. It must be called before the table serves
// requests. It returns an error if an operation is declared incorrectly, or if a method of the type's gRPC services has
// no operation.
func (t *Table) Add(env Env, typ *Type) error {
	if typ.Open == nil {
		return nil
	}

	env.Table = t
	s, err := typ.Open(env)
	if err != nil {
		return fmt.Errorf("open %s: %w", typ.name(), err)
	}

	t.addMu.Lock()
	defer t.addMu.Unlock()

	s.metrics = t.newMetrics
	t.newMetrics = nil

	t.services = append(t.services, s)
	if typ.isData() && typ.ID() != 0 {
		t.byArea[typ.Area] = s
	}

	ops := &Operations{
		Name: typ.State.Name, Area: typ.Area, table: t, id: typ.State.ID, state: typ.State,
		byNumber: make(map[uint32]*operation), names: make(map[uint32]string), customBatch: s.Batch,
	}

	for i := range typ.State.Ops {
		ops.levels[typ.State.Ops[i].Number] = typ.State.Ops[i].Level
	}

	if ops.id != 0 {
		t.types[uint32(ops.id)] = ops
	}

	byMethod := make(map[string]*operation, len(s.Ops))
	for _, op := range s.Ops {
		if byMethod[op.Method] != nil {
			return fmt.Errorf("%s has two operations %s", typ.name(), op.Method)
		}
		if op.Access < Read || op.Access > Admin {
			return fmt.Errorf("%s: operation %s has no Access", typ.name(), op.Method)
		}
		if op.Audit < Traffic || op.Audit > ConfigChange {
			return fmt.Errorf("%s: operation %s has no AuditClass", typ.name(), op.Method)
		}

		if op.Number != 0 {
			op.replay = max(op.replay, replayResponseOrCommands)
		}

		op.Level = max(op.Level, typ.level())
		o := &operation{Op: op, dataType: ops, rule: Rule{typ.Area, op.Access, op.scope}}
		o.returnsPage = op.Audit == DataRead // refined below if the operation has a gRPC method
		if o.rule.Area == "" {
			return fmt.Errorf("%s: operation %s has no Area", typ.name(), op.Method)
		}
		if op.scope == Public && op.http == nil {
			return fmt.Errorf("%s: operation %s cannot be public", typ.name(), op.Method)
		}

		t.all = append(t.all, o)
		byMethod[op.Method] = o

		if op.Number != 0 {
			if other := ops.byNumber[uint32(op.Number)]; other != nil {
				return fmt.Errorf("%s: %s and %s have number %d", typ.name(), other.Method, op.Method, op.Number)
			}
			ops.byNumber[uint32(op.Number)] = o
			ops.names[uint32(op.Number)] = snakeCase(op.Method)
		}
	}

	// Bind each gRPC method to the operation of the same name.
	for _, name := range typ.Services {
		methods, err := Methods(name)
		if err != nil {
			return err
		}

		for i := range methods.Len() {
			m := methods.Get(i)
			o := byMethod[string(m.Name())]
			if o == nil {
				return fmt.Errorf("%s has no operation for the method %s", typ.name(), m.FullName())
			}

			if o.newResponse, err = newMessage(m.Output().FullName()); err != nil {
				return err
			}

			o.returnsPage = isList(o.Audit, m.Output())
			o.fullName = "/" + string(name) + "/" + string(m.Name())
			o.retry = cmp.Or(o.retry, options.RetryOf(o.fullName))
			if o.stream != nil && o.retry.UsesKey() {
				o.retry.RejectsKey = "it is a stream"
			}
			t.methods[o.fullName] = o
		}
	}

	if s.Hook != nil {
		t.hook = s.Hook
	}

	// Recompute watched for the operations of all types, because the hook may be added after the types that it intercepts.
	for _, o := range t.all {
		o.watched.Store(t.hook != nil && t.hook.Intercepts(o.info()))
	}
	return nil
}

// name identifies the type in error messages about its declaration.
func (t *Type) name() string {
	if len(t.Services) > 0 {
		return string(t.Services[0])
	}
	return t.State.Name
}

// Methods returns the methods of a gRPC service.
func Methods(service protoreflect.FullName) (protoreflect.MethodDescriptors, error) {
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(service)
	if err != nil {
		return nil, fmt.Errorf("find the gRPC service %s: %w", service, err)
	}

	s, ok := d.(protoreflect.ServiceDescriptor)
	if !ok {
		return nil, fmt.Errorf("%s is not a gRPC service", service)
	}
	return s.Methods(), nil
}

// newMessage returns a constructor for the protobuf message with the given name.
func newMessage(name protoreflect.FullName) (func() proto.Message, error) {
	t, err := protoregistry.GlobalTypes.FindMessageByName(name)
	if err != nil {
		return nil, fmt.Errorf("find the message %s: %w", name, err)
	}
	return func() proto.Message { return t.New().Interface() }, nil
}

// snakeCase converts a method name to the form used in metrics.
func snakeCase(name string) string {
	var b strings.Builder
	for i, r := range name {
		if unicode.IsUpper(r) && i > 0 {
			b.WriteByte('_')
		}
		b.WriteRune(unicode.ToLower(r))
	}
	return b.String()
}

// spanName returns the name of the operation in traces. The Method of an HTTP operation is its pattern.
func (o *operation) spanName() string {
	if o.http != nil {
		return o.Method
	}
	return string(o.rule.Area) + "." + o.Method
}

// SpanName returns the trace span name of an operation that Authorize has accepted.
func (ops *Operations) SpanName(number uint32) string { return ops.byNumber[number].spanName() }

// Services returns the open services, for access to their metrics and shutdown functions.
func (t *Table) Services() []*Service { return t.services }

// ServiceOf returns the service of a data type, or nil.
func (t *Table) ServiceOf(area access.Area) *Service { return t.byArea[area] }

// EngineOf returns the first Service.Engine in t that has type T.
func EngineOf[T any](t *Table) (none T, found bool) {
	for _, s := range t.services {
		if e, ok := s.Engine.(T); ok {
			return e, true
		}
	}
	return none, false
}

// Caps returns the shared capacity limits of all services.
func (t *Table) Caps() (caps []Cap) {
	for _, s := range t.services {
		caps = append(caps, s.Caps...)
	}
	return caps
}

// Close closes all services by running the functions passed to Env.OnClose. The services must no longer be in use.
func (t *Table) Close() {
	for _, cleanup := range slices.Backward(t.cleanups) {
		cleanup()
	}
}

// NewRequest returns an empty request message for a method, and the method's Op.Repair function, which may be nil.
func (t *Table) NewRequest(method string) (m proto.Message, repair func([]byte) []byte, err error) {
	o := t.methods[method]
	if o == nil || o.newRequest == nil {
		return nil, nil, noMethod(method)
	}
	return o.newRequest(), o.Repair, nil
}

// AreaOf returns the area of a method, or "" if there is no such method.
func (t *Table) AreaOf(method string) access.Area {
	if o := t.methods[method]; o != nil {
		return o.rule.Area
	}
	return ""
}

func noMethod(method string) error { return fsm.Errorf(fsm.NotFound, "no method %s", method) }

// Admit returns an error if every request from this client to the method would be denied, so that the client can be rejected
// before its request is read; see Rule.Admit. Errors have a gRPC status.
func (t *Table) Admit(ctx context.Context, method string) error {
	o := t.methods[method]
	if o == nil {
		return StatusOf(noMethod(method))
	}
	return StatusOf(o.reportDenial(ctx, nil, o.rule.Admit(access.From(ctx))))
}

// Call authorizes and executes a unary gRPC or REST request. method is the full gRPC name. Errors have a gRPC status.
func (t *Table) Call(ctx context.Context, method string, req proto.Message) (proto.Message, error) {
	o := t.methods[method]
	if o == nil {
		return nil, StatusOf(noMethod(method))
	}

	if err := CheckCredential(ctx); err != nil {
		return nil, StatusOf(err)
	}

	resp, err := o.call(ctx, req)
	if err != nil {
		return nil, StatusOf(err)
	}
	return resp, nil
}

func (o *operation) call(ctx context.Context, req proto.Message) (proto.Message, error) {
	return o.guard(ctx, req, func(ctx context.Context) (proto.Message, error) { return o.callOnce(ctx, req) })
}

// executeWithHook executes an authorized request through the hook.
func (o *operation) executeWithHook(ctx context.Context, req proto.Message) (proto.Message, error) {
	return o.around(ctx, req, func(ctx context.Context) (proto.Message, error) { return o.executeBudgeted(ctx, req) })
}

// execute runs an authorized unary gRPC or REST request, as opposed to an operation in a frame.
func (o *operation) execute(ctx context.Context, req proto.Message) (proto.Message, error) {
	if err := o.checkAvailable(); err != nil {
		return nil, err
	}
	if o.handle != nil {
		return o.handle(ctx, req)
	}

	step, err := o.plan(req, IdentityOf(ctx))
	if err != nil {
		return nil, err
	}

	if err := o.dataType.checkCommandLevel(step.call(o.dataType.id)); err != nil {
		return nil, err
	}

	if step.FastPath == nil {
		step.FastPath = func(d StepResult) (proto.Message, error) {
			if err := d.Err(); err != nil {
				return nil, err
			}
			resp := o.newResponse()
			return resp, codec.Unmarshal(d.Body, resp)
		}
	}

	return Run(ctx, o.dataType.table.node, step, o.dataType.id)
}

// checkAvailable returns an error if this node has no topology yet, or if some member of the cluster does not support the
// operation. A node never loses its topology, so the operation itself need not check for one.
func (o *operation) checkAvailable() error {
	if o.dataType.table.node.Topology() == nil {
		return ErrNoTopology
	}
	return o.checkLevel()
}

// checkLevel returns an error until all members of the cluster have the feature level of the operation.
func (o *operation) checkLevel() error {
	if o.Level > 0 && !AllHaveLevel(o.dataType.table.node, o.Level) {
		return fmt.Errorf("%w: %s", fsm.ErrTooNew, o.Method)
	}
	return nil
}

// checkCommandLevel returns fsm.ErrTooNew if some member of the cluster does not support a command yet. The shard checks this
// too, but it would reject the whole frame, including the other commands.
func (ops *Operations) checkCommandLevel(c fsm.Call) error {
	if level := ops.levels[c.Op]; level > 0 && c.Type == ops.id && !AllHaveLevel(ops.table.node, level) {
		return fsm.ErrTooNew
	}
	return nil
}

// Handlers returns the HTTP operations by their patterns.
func (t *Table) Handlers() map[string]Handler {
	handlers := make(map[string]Handler)
	for _, o := range t.all {
		if o.http == nil {
			continue
		}

		handlers[o.Method] = func(w http.ResponseWriter, r *http.Request) error {
			execute := func(ctx context.Context) (proto.Message, error) {
				if err := cmp.Or(o.checkLevel(), CheckKeyHeader(r.Header), o.checkKeyHeaders(ctx)); err != nil {
					return nil, err
				}
				return nil, o.http(w, r.WithContext(ctx))
			}

			_, err := o.guard(withKeyHeaders(r.Context(), r.Header), r, func(ctx context.Context) (proto.Message, error) {
				return o.around(ctx, r, execute)
			})
			return err
		}
	}

	return handlers
}

// IsPublic reports whether a public operation has exactly this pattern.
func (t *Table) IsPublic(pattern string) bool {
	return slices.ContainsFunc(t.all, func(o *operation) bool { return o.scope == Public && o.Method == pattern })
}

// Redeem verifies a ticket with the Service.Redeem function of an area and returns its principal. It returns
// ErrNoCredential if the area does not accept tickets.
func (t *Table) Redeem(ctx context.Context, area access.Area, ticket string) (*access.Principal, error) {
	if s := t.ServiceOf(area); s != nil && s.Redeem != nil {
		return s.Redeem(ctx, ticket)
	}
	return nil, ErrNoCredential
}

// Run executes a step outside a frame and returns its response. A query is read linearizably. A command is proposed
// through CallerOf with CallID number 1, so a request must not run two commands in the same shard this
// way: the shard would treat the second as a retry of the first. step.FastPath must not be nil.
func Run(ctx context.Context, n Node, step Step, typeID uint8) (proto.Message, error) {
	group := step.Shard
	if group == 0 {
		var err error
		if group, err = ShardAt(n, step.Slot); err != nil {
			return nil, err
		}
	}

	call := step.call(typeID)
	var d StepResult

	switch {
	case call.Op == 0:
		d.Code = fsm.Skipped
	case call.Op >= FirstQuery:
		results, applied, err := n.Query(ctx, group, []fsm.Call{call})
		if err != nil {
			return nil, err
		}
		d.Result = results[0]
		d.ExecutedAt = applied.Time
	default:
		out, err := CallerOf(ctx, n).Propose(ctx, group, CallID{Number: 1}, call)
		if err == nil {
			err = out.Err()
		}
		if err == nil && len(out.Results) != 1 {
			err = fmt.Errorf("got %d results for one call", len(out.Results))
		}
		if err != nil {
			return nil, err
		}
		d = StepResult{Result: out.Results[0], ExecutedAt: out.Time, Replayed: out.Replayed}
	}

	if step.needsSlowPath(d) {
		return step.SlowPath(ctx, d)
	}
	return step.FastPath(d)
}

// call returns the step's call, with Type defaulting to typeID.
func (s *Step) call(typeID uint8) fsm.Call {
	c := s.Call
	if c.Op != 0 && c.Type == 0 {
		c.Type = typeID
	}
	return c
}
