// Package monitor serves the diagnostic data that nodes keep in memory: recent metrics, slow calls, settings and profiles. None of
// it needs a leader, so it works even while the cluster is unavailable.
package monitor

import (
	"context"
	"runtime/trace"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/operations/monitor/history"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// gatherTimeout is how long an API call waits for other nodes. It is short enough for the call to return within 500 ms.
const gatherTimeout = 400 * time.Millisecond

// Topics of the calls between nodes.
const (
	topicMetrics = "monitor/metrics"
	topicInspect = "monitor/inspect"
	topicProfile = "monitor/profile"
)

// Options configures the service.
type Options struct {
	// History enables periodic sampling of the node's metrics in a background goroutine.
	History bool
	// Settings are the settings of the process. They must not contain secrets.
	Settings []*pb.NodeSetting
	// Recorder supplies the "flight" profile, an execution trace of the recent past. It may be nil. The caller starts and stops it.
	Recorder *trace.FlightRecorder
}

// Sources are the parts of a node that the service reports on.
type Sources struct {
	Version string
	Metrics prometheus.Gatherer
	Slow    *SlowCalls
}

// Type declares the service.
func Type(o Options, from Sources) serve.Type {
	return serve.Type{
		Area:     access.Cluster,
		Services: []protoreflect.FullName{"holdfast.monitor.v1.Monitor"},
		Open:     func(env serve.Env) (*serve.Service, error) { return open(env, o, from), nil },
	}
}

type service struct {
	node      serve.Node
	types     serve.Types
	options   Options
	sources   Sources
	started   time.Time
	draining  <-chan struct{}
	history   history.History
	profiling atomic.Bool
}

func open(env serve.Env, o Options, from Sources) *serve.Service {
	s := &service{node: env.Node, types: env.Types, options: o, sources: from, started: time.Now(), draining: env.Draining}
	s.node.HandleGather(topicMetrics, s.handleMetrics)
	s.node.HandleGather(topicInspect, s.handleInspect)
	s.node.HandleGather(topicProfile, s.handleProfile)

	ctx, cancel := context.WithCancel(context.Background())
	var work sync.WaitGroup
	if o.History {
		work.Go(func() { s.sample(ctx) })
	}

	stop := func() {
		cancel()
		work.Wait()
	}
	env.OnClose(stop)

	return &serve.Service{
		Ops: []serve.Op{
			serve.Handled("QueryMetrics", 0, serve.Read, serve.Traffic, s.QueryMetrics).InAnyArea(),
			serve.Handled("Inspect", 0, serve.Admin, serve.DataRead, s.Inspect),
			serve.Handled("Profile", 0, serve.Admin, serve.DataRead, s.Profile),
		},
		BeforeShutdown: func(context.Context) { stop() }, // stop sampling before the sampled services are closed
	}
}

// sample fills the history. All nodes sample at the same times, so that their values can be added up.
func (s *service) sample(ctx context.Context) {
	for {
		next := time.Now().Round(history.Interval).Add(history.Interval)
		if sleep.For(ctx, time.Until(next)) != nil {
			return
		}

		at := time.Now()
		families, _ := s.sources.Metrics.Gather() // on error, Gather still returns the metrics that it could collect
		s.history.Add(at, families)
	}
}

// gather calls all members and passes each response to handle. It returns the names of the members that sent no usable response.
func (s *service) gather(ctx context.Context, topic string, request []byte, handle func(node string, resp []byte) error) (unresponsive []string) {
	ctx, cancel := context.WithTimeout(ctx, gatherTimeout)
	defer cancel()
	return serve.GatherEach(ctx, s.node, topic, request, handle)
}
