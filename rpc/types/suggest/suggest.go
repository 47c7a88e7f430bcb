// Package suggest is the service for autocomplete. Package index manages the settings, package copies keeps the phrases in the
// node's memory, and package rank computes suggestions from them.
package suggest

import (
	"cmp"
	"context"
	"errors"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/internal/bytesize"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/pages"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/copies"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
)

// Area is the grant area for autocomplete. Grants in it refer to indexes by name.
const Area = index.Area

// The patterns of the routes for browsers.
const (
	completeRoute    = "GET /api/v1/suggest/{index}"
	openSearchRoute  = "GET /api/v1/suggest/{index}/opensearch"
	descriptionRoute = "GET /api/v1/suggest/{index}/opensearch.xml"
	eventsRoute      = "POST /api/v1/suggest/{index}/events"
)

// Type declares the data type.
var Type = serve.Type{
	Area:     Area,
	Title:    "autocomplete",
	HasSend:  true,
	State:    machine.Type(),
	Services: []protoreflect.FullName{"holdfast.suggest.v1.Suggest"},
	Routes: []serve.Route{
		{Pattern: completeRoute, Ticket: true, TicketOptional: true},
		{Pattern: openSearchRoute, Ticket: true, TicketOptional: true},
		{Pattern: descriptionRoute, Ticket: true, TicketOptional: true},
		{Pattern: eventsRoute, Ticket: true},
	},
	Settings: []serve.AnySettingKind{index.Settings, index.RuleSettings, keySettings},
	Options:  func() serve.Options { return new(Options) },
	Open:     open,
}

// Options are a node's settings for autocomplete.
type Options struct {
	// Memory limits the in-memory copies of all indexes. 0 means a quarter of the node's memory.
	Memory bytesize.Size
}

// AddFlags implements serve.Options.
func (o *Options) AddFlags(f *pflag.FlagSet) {
	f.Var(&o.Memory, "suggest-memory", "memory for the indexes of autocomplete, which is also the size of the largest one; about 150 bytes for each phrase (default a quarter of --memory)")
}

// Check implements serve.Options.
func (o *Options) Check() error {
	if o.Memory != 0 && o.Memory < 1<<20 {
		return errors.New("--suggest-memory must be at least 1MiB")
	}
	return nil
}

// Listeners implements serve.Options.
func (*Options) Listeners() []serve.Listener { return nil }

type service struct {
	quotas    quota.Tracker
	env       serve.Env
	indexes   *index.Set
	copies    *copies.Set
	tickets   *ticket.Keeper
	collector *pages.Batcher[*state.Report]
	users     userCache

	// byOutcome counts the queries with each outcome.
	byOutcome [numOutcomes]prometheus.Counter
	events    *prometheus.CounterVec
}

func open(env serve.Env) (_ *serve.Service, err error) {
	const memoryInTests = 1 << 30
	s := &service{env: env, collector: pages.New(env.Node, encodeReports)}
	env.OnClose(s.collector.Close)

	if s.indexes, err = index.Open(env); err != nil {
		return nil, err
	}

	if s.tickets, err = ticket.NewKeeper(env, keySettings); err != nil {
		return nil, err
	}

	memory := cmp.Or(int(serve.OptionsOf(env, func() *Options { return new(Options) }).Memory), cmp.Or(env.Memory, memoryInTests)/4)
	s.copies = copies.New(env, s.indexes, int64(memory))
	env.OnClose(s.copies.Close)
	s.declareMetrics()

	return &serve.Service{
		Ops: s.ops(), Redeem: s.redeem,
		HealthIssues: s.copies.HealthIssues, Caps: append(s.indexes.Caps(), s.copies.Cap()), RotateSigningKey: s.tickets.Rotate,
		UserData: s.userData(),
	}, nil
}

// The outcomes of queries.
const (
	outcomeFound = iota
	outcomeEmpty
	outcomePartial
	outcomeUnavailable
	numOutcomes // the number of outcomes
)

