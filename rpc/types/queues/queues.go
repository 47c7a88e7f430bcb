// Package queues serves task queues. It validates requests, converts them to the commands of package fsm/types/queues, and lets
// workers wait for tasks.
package queues

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/reflect/protoreflect"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues/leader"
	"github.com/holdfastdb/holdfast/rpc/types/queues/restjson"
)

// Type declares the data type.
var Type = serve.Type{
	Area:       access.Queues,
	Title:      "task queues",
	HasSend:    true,
	NoUserData: "the payloads of tasks are opaque",
	State:      queues.Type(),
	Services: []protoreflect.FullName{
		"holdfast.queues.v1.Tasks",
		"holdfast.queues.v1.Queues",
		"holdfast.queues.v1.Workflows",
		"holdfast.queues.v1.Schedules",
	},
	JSON:    restjson.Codec{},
	Metrics: []serve.MetricFamily{{Prefix: "holdfast_queue_", Label: "queue", Shared: func(queue string) bool { return queue == otherQueues }}},
	Open:    open,

	PausesOnRestore: true,
}

// leadershipCheckInterval is how often the node checks which shards it leads. A long poll can trigger an immediate check.
const leadershipCheckInterval = 250 * time.Millisecond

// Engine implements the task queue API on a node.
type Engine struct {
	// Table holds all API operations of the node. Protocol adapters use it to authorize and audit their commands.
	Table *serve.Table

	node     serve.Node
	log      *slog.Logger
	limits   limitspb.LimitsClient
	draining <-chan struct{}
	runTimes *prometheus.HistogramVec

	ctx             context.Context // cancelled when the service is closed
	work            sync.WaitGroup
	checkLeadership sleep.Wakeup // triggers an early leadership check
	waiterSets      sync.Map     // shard id → *waiters.Set, for the shards that this node leads
	polls           tenant.Semaphore
	usage           *usageCache
	scheduleCache   scheduleCache
}

// EngineOf returns the engine of a node, or nil if the node does not serve task queues.
func EngineOf(local serve.Local) *Engine {
	e, _ := serve.EngineOf[*Engine](local.Table)
	return e
}

func open(env serve.Env) (*serve.Service, error) {
	ctx, cancel := context.WithCancel(context.Background())
	e := &Engine{
		node: env.Node, log: env.Log, limits: limitspb.NewLimitsClient(env.API), draining: env.Draining,
		Table: env.Table, runTimes: newRunTimes(), ctx: ctx, checkLeadership: sleep.NewWakeup(),
	}

	e.polls.Max, e.usage, e.scheduleCache.names = maxPolls, newUsageCache(ctx, e), make(map[string]bool)
	e.work.Go(e.usage.reads.Wait)
	ops := slices.Concat(e.taskOps(), e.queueOps(), e.workflowOps(), e.scheduleOps())
	e.node.HandleLeader(topicReady, e.serveReady)
	e.node.HandleLeader(topicFinished, e.serveFinished)
	e.node.HandleGather(topicEncrypted, e.serveEncrypted)
	env.Register(e.runTimes, newCollector(e))

	deliveries := leader.Config{Node: e.node, Log: e.log, Do: e.Do, QuotaReached: func(ctx context.Context, queue string) bool {
		return e.usage.checkQuota(ctx, queue) != nil
	}}

	e.work.Go(func() {
		leaderjob.WhileLeading(ctx, e.node, leaderjob.Options{Interval: leadershipCheckInterval, Wake: e.checkLeadership}, e.wakeWaiters, deliveries.Run)
	})
	env.OnClose(func() {
		cancel()
		e.work.Wait()
	})

	return &serve.Service{
		Ops: ops, Engine: e, Caps: e.caps(), Effects: e.effects, HealthIssues: e.healthIssues, PausedWork: e.pausedWork,
		RatePolicyUsers: e.ratePolicyUsers,
	}, nil
}
