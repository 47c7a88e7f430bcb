package models

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Load is the workload of one data type in one history. A Load may also implement Preparer, FailureAllower, Overloader,
// Finisher, Judge, Excuser or Sequencer. The methods of those interfaces receive the operations of all data types.
type Load interface {
	// Callers returns the workload's clients, which run concurrently until the history ends. The first client's steps must
	// succeed whenever a quorum is available.
	Callers() []Caller
}

// RealCallers is the number of clients that a workload needs against real processes. Each step then waits for real disks,
// and fewer clients could not keep up with the other workloads.
const RealCallers = 4

// Caller is a test client that runs one step at a time.
type Caller struct {
	// Reads is set if the client is read-only.
	Reads bool
	// Step does one operation, or several that belong together, and returns the error of the last one.
	Step func(by *Process) error
}

// Preparer is implemented by workloads that must set something up, such as policies, before their clients start.
type Preparer interface {
	Prepare(ctx context.Context, by *Process) error
}

// FailureAllower is implemented by workloads whose operations may fail even though a quorum is available and the client
// waits long enough.
type FailureAllower interface {
	MayFail(op *history.Op) bool
}

// Overloader is implemented by workloads that can overload a shard.
type Overloader interface {
	// Press runs one operation on a hot key of the shard, which all callers of Press share. The operation is not recorded in
	// the history.
	Press(ctx context.Context, cl *client.Client, shard uint32)
}

// Finisher is implemented by workloads that compare the cluster's final state, such as counter totals, with the history.
type Finisher interface {
	// Finish is called once the cluster is healthy again and all clients have stopped.
	Finish(ctx context.Context, by *Process) Judged
}

// Judge is implemented by workloads whose responses can be checked from the history alone, without the logs.
type Judge interface {
	Judge(ops []history.Op, at ShardTimes) Judged
}

// Excuser is implemented by workloads whose model cannot evaluate every query; see Model.Query.
type Excuser interface {
	// Unclear returns how many of the queries in unclear the model should have been able to evaluate.
	Unclear(ops []history.Op, unclear []*history.Op) int
}

// Sequencer is implemented by workloads that porcupine can check for linearizability, one key at a time.
type Sequencer interface {
	Sequences() Sequences
}

// ShardTimes returns the earliest and the latest possible shard time at a moment of the history. It is nil if they are
// unknown.
type ShardTimes func(time.Duration) (earliest, latest fsm.Time)

// Sequences describes how porcupine checks the operations on single keys, using only what clients saw.
type Sequences struct {
	// Key returns the key of an operation, and false to skip it. Operations on different keys must be independent.
	Key func(op *history.Op) (key string, ok bool)
	// Model returns a model whose inputs are the operations of the key. It returns false if they cannot be checked.
	Model func(key string, ops []*history.Op) (m porcupine.Model, ok bool)
	// Until reports whether an operation makes all later ones on its key impossible to check. It may be nil.
	Until func(op *history.Op) bool
}

// Process is one logical client in the history. It has at most one operation in flight.
type Process struct {
	Name    string
	Client  *client.Client
	Rand    *rand.Rand
	History *history.History
	// Patience returns a random timeout for a call. If it is nil, the SDK's default applies.
	Patience func(*rand.Rand) time.Duration
	// OldRules means that the cluster begins below fsm.RulesLevel. Checks without the log must then allow the rules of both levels.
	OldRules bool

	// Serve starts an HTTP server that the nodes can reach and that runs until the history ends. It is set only during
	// Prepare.
	Serve func(http.Handler) (url string, _ error)

	helpers []*Process // see Together
}

// Do calls the cluster and records the operation in the history.
func (p *Process) Do(in history.Input, call func(ctx context.Context) (any, error)) error {
	var trace client.Trace
	ctx := client.WithTrace(context.Background(), &trace)

	if p.Patience != nil {
		timeoutCtx, cancel := context.WithTimeout(ctx, p.Patience(p.Rand))
		defer cancel()
		ctx = timeoutCtx
	}

	pending := p.History.Begin(p.Name, in)
	out, err := call(ctx)
	pending.End(out, trace, err)
	return err
}

// Together calls step n times concurrently, each with a process of its own, and returns the first error. The SDK packs
// their operations into few frames.
func (p *Process) Together(n int, step func(by *Process, i int) error) error {
	for i := len(p.helpers); i < n; i++ {
		helper := *p
		helper.Name, helper.Rand, helper.helpers = fmt.Sprint(p.Name, ".", i), rand.New(rand.NewPCG(p.Rand.Uint64(), 0)), nil
		p.helpers = append(p.helpers, &helper)
	}

	errs := make([]error, n)
	var working sync.WaitGroup
	for i := range n {
		working.Go(func() { errs[i] = step(p.helpers[i], i) })
	}
	working.Wait()
	return cmp.Or(errs...)
}