func (s *service) declareMetrics() {
	queries := s.env.NewCounterVec("holdfast_suggest_queries_total", "Queries for suggestions on this node.", "outcome")
	for i, outcome := range [numOutcomes]string{"found", "empty", "partial", "unavailable"} {
		s.byOutcome[i] = queries.WithLabelValues(outcome)
	}

	s.events = s.env.NewCounterVec("holdfast_suggest_events_total",
		"Events that this node has stored, including repetitions.", "event", eventTypes...)
}

func (s *service) ops() []serve.Op {
	const getIndex, getRule = pb.Suggest_GetIndex_FullMethodName, pb.Suggest_GetRule_FullMethodName
	return []serve.Op{
		indexOp("Complete", serve.Read, serve.Traffic, s.complete),
		serve.HTTP(completeRoute, serve.Read, serve.Traffic, s.serveComplete).Public(),
		serve.HTTP(openSearchRoute, serve.Read, serve.Traffic, s.serveOpenSearch).Public(),
		serve.HTTP(descriptionRoute, serve.Read, serve.Traffic, s.serveDescription).Public(),

		indexOp("PutIndex", serve.Admin, serve.ConfigChange, s.putIndex).WithAuditDiff(getIndex),
		indexOp("GetIndex", serve.Read, serve.Traffic, s.indexes.Get),
		indexOp("DeleteIndex", serve.Admin, serve.ConfigChange, s.deleteIndex).WithAuditDiff(getIndex),
		serve.Handled("ListIndexes", 0, serve.Read, serve.Traffic, s.indexes.List).Filtered(),

		indexOp("PutPhrases", serve.Write, serve.Traffic, withIndex(s, s.putPhrases)).ReplaysCommands(),
		indexOp("DeletePhrases", serve.Write, serve.DataChange, withIndex(s, s.deletePhrases)).ReplaysCommands(),
		indexOp("Report", serve.Send, serve.Traffic, withIndex(s, s.report)).ReplaysCommands(),
		indexOp("GetStats", serve.Read, serve.Traffic, withIndex(s, s.stats)),

		indexOp("PutRule", serve.Admin, serve.ConfigChange, withIndex(s, s.putRule)).WithAuditDiff(getRule),
		indexOp("GetRule", serve.Read, serve.Traffic, s.indexes.GetRule),
		indexOp("DeleteRule", serve.Admin, serve.ConfigChange, withIndex(s, s.deleteRule)).WithAuditDiff(getRule),
		indexOp("ListRules", serve.Read, serve.Traffic, s.indexes.ListRules),

		indexOp("PutUser", serve.Write, serve.Traffic, withIndex(s, s.putUser)).ReplaysCommands(),
		indexOp("GetUser", serve.Read, serve.DataRead, withIndex(s, s.getUser)),
		indexOp("DeleteUser", serve.Write, serve.DataChange, withIndex(s, s.deleteUser)).ReplaysCommands(),
		indexOp("CreateTicket", serve.Write, serve.Traffic, withIndex(s, s.createTicket)),
	}
}

// request is a request message that contains an index name.
type request[Q any] interface {
	message[Q]
	GetIndex() string
}

type message[T any] interface {
	*T
	protoreflect.ProtoMessage
}

// indexOp declares an operation that requires role on the index named in its request.
func indexOp[Q, R any, PQ request[Q], PR message[R]](method string, role serve.Access, class serve.AuditClass, f func(context.Context, PQ) (PR, error)) serve.Op {
	return serve.On(serve.Handled(method, 0, role, class, f), func(q *Q) string { return PQ(q).GetIndex() })
}

// withIndex adapts f into a handler that first looks up the index named in the request.
func withIndex[Q interface{ GetIndex() string }, R any](s *service, f func(context.Context, index.Index, Q) (*R, error)) func(context.Context, Q) (*R, error) {
	return func(ctx context.Context, req Q) (*R, error) {
		x, err := s.indexes.Find(ctx, req.GetIndex())
		if err != nil {
			return nil, err
		}
		return f(ctx, x, req)
	}
}
