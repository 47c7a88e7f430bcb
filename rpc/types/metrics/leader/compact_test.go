package leader

import (
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

type pacedNode struct {
	serve.Node
	pacer sleep.Pacer
}

func (n *pacedNode) Pacer() *sleep.Pacer { return &n.pacer }

func TestOnlyRoutineCompactionsYieldToSlowCalls(t *testing.T) {
	for _, test := range []struct {
		name      string
		job       job
		wantPause bool
	}{
		{"routine", job{metric: &state.Metric{OpenWeight: machine.CompactionThreshold}}, true},
		{"a client waits", job{metric: &state.Metric{}, isRequested: true}, false},
		{"the metric is behind", job{metric: &state.Metric{OpenWeight: 3 * machine.CompactionThreshold}}, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				node := &pacedNode{}
				j := test.job
				j.Leader = &Leader{node: node, memory: semaphore.NewWeighted(machine.CompactionThreshold)}

				var paused time.Duration
				err := j.withMemory(t.Context(), 1, func() error {
					pause := j.throttle(t.Context())
					time.Sleep(10 * time.Millisecond)
					node.pacer.Observe(time.Second)

					begin := time.Now()
					pause()
					paused = time.Since(begin)
					return nil
				})
				if err != nil {
					t.Fatal(err)
				}

				if (paused > 0) != test.wantPause {
					t.Errorf("the job paused for %v; want a pause: %t", paused, test.wantPause)
				}
			})
		})
	}
}
