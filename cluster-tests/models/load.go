package models

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Load is the workload of one data type in one history. A Load may also implement Preparer, FailureAllower, Overloader,
// Finisher, Judge, UnverifiableCounter or Sequencer. The methods of those interfaces receive the operations of all data types.
type Load interface {
	// Callers returns the workload's clients, which run concurrently until the history ends. The first client's steps must
	// succeed whenever a quorum is available.
	Callers() []Caller
}

// ChaosCallers is the number of clients that a workload needs in the chaos tests, which run real processes. Every step
// there waits for a real disk, so a workload with fewer clients would contribute too few of the history's operations.
const ChaosCallers = 4

// Caller is a test client that runs one step at a time.
type Caller struct {
	// ReadOnly is set if the client's steps never write.
	ReadOnly bool
	// Step runs one operation, or several related ones, and returns the error of the last one.
	Step func(proc *Process) error
}

// Preparer is implemented by workloads that must set something up, such as policies, before their clients start.
type Preparer interface {
	Prepare(ctx context.Context, proc *Process) error
}

// FailureAllower is implemented by workloads whose operations may fail even though a quorum is available and the client
// waits long enough.
type FailureAllower interface {
	MayFail(op *history.Op) bool
}

// Overloader is implemented by workloads that can overload a shard.
type Overloader interface {
	// HitHotKey runs one operation on a hot key in the given shard. All concurrent calls use the same key. The operation is not
	// recorded in the history.
	HitHotKey(ctx context.Context, cl *client.Client, shard uint32)
}

// Finisher is implemented by workloads that compare the cluster's final state, such as counter totals, with the history.
type Finisher interface {
	// Finish is called once the cluster is healthy again and all clients have stopped.
	Finish(ctx context.Context, proc *Process) CheckResult
}

// Judge is implemented by workloads whose responses can be checked from the history alone, without the logs.
type Judge interface {
	// Judge checks the completed history against the data type's guarantees.
	Judge(ops []history.Op, at ShardTimes) CheckResult
}

// UnverifiableCounter is implemented by workloads whose model cannot evaluate every query; see Model.Query.
type UnverifiableCounter interface {
	// CountUnexpectedUnverifiable receives the queries that no model could evaluate, and returns how many of them this
	// workload's model should have been able to evaluate.
	CountUnexpectedUnverifiable(ops []history.Op, unverifiable []*history.Op) int
}

// Sequencer is implemented by workloads that porcupine can check for linearizability, one key at a time.
type Sequencer interface {
	Sequences() LinearizabilitySpec
}

// ShardTimes returns the earliest and the latest possible shard time at an offset from the start of the history. A nil
// ShardTimes means that these bounds are unknown.
type ShardTimes func(time.Duration) (earliest, latest fsm.Time)

// LinearizabilitySpec describes how porcupine checks the operations on single keys, using only what clients saw.
type LinearizabilitySpec struct {
	// Key returns the key of an operation, and false to skip it. Operations on different keys must be independent.
	Key func(op *history.Op) (key string, ok bool)
	// Model returns a model whose inputs are the operations of the key. It returns false if they cannot be checked.
	Model func(key string, ops []*history.Op) (m porcupine.Model, ok bool)
	// StopAt reports whether op makes all later operations on its key impossible to check. If StopAt is nil, no operation does.
	StopAt func(op *history.Op) bool
}

// Process is one logical client in the history. It has at most one operation in flight.
type Process struct {
	Name    string
	Client  *client.Client
	Rand    *rand.Rand
	History *history.History
	// CallTimeout returns a random timeout for a call. If it is nil, the SDK's default applies.
	CallTimeout func(*rand.Rand) time.Duration
	// OldRules means that the cluster starts at a feature level below fsm.RulesLevel, the level at which several data types
	// changed behaviour. Checks that do not read the log must then accept both the old and the new behaviour.
	OldRules bool

	// Serve starts an HTTP server that the nodes can reach and that runs until the history ends. It is set only during
	// Prepare.
	Serve func(http.Handler) (url string, _ error)
	// DialRedis connects to the Redis port of a node, whose number is taken modulo the number of nodes. It is set only during
	// Prepare, and may be called until the history ends.
	DialRedis func(ctx context.Context, node int) (net.Conn, error)

	children []*Process // child processes that Concurrently reuses across calls
}

// Do calls the cluster and records the operation in the history.
func (p *Process) Do(in history.Input, call func(ctx context.Context) (any, error)) error {
	var trace client.Trace
	ctx := client.WithTrace(context.Background(), &trace)

	if p.CallTimeout != nil {
		timeoutCtx, cancel := context.WithTimeout(ctx, p.CallTimeout(p.Rand))
		defer cancel()
		ctx = timeoutCtx
	}

	pending := p.History.Begin(p.Name, in)
	out, err := call(ctx)
	pending.End(out, trace, err)
	return err
}

// Concurrently calls step n times concurrently, each time with a separate child process, and returns the first error. Concurrent
// calls make the SDK batch several operations into one frame.
func (p *Process) Concurrently(n int, step func(proc *Process, i int) error) error {
	for i := len(p.children); i < n; i++ {
		child := *p
		child.Name, child.Rand, child.children = fmt.Sprint(p.Name, ".", i), rand.New(rand.NewPCG(p.Rand.Uint64(), 0)), nil
		p.children = append(p.children, &child)
	}

	errs := make([]error, n)
	var working sync.WaitGroup
	for i := range n {
		working.Go(func() { errs[i] = step(p.children[i], i) })
	}
	working.Wait()
	return cmp.Or(errs...)
}
