package sim

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
)

// opCost is the cost of one operation across three nodes and the SDK. None of it depends on the speed of the machine.
type opCost struct {
	// Measured with many callers, whose operations are batched into shared Raft log entries.
	allocations float64
	logBytes    float64
	reads       float64 // from Pebble: single keys and iterators
	writes      float64 // keys that reach Pebble
	// Measured with one caller.
	syncs    float64
	messages float64 // between nodes
}

// budgetedOp is an operation with an upper bound on its cost. The argument n of do is unique for each call.
type budgetedOp struct {
	name       string
	budget     opCost
	sequential bool // measure with a single caller instead of many concurrent ones
	do         func(ctx context.Context, n int) error
}

// budgets lists the main operations of each data type. Each budget is about 20% above the actual cost, which the test logs
// with -v. Before raising a budget, run make bench-against, and give the reason in the commit message.
func (o *operator) budgets() []budgetedOp {
	var tokens, codes sync.Map // session tokens and short codes, keyed by the n of the call that created them
	lookup := func(values *sync.Map, n int) string {
		value, _ := values.Load(n % budgetCallers)
		return value.(string)
	}

	_, err := o.sdk.Notifications().PutTemplate(context.Background(), "budget", notifications.TemplateConfig{
		Channels: []notifications.Channel{notifications.InApp}, Content: []notifications.Content{{Body: "Hello"}},
	})
	if err != nil {
		o.t.Fatal(err)
	}

	if _, err := o.sdk.Files().ConfigureSpace(context.Background(), "budget", files.SpaceConfig{}, nil); err != nil {
		o.t.Fatal(err)
	}

	return []budgetedOp{
		{name: "check a new client", budget: opCost{54, 97, 0.2, 7.2, 3.8, 5}, do: func(ctx context.Context, n int) error {
			return errorOf(o.check(ctx, fmt.Sprint("new-", n)))
		}},
		{name: "check a known client", budget: opCost{28, 97, 0.2, 0.5, 3.8, 5}, do: func(ctx context.Context, n int) error {
			return errorOf(o.check(ctx, fmt.Sprint("new-", n%budgetCallers)))
		}},
		{name: "add to a counter", budget: opCost{44, 66, 0.2, 0.5, 3.8, 5}, do: func(ctx context.Context, n int) error {
			return errorOf(o.sdk.Counters().Add(ctx, fmt.Sprint("counter-", n%budgetCallers), 1, nil))
		}},
		{name: "read a counter", budget: opCost{25, 1, 0.2, 0.1, 0.5, 5}, do: func(ctx context.Context, n int) error {
			return errorOf(o.sdk.Counters().Get(ctx, fmt.Sprint("counter-", n%budgetCallers)))
		}},
		{name: "create a session", budget: opCost{121, 350, 0.2, 11, 3.8, 5}, do: func(ctx context.Context, n int) error {
			s, err := o.sdk.Sessions().Create(ctx, fmt.Sprint("user-", n), nil)
			if err == nil {
				tokens.Store(n, s.Token)
			}
			return err
		}},
		{name: "validate a session", budget: opCost{32, 1, 0.2, 0.1, 0.5, 5}, do: func(ctx context.Context, n int) error {
			return errorOf(o.sdk.Sessions().Validate(ctx, lookup(&tokens, n), nil))
		}},
		{name: "create a link", budget: opCost{230, 180, 0.2, 14.5, 3.8, 5}, do: func(ctx context.Context, n int) error {
			l, err := o.sdk.Links().Create(ctx, fmt.Sprint("https://example.com/", n), nil)
			if err == nil {
				codes.Store(n, l.ShortCode)
			}
			return err
		}},
		{name: "resolve a link", budget: opCost{56, 1, 0.2, 0.1, 0.5, 5}, do: func(ctx context.Context, n int) error {
			return errorOf(o.sdk.Links().Get(ctx, lookup(&codes, n), nil))
		}},
		{name: "enqueue a task", budget: opCost{124, 455, 0.2, 7.3, 3.8, 5}, do: func(ctx context.Context, _ int) error {
			return errorOf(o.sdk.Queues().Enqueue(ctx, "budget", "", make([]byte, 100), nil))
		}},
		{name: "lease and complete a task", budget: opCost{258, 250, 0.2, 4, 7.4, 10}, do: func(ctx context.Context, _ int) error {
			tasks, err := o.sdk.Queues().Lease(ctx, "budget", &queues.LeaseOptions{Max: 1})
			if err != nil || len(tasks) != 1 {
				return fmt.Errorf("leased %d tasks: %w", len(tasks), err)
			}
			return errorOf(o.sdk.Queues().Complete(ctx, tasks[0]))
		}},
		{name: "schedule a notification", budget: opCost{460, 580, 3.6, 29, 7.4, 14.6}, do: func(ctx context.Context, n int) error {
			opts := &notifications.SendOptions{At: time.Now().Add(24 * time.Hour)}
			return errorOf(o.sdk.Notifications().Send(ctx, "budget", []string{fmt.Sprint("user-", n)}, opts))
		}},
		{name: "upload a small file", budget: opCost{7000, 2400, 12, 60, 22, 67}, sequential: true, do: func(ctx context.Context, _ int) error {
			return errorOf(o.sdk.Files().Space("budget").Upload(ctx, strings.NewReader("hello"), 5, nil))
		}},
		{name: "put a flag", budget: opCost{17600, 4200, 265, 95, 22, 62}, sequential: true, do: func(ctx context.Context, n int) error {
			return errorOf(o.sdk.Flags().Set("budget", nil).Put(ctx, fmt.Sprint("flag-", n), flags.Boolean(true), nil))
		}},
	}
}

