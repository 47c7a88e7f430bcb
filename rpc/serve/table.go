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

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Table holds the operations of all data types on a node and executes them.
type Table struct {
	node    Node
	tracer  *tracing.Tracer
	log     *slog.Logger
	methods map[string]*operation // by full gRPC name: /package.Service/Method
	types   map[uint32]*Operations
	all     []*operation
	hook    Hook
	opened  []*Service
	byArea  map[access.Area]*Service // of the data types
	adding  sync.RWMutex             // held by Add while it changes methods, which Env.API may already read
}

// operation is an Op with its data type.
type operation struct {
	Op
	of       *Operations
	rule     Rule
	fullName string      // in gRPC
	list     bool        // see isList
	watched  atomic.Bool // by the hook
}

// Operations are the operations of one data type, by their numbers in frames.
type Operations struct {
	// Name is the label of the data type in metrics.
	Name string
	Area access.Area

	table   *Table
	id      uint8
	state   fsm.Type
	ops     map[uint32]*operation
	names   map[uint32]string
	levels  [256]int // feature levels of the commands, by their number in the log
	batch   func(int, Batch) Batch
	redeem  func(context.Context, string) (*access.Principal, error)
	batches sync.Pool // of *steps
}

// Open opens the services of all data types.
func Open(env Env, types ...Type) (*Table, error) {
	t := &Table{node: env.Node, log: cmp.Or(env.Log, slog.New(slog.DiscardHandler)), tracer: env.Tracer, methods: make(map[string]*operation), types: make(map[uint32]*Operations)}
	t.byArea = make(map[access.Area]*Service)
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

// Add opens the service of another data type. It returns an error if the operations do not match the methods of its
// gRPC services.
func (t *Table) Add(env Env, typ *Type) error {
	if typ.Open == nil {
		return nil
	}

	env.Table = t
	s, err := typ.Open(env)
	if err != nil {
		return fmt.Errorf("open %s: %w", typ.name(), err)
	}

	t.adding.Lock()
	defer t.adding.Unlock()

	t.opened = append(t.opened, s)
	if typ.isData() && typ.ID() != 0 {
		t.byArea[typ.Area] = s
	}

	f := &Operations{
		Name: typ.State.Name, Area: typ.Area, table: t, id: typ.State.ID, state: typ.State,
		ops: make(map[uint32]*operation), names: make(map[uint32]string), batch: s.Batch, redeem: s.Redeem,
	}

	for i := range typ.State.Ops {
		f.levels[typ.State.Ops[i].Number] = typ.State.Ops[i].Level
	}

	if f.id != 0 {
		t.types[uint32(f.id)] = f
	}

	rows := make(map[string]*operation, len(s.Ops))
	for _, op := range s.Ops {
		if rows[op.Method] != nil {
			return fmt.Errorf("%s has two operations %s", typ.name(), op.Method)
		}
		if op.Access < Read || op.Access > Admin {
			return fmt.Errorf("%s: operation %s has no Access", typ.name(), op.Method)
		}
		if op.Audit < Traffic || op.Audit > ConfigChange {
			return fmt.Errorf("%s: operation %s has no AuditClass", typ.name(), op.Method)
		}

		op.Level = max(op.Level, typ.level())
		o := &operation{Op: op, of: f, rule: Rule{cmp.Or(op.area, typ.Area), op.Access, op.scope}}
		o.list = op.Audit == DataRead // unless its method shows otherwise
		if o.rule.Area == "" {
			return fmt.Errorf("%s: operation %s has no Area", typ.name(), op.Method)
		}
		if op.scope == Public && op.http == nil {
			return fmt.Errorf("%s: operation %s cannot be public", typ.name(), op.Method)
		}

		t.all = append(t.all, o)
		rows[op.Method] = o

		if op.Number != 0 {
			if other := f.ops[uint32(op.Number)]; other != nil {
				return fmt.Errorf("%s: %s and %s have number %d", typ.name(), other.Method, op.Method, op.Number)
			}
			f.ops[uint32(op.Number)], f.names[uint32(op.Number)] = o, snakeCase(op.Method)
		}
	}

	for _, name := range typ.Services {
		methods, err := Methods(name)
		if err != nil {
			return err
		}

		for i := range methods.Len() {
			m := methods.Get(i)
			o := rows[string(m.Name())]
			if o == nil {
				return fmt.Errorf("%s has no operation for the method %s", typ.name(), m.FullName())
			}

			if o.answer, err = newMessage(m.Output().FullName()); err != nil {
				return err
			}

			o.list = isList(o.Audit, m.Output())
			o.fullName = "/" + string(name) + "/" + string(m.Name())
			t.methods[o.fullName] = o
		}
	}

	if s.Hook != nil {
		t.hook = s.Hook
	}

	for _, o := range t.all {
		o.watched.Store(t.hook != nil && t.hook.Watches(o.info()))
	}
	return nil
}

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

// SpanName returns the name in traces of an operation that Authorize has accepted.
func (f *Operations) SpanName(number uint32) string { return f.ops[number].spanName() }

// Services returns the opened services, which may have metrics and functions for shutdown.
func (t *Table) Services() []*Service { return t.opened }

// ServiceOf returns the service of a data type, or nil.
func (t *Table) ServiceOf(area access.Area) *Service { return t.byArea[area] }

// Caps returns the caps of all services.
func (t *Table) Caps() (caps []Cap) {
	for _, s := range t.opened {
		caps = append(caps, s.Caps...)
	}
	return caps
}

// Close closes all services. They must no longer be in use.
func (t *Table) Close() {
	for _, s := range t.opened {
		if s.Close != nil {
			s.Close()
		}
	}
}

// Request returns an empty request for a method, and a function that repairs requests that cannot be decoded, or nil.
func (t *Table) Request(method string) (m proto.Message, repair func([]byte) []byte, err error) {
	o := t.methods[method]
	if o == nil || o.request == nil {
		return nil, nil, noMethod(method)
	}
	return o.request(), o.Repair, nil
}

// AreaOf returns the area of a method, or "" if there is no such method.
func (t *Table) AreaOf(method string) access.Area {
	if o := t.methods[method]; o != nil {
		return o.rule.Area
	}
	return ""
}

func noMethod(method string) error { return fsm.Errorf(fsm.NotFound, "no method %s", method) }

// Admit returns an error with a gRPC status if the caller may not use a method, whatever the request is.
func (t *Table) Admit(ctx context.Context, method string) error {
	o := t.methods[method]
	if o == nil {
		return StatusOf(noMethod(method))
	}
	return StatusOf(o.report(ctx, nil, o.rule.Admit(access.From(ctx))))
}

// Call executes a method for gRPC or REST. Errors have a gRPC status.
func (t *Table) Call(ctx context.Context, method string, q proto.Message) (proto.Message, error) {
	o := t.methods[method]
	if o == nil {
		return nil, StatusOf(noMethod(method))
	}

	if err := CheckValid(ctx); err != nil {
		return nil, StatusOf(err)
	}

	r, err := o.call(ctx, q)
	if err != nil {
		return nil, StatusOf(err)
	}
	return r, nil
}

func (o *operation) call(ctx context.Context, q proto.Message) (proto.Message, error) {
	return o.guard(ctx, q, func(ctx context.Context) (proto.Message, error) { return o.executeWithin(ctx, q) })
}

func (o *operation) execute(ctx context.Context, q proto.Message) (proto.Message, error) {
	if err := o.known(); err != nil {
		return nil, err
	}
	if o.handle != nil {
		return o.handle(ctx, q)
	}

	step, err := o.plan(q, WhoOf(ctx))
	if err != nil {
		return nil, err
	}

	if err := o.of.known(step.call(o.of.id)); err != nil {
		return nil, err
	}

	if step.Finish == nil {
		step.Finish = func(d Done) (proto.Message, error) {
			if err := d.Err(); err != nil {
				return nil, err
			}
			r := o.answer()
			return r, codec.Unmarshal(d.Body, r)
		}
	}

	return Run(ctx, o.of.table.node, q, step, o.of.id)
}

// known returns an error if a member of the cluster does not know the operation yet, or if this node does not know
// the members. Only operations on the cluster itself may run without a topology.
func (o *operation) known() error {
	if o.rule.Area != access.Cluster && o.of.table.node.Topology() == nil {
		return ErrNoTopology
	}
	return o.checkLevel()
}

// checkLevel returns an error until all members of the cluster have the feature level of the operation.
func (o *operation) checkLevel() error {
	if o.Level > 0 && !AllHaveLevel(o.of.table.node, o.Level) {
		return fmt.Errorf("%w: %s", fsm.ErrTooNew, o.Method)
	}
	return nil
}

// known returns an error if a member of the cluster does not know the command yet. The shard would return it too, but
// would refuse all other commands of the frame as well.
func (f *Operations) known(c fsm.Call) error {
	if level := f.levels[c.Op]; level > 0 && c.Type == f.id && !AllHaveLevel(f.table.node, level) {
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
			_, err := o.guard(r.Context(), r, func(ctx context.Context) (proto.Message, error) {
				if err := o.checkLevel(); err != nil {
					return nil, err
				}
				return nil, o.http(w, r.WithContext(ctx))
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

// Redeem returns the principal of a ticket for the routes of an area.
func (t *Table) Redeem(ctx context.Context, area access.Area, ticket string) (*access.Principal, error) {
	for _, typ := range t.types {
		if typ.Area == area && typ.redeem != nil {
			return typ.redeem(ctx, ticket)
		}
	}
	return nil, ErrNoCredential
}

// Run executes the step of a plain call.
func Run(ctx context.Context, n Node, q proto.Message, step Step, typeID uint8) (proto.Message, error) {
	group := step.Shard
	if group == 0 {
		var err error
		if group, err = ShardAt(n, step.Slot); err != nil {
			return nil, err
		}
	}

	call := step.call(typeID)
	var d Done

	switch {
	case call.Op == 0:
		d.Code = fsm.Skipped
	case call.Op >= FirstQuery:
		results, applied, err := n.Query(ctx, group, []fsm.Call{call})
		if err != nil {
			return nil, err
		}
		d.Result = results[0]
		d.At = applied.Time
	default:
		c, err := CallerOf(ctx, n, q)
		if err != nil {
			return nil, err
		}

		out, err := c.Propose(ctx, group, CallID{Number: 1}, call)
		if err == nil {
			err = out.Err()
		}
		if err == nil && len(out.Results) != 1 {
			err = fmt.Errorf("got %d results for one call", len(out.Results))
		}
		if err != nil {
			return nil, err
		}
		d = Done{Result: out.Results[0], At: out.Time, Replayed: out.Replayed}
	}

	if step.later(d) {
		return step.Complete(ctx, d)
	}
	return step.Finish(d)
}

// call returns the step's call with its type set.
func (s *Step) call(typeID uint8) fsm.Call {
	c := s.Call
	if c.Op != 0 && c.Type == 0 {
		c.Type = typeID
	}
	return c
}
