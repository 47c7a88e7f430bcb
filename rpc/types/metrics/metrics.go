// Package metrics implements the time series service. Subpackage receive decodes samples, package ingest stores them, and package
// leader compacts and downsamples them. Packages query and promapi serve queries, and package rules evaluates recording and alerting
// rules.
package metrics

import (
	"context"
	"net/http"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/leader"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/promapi"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/receive"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/rules"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// Area is the access control area for metrics. Grants in this area apply to databases.
const Area = database.Area

var ingestRoutes = []string{receive.WriteRoute, receive.OTLPRoute, receive.TextRoute}

// Type declares the data type.
var Type = serve.Type{
	Area:            Area,
	Title:           "metrics",
	HasSend:         true,
	NoUserData:      "the labels of series are opaque",
	State:           machine.Type(),
	Services:        []protoreflect.FullName{"holdfast.metrics.v1.Metrics"},
	Transfers:       slices.Concat(ingestRoutes, promapi.Patterns()),
	IngestEndpoints: ingestRoutes,
	Settings:        []serve.AnySettingKind{database.Settings, database.Classes, rules.FileSettings, rules.ReceiverSettings},
	Open:            open,
}

// maxConcurrentQueries is the number of client queries that a node runs concurrently.
const maxConcurrentQueries = 4

type service struct {
	rules.Deps
	node     serve.Node
	engine   *query.Engine
	receiver *receive.Receiver
	leader   *leader.Leader
	runner   *rules.Runner
}

func open(env serve.Env) (_ *serve.Service, err error) {
	s := &service{node: env.Node}
	if s.Store, err = store.Open(env); err != nil {
		return nil, err
	}
	if s.Databases, err = database.Open(env, s.Store.Blobs.HasBucket()); err != nil {
		return nil, err
	}
	if s.Files, err = rules.OpenFiles(env, s.Databases); err != nil {
		return nil, err
	}
	if s.Receivers, err = rules.OpenReceivers(env); err != nil {
		return nil, err
	}

	s.Writer = ingest.New(env, s.Databases, s.Store)
	s.engine, s.receiver = query.New(env, s.Databases, s.Store, "PromQL queries", maxConcurrentQueries), receive.New(env, s.Databases, s.Writer)
	s.leader, s.runner = leader.Start(env, s.Databases, s.Store), rules.Start(env, s.Deps)

	return &serve.Service{
		Ops:          slices.Concat(s.ops(), s.httpOps()),
		Caps:         append(s.Databases.Caps(), s.Files.Cap(), s.Receivers.Cap(), s.Writer.Cap(), s.engine.Limiter.Cap("metric_queries")),
		Effects:      s.effects,
		PausedWork:   s.Receivers.PausedWork,
		HealthIssues: s.healthIssues,
	}, nil
}

func (s *service) healthIssues() []serve.HealthIssue {
	return slices.Concat(s.Store.Blobs.HealthIssues(), s.engine.Limiter.HealthIssues(), s.runner.HealthIssues())
}

func (s *service) effects(_ context.Context, by func(author string) bool) ([]serve.Effect, error) {
	return append(s.Files.Effects(by), s.Receivers.Effects(by)...), nil
}

func (s *service) ops() []serve.Op {
	const getClass, getRules, getReceiver = pb.Metrics_GetClass_FullMethodName, pb.Metrics_GetRules_FullMethodName, pb.Metrics_GetReceiver_FullMethodName
	return []serve.Op{
		inDatabase("Push", serve.Send, serve.Traffic, s.receiver.Push),
		inDatabase("Query", serve.Read, serve.Traffic, s.query),
		inDatabase("ListAlerts", serve.Read, serve.Traffic, s.listAlerts),

		serve.Handled("ListDatabases", 0, serve.Read, serve.Traffic, s.Databases.List).Filtered(),
		inDatabase("PutDatabase", serve.Admin, serve.ConfigChange, s.Databases.Put).WithAuditDiff(pb.Metrics_GetDatabase_FullMethodName).Since(fsm.IsolationLevel),
		inDatabase("GetDatabase", serve.Read, serve.Traffic, s.Databases.Get).Since(fsm.IsolationLevel),
		inDatabase("GetUsage", serve.Read, serve.Traffic, s.usage).Since(fsm.IsolationLevel),
		serve.OnAll(serve.Handled("DeleteDatabase", 0, serve.Admin, serve.ConfigChange, s.deleteDatabase), namedDatabase[pb.DeleteMetricDatabaseRequest]).Filtered(),
		inDatabase("ListMetrics", serve.Read, serve.Traffic, s.listMetrics),
		inDatabase("DeleteMetric", serve.Admin, serve.DataChange, s.deleteMetric).ReplaysCommands(),
		inDatabase("Fold", serve.Write, serve.Traffic, s.compact),
		inDatabase("PutMetadata", serve.Write, serve.DataChange, s.putMetadata),

		inDatabase("PutClass", serve.Admin, serve.ConfigChange, s.Databases.PutClass).WithAuditDiff(getClass),
		inDatabase("GetClass", serve.Read, serve.Traffic, s.Databases.GetClass),
		inDatabase("DeleteClass", serve.Admin, serve.ConfigChange, s.Databases.DeleteClass).WithAuditDiff(getClass),
		inDatabase("ListClasses", serve.Read, serve.Traffic, s.Databases.ListClasses),

		inDatabase("PutRules", serve.Admin, serve.ConfigChange, s.putRules).WithAuditDiff(getRules),
		inDatabase("GetRules", serve.Read, serve.Traffic, s.Files.Get),
		inDatabase("DeleteRules", serve.Admin, serve.ConfigChange, s.Files.Delete).WithAuditDiff(getRules),
		inDatabase("ListRules", serve.Read, serve.Traffic, s.Files.List),

		serve.Handled("PutReceiver", 0, serve.Admin, serve.ConfigChange, withDatabase(serve.Admin, s.Receivers.Put)).WithAuditDiff(getReceiver),
		serve.Handled("GetReceiver", 0, serve.Admin, serve.Traffic, s.Receivers.Get),
		serve.Handled("DeleteReceiver", 0, serve.Admin, serve.ConfigChange, s.Receivers.Delete).WithAuditDiff(getReceiver),
		serve.Handled("ListReceivers", 0, serve.Admin, serve.Traffic, s.Receivers.List),
	}
}

func (s *service) httpOps() []serve.Op {
	ops := []serve.Op{
		serve.HTTP(receive.WriteRoute, serve.Send, serve.Traffic, s.receiver.Write).HonorsKey(),
		serve.HTTP(receive.OTLPRoute, serve.Send, serve.Traffic, s.receiver.OTLP).HonorsKey(),
		serve.HTTP(receive.TextRoute, serve.Send, serve.Traffic, s.receiver.Text).HonorsKey(),
	}

	api := &promapi.API{Databases: s.Databases, Engine: s.engine, Rules: s.runner}
	for _, pattern := range promapi.Patterns() {
		ops = append(ops, serve.HTTP(pattern, serve.Read, serve.Traffic, api.Handler(pattern)).ReadOnly())
	}

	for i, op := range ops {
		named := func(r *http.Request) []string { return tenant.NonEmpty(r.Header.Values(pb.HeaderDatabase)...) }
		ops[i] = serve.OnAll(op, named).Filtered().WithPlainNames()
	}
	return ops
}

// request is a request message that has a database field.
type request[Q any] interface {
	*Q
	proto.Message
	GetDatabase() string
}

type response[R any] interface {
	*R
	proto.Message
}

// inDatabase declares an operation on one database. Before f runs, the request's database is resolved and authorized.
func inDatabase[Q, R any, PQ request[Q], PR response[R]](method string, role serve.Access, class serve.AuditClass, f func(context.Context, PQ) (PR, error)) serve.Op {
	return serve.OnAll(serve.Handled(method, 0, role, class, withDatabase(role, f)), namedDatabase[Q, PQ]).Filtered()
}

// namedDatabase returns the database in a request, if it names one.
func namedDatabase[Q any, PQ request[Q]](req *Q) []string {
	return tenant.NonEmpty(PQ(req).GetDatabase())
}

// withDatabase wraps f so that, before f runs, the database name is resolved, authorized and stored in the request's database field.
func withDatabase[Q, R any, PQ request[Q]](role serve.Access, f func(context.Context, PQ) (R, error)) func(context.Context, PQ) (R, error) {
	return func(ctx context.Context, req PQ) (none R, _ error) {
		name, err := database.Resolve(ctx, role, req.GetDatabase())
		if err != nil {
			return none, err
		}

		m := req.ProtoReflect()
		m.Set(m.Descriptor().Fields().ByName("database"), protoreflect.ValueOfString(name))
		return f(ctx, req)
	}
}
