package chaos

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// defaultThinkTime is a client's mean pause between two steps. A step is one operation or a few related ones; see models.Caller.
const defaultThinkTime = 8 * time.Millisecond

// workload runs the clients of all data types during a history, and records their operations.
type workload struct {
	oldRules bool // the cluster starts below feature level fsm.RulesLevel; see models.Process.OldRules
	begin    time.Time
	history  *history.History
	clients  []*client.Client
	loads    models.Loads

	callers, steps atomic.Int64 // clients started and steps finished so far
}

// hastyPrefix is the name prefix of the clients that use hastyTimeout, which expires before a new leader can be elected. Their
// operations produce unknown outcomes, which are not counted as violations.
const (
	hastyPrefix  = "hasty-"
	hastyTimeout = 700 * time.Millisecond
)

// newWorkload connects the clients and prepares the cluster.
func newWorkload(c *Cluster, types []models.Type, oldRules bool) (*workload, error) {
	w := &workload{history: history.New(), oldRules: oldRules}
	for _, timeout := range []time.Duration{0, 0, hastyTimeout} {
		cl, err := c.Dial(timeout)
		if err != nil {
			return nil, err
		}
		w.clients = append(w.clients, cl)
	}

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	servers := &models.Servers{Listen: func() (net.Listener, error) { return net.Listen("tcp", c.net.ownAddr()+":0") }}
	c.t.Cleanup(func() { _ = servers.Close() })

	first := w.process("first", w.clients[0], nil)
	first.Serve = servers.Serve
	first.DialRedis = c.dialRedis

	for _, t := range types {
		if err := w.loads.Start(ctx, first, t, t.Chaos); err != nil {
			return nil, err
		}
	}

	w.begin = w.history.Start()
	return w, nil
}

// now returns the time since the beginning of the history.
func (w *workload) now() time.Duration { return time.Since(w.begin) }

// process returns a simulated client that calls the cluster through cl, with the timeout that cl was configured with.
func (w *workload) process(name string, cl *client.Client, rng *rand.Rand) *models.Process {
	return &models.Process{Name: name, Client: cl, Rand: rng, History: w.history, OldRules: w.oldRules}
}

// awaitSteps waits until the clients have taken n more steps each on average, but no longer than recoveryTimeout.
func (w *workload) awaitSteps(n int) {
	before := w.steps.Load()
	end := w.now() + recoveryTimeout
	for w.steps.Load()-before < int64(n)*w.callers.Load() && w.now() < end {
		time.Sleep(defaultThinkTime)
	}
}

// run runs all clients until ctx is done, and then waits for their last steps.
func (w *workload) run(ctx context.Context, plan *Plan) {
	var working sync.WaitGroup
	n := uint64(0)
	for loadIndex, load := range w.loads {
		for _, caller := range load.Callers() {
			n++
			w.callers.Add(1)

			cl, name := w.clients[n%uint64(len(w.clients))], fmt.Sprint("p", n)
			if cl == w.clients[2] {
				name = hastyPrefix + name
			}

			proc := w.process(name, cl, rand.New(rand.NewPCG(plan.Seed, n)))
			working.Go(func() {
				for ctx.Err() == nil {
					_ = caller.Step(proc) // the history records errors
					w.steps.Add(1)
					think := cmp.Or(plan.ThinkTime, defaultThinkTime)
					if plan.BalanceTypes {
						think = w.loads.Pace(loadIndex, w.history.Counts(), think)
					}
					_ = sleep.For(ctx, time.Duration(proc.Rand.ExpFloat64()*float64(think))) // the loop condition handles cancellation
				}
			})
		}
	}
	working.Wait()
}