func errorOf[T any](_ T, err error) error { return err }

const budgetCallers = 128

func TestMainOperationsStayWithinTheirBudgets(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // with more processors, batches (Raft log entries) are smaller
	operate(t, Options{Nodes: 3, Shards: 1, Checksum: time.Hour, NoPolling: true}, func(o *operator) {
		time.Sleep(10 * time.Second) // until leadership is stable
		for _, op := range o.budgets() {
			callers := budgetCallers
			if op.sequential {
				callers = 1
			}

			next := 0
			o.measureCost(op, &next, callers, 1) // opens streams and fills caches
			got := o.measureCost(op, &next, callers, 8)
			oneCaller := o.measureCost(op, &next, 1, 32)
			got.syncs = oneCaller.syncs
			got.messages = oneCaller.messages

			t.Logf("%s: %.1f", op.name, got)
			if over := got.overBudget(op.budget); over != "" {
				t.Errorf("%s costs too much: %s", op.name, over)
			}
		}
	})
}

// overBudget describes the costs that exceed the budget. It returns "" if there are none.
func (p opCost) overBudget(budget opCost) string {
	var over []string
	compare := func(name string, got, limit float64) {
		if got > limit {
			over = append(over, fmt.Sprintf("%.1f %s, but its budget is %g", got, name, limit))
		}
	}

	compare("allocations", p.allocations, budget.allocations)
	compare("bytes of logs", p.logBytes, budget.logBytes)
	compare("reads from Pebble", p.reads, budget.reads)
	compare("writes to Pebble", p.writes, budget.writes)
	compare("syncs", p.syncs, budget.syncs)
	compare("messages", p.messages, budget.messages)
	return strings.Join(over, "; ")
}

// measureCost runs op from concurrent callers, callsEach times per caller, and returns the average cost of a call. *next is the
// first unused call number, and is advanced past the calls made.
func (o *operator) measureCost(op budgetedOp, next *int, callers, callsEach int) opCost {
	o.flushReplicas()
	before := o.totalCost()

	var running sync.WaitGroup
	for range callers {
		first := *next
		*next += callsEach

		running.Go(func() {
			for n := first; n < first+callsEach; n++ {
				if err := op.do(o.t.Context(), n); err != nil {
					o.t.Errorf("%s: %v", op.name, err)
				}
			}
		})
	}
	running.Wait()

	o.flushReplicas()
	after := o.totalCost()
	calls := float64(callers * callsEach)
	return opCost{
		allocations: (after.allocations - before.allocations) / calls, logBytes: (after.logBytes - before.logBytes) / calls,
		reads: (after.reads - before.reads) / calls, writes: (after.writes - before.writes) / calls,
		syncs: (after.syncs - before.syncs) / calls, messages: (after.messages - before.messages) / calls,
	}
}

// flushReplicas waits until all replicas have applied the log, and makes them flush their changed rows from memory to Pebble.
func (o *operator) flushReplicas() {
	leader, _ := o.leader(1).running().Node.Group(1)
	last := leader.Applied().Index
	leader.ProposeNoop() // replicating the no-op sends the latest commit index to the followers

	for _, s := range o.list() {
		g, _ := s.running().Node.Group(1)
		o.must(g.WaitApplied(o.t.Context(), last))
		view, err := g.View()
		o.must(err)
		o.must(view.Close())
	}
}

// totalCost returns the resources that the cluster has used since it started.
func (o *operator) totalCost() (sum opCost) {
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	sum.allocations, sum.messages = float64(memory.Mallocs), float64(o.net.Sent(peerPort).Messages)

	for _, s := range o.list() {
		syncs, logBytes := s.currentDisk().LogStats()
		sum.syncs += float64(syncs)
		sum.logBytes += float64(logBytes)

		for group := range uint32(2) {
			g, _ := s.running().Node.Group(group)
			status := g.Status()
			sum.reads += float64(status.Reads)
			sum.writes += float64(status.Writes)
		}
	}

	return sum
}
