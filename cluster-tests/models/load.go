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

// Load is what test clients do with one data type in one history. Types that need more also implement Preparer,
// Refuser, Presser, Finisher, Judge, Excuser or Sequencer. The methods of these interfaces get the operations of all
// types.
type Load interface {
	// Callers returns the callers. They work concurrently until the history ends. The steps of the first one must
	// succeed while a majority is available.
	Callers() []Caller
}

// RealCallers is how many callers a load needs with real processes. There, each step waits for disks, and fewer callers
// could not keep up with the other loads.
const RealCallers = 4

// Caller is a client that does one step after another.
type Caller struct {
	// Reads is set if the caller changes nothing.
	Reads bool
	// Step does one operation, or several that belong together, and returns the error of the last one.
	Step func(by *Process) error
}

// Preparer is for loads that need something in the cluster before the callers start, such as policies.
type Preparer interface {
	Prepare(ctx context.Context, by *Process) error
}

// Refuser is for loads with operations that may fail even though a majority is available and the client waits long
// enough.
type Refuser interface {
	MayFail(op *history.Op) bool
}

// Presser is for loads that can overload a shard.
type Presser interface {
	// Press does one operation on a key of the shard. All callers of Press share that key. The history does not record
	// it.
	Press(ctx context.Context, cl *client.Client, shard uint32)
}

// Finisher is for loads that compare the cluster's final state with the history, such as the sums of counters.
type Finisher interface {
	// Finish is called when the cluster is healthy again and all callers have ended.
	Finish(ctx context.Context, by *Process) Judged
}

// Judge is for types whose answers can be checked without the logs, from the history alone.
type Judge interface {
	Judge(ops []history.Op, at ShardTimes) Judged
}

// Excuser is for types whose models cannot answer every query; see Model.Query.
type Excuser interface {
	// Unclear returns how many of the queries in unclear the model should have been able to answer.
	Unclear(ops []history.Op, unclear []*history.Op) int
}

// Sequencer is for types that porcupine can check for linearizability, one key at a time.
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
	// Until reports whether an operation makes it impossible to check those after it. Nil if none does.
	Until func(op *history.Op) bool
}

// Process is one caller in the history. It does one operation at a time.
type Process struct {
	Name    string
	Client  *client.Client
	Rand    *rand.Rand
	History *history.History
	// Patience draws how long to wait for an answer. If it is nil, the SDK decides.
	Patience func(*rand.Rand) time.Duration
	// OldRules means that the cluster begins below fsm.RulesLevel. Checks without the log must then allow the rules of both levels.
	OldRules bool

	// Serve starts an HTTP server that the nodes can reach, until the history is closed. It is only for Preparer.
	Serve func(http.Handler) (url string, _ error)

	helpers []*Process // see Together
}

// Do calls the cluster and records the operation in the history.
func (p *Process) Do(in history.Input, call func(ctx context.Context) (any, error)) error {
	var trace client.Trace
	ctx := client.WithTrace(context.Background(), &trace)

	if p.Patience != nil {
		patient, cancel := context.WithTimeout(ctx, p.Patience(p.Rand))
		defer cancel()
		ctx = patient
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
