package rules

import (
	"cmp"
	"context"
	"encoding/json"
	"net/url"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// Deps holds the dependencies of a Runner.
type Deps struct {
	Databases *database.Set
	Files     *Files
	Receivers *Receivers
	Store     *store.Store
	Writer    *ingest.Writer
}

// Runner evaluates the rule groups that belong to the shards that this node leads. It starts no goroutine until a rule file exists.
type Runner struct {
	Deps
	node serve.Node
	// engine has its own concurrency slots, so that dashboards cannot delay alerts.
	engine      *query.Engine
	externalURL *url.URL

	evaluations, messages *prometheus.CounterVec
	skipped               prometheus.Counter
}

// Start returns a Runner, which runs until the node closes.
func Start(env serve.Env, parts Deps) *Runner {
	const concurrency = 2
	r := &Runner{Deps: parts, node: env.Node}
	r.engine = query.New(env, parts.Databases, parts.Store, "the queries of metric rules", concurrency)
	base, _ := url.Parse(env.Web.PublicURL) // validated at startup
	r.externalURL = cmp.Or(base, new(url.URL))

	r.evaluations = env.NewCounterVec("holdfast_metrics_rule_evaluations_total", "Evaluations of rules on this node.", "outcome", "ok", "failed")
	r.messages = env.NewCounterVec("holdfast_metrics_alert_messages_total",
		"Attempts of this node to send alerts to a receiver.", "outcome", "ok", "failed")
	r.skipped = env.NewCounter("holdfast_metrics_skipped_ticks_total",
		"Evaluations of groups that were left out, because they were more than ten minutes late.")

	env.OnClose(leaderjob.Start(context.Background(), env.Node, FileSettings.Name, time.Second, r.runAsLeader))
	return r
}

// HealthIssues implements serve.Service.HealthIssues.
func (r *Runner) HealthIssues() []serve.HealthIssue { return r.engine.Limiter.HealthIssues() }

// read loads the stored state of a group. It returns an empty state if there is none.
func (r *Runner) read(ctx context.Context, partition []byte) (*State, error) {
	row, err := store.Do[state.Group](ctx, r.Store, machine.OpGroup, &state.Ref{Partition: partition})
	if err != nil || row.Tick == 0 {
		return &State{}, err
	}

	s := &State{Tick: row.Tick}
	text, err := r.Store.Decompress(row.State)
	if err == nil && json.Unmarshal(text, s) != nil {
		err = sample.ErrCorrupt
	}
	return s, err
}

// States returns the rule groups of a database, and the state of each.
func (r *Runner) States(ctx context.Context, d database.Database, meter store.Meter) ([]*Group, []*State, error) {
	if d.ID == nil {
		return nil, nil, nil
	}

	const concurrency, copies = 8, 4
	groups := r.Files.groupsIn(container.Children(r.Files.settings.All(), d.Name))
	states, err := calls.Map(ctx, concurrency, groups, func(ctx context.Context, g *Group) (*State, error) {
		s, err := r.read(ctx, d.GroupPartition(g.stored.Id, g.Name))
		s.addGroupErrors(g, serve.Now(r.node).UnixMilli())

		size := 0
		for _, a := range s.Alerts {
			size += copies * a.size()
		}
		return s, cmp.Or(err, meter(size))
	})
	return groups, states, err
}
