// Package modelstest runs differential tests of a data type's state machine against its reference model. Both execute the
// same log and must return the same results.
package modelstest

import (
	"bytes"
	"reflect"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// Pair applies one shard's log to both the real state machine and the reference model, and compares them.
//
// Pair runs two instances of the state machine. One stays open and caches rows. The other simulates restarts: it is reopened
// for each entry and caches almost nothing. If the data type depends on state that it does not persist, the two instances
// produce different results, events or stored rows.
type Pair struct {
	Model *models.Shard
	// Now is the shard time at which the next log entry is applied.
	Now fsm.Time
	// Events holds the events that the last entry emitted.
	Events []fsm.Event
	// Describe formats a result for error messages. If it is nil, the bytes are printed.
	Describe func(op uint8, body []byte) any

	t                   TB
	modelType           models.Type
	machineType         fsm.Type
	reg, uncachedReg    *fsm.Registry        // uncachedReg has a minimal row cache
	store, restartStore *fsmtest.MemoryStore // store backs the long-lived state machine, restartStore the reopened one
	machine             *fsm.Machine         // the long-lived state machine
	seq                 uint64               // sequence number of the last frame that Do sent
}

// TB is the part of *testing.T and *rapid.T that a Pair needs to fail a test.
type TB interface {
	Fatal(args ...any)
	Fatalf(format string, args ...any)
}

// New returns a Pair for an empty shard.
func New(t TB, machine fsm.Type, model models.Type) *Pair {
	p := &Pair{
		t: t, modelType: model, machineType: machine, store: fsmtest.NewMemoryStore(), restartStore: fsmtest.NewMemoryStore(),
		Model: models.NewShard([]models.Type{model}, 1), Now: 1_700_000_000_123,
	}

	var err error
	if p.reg, err = fsm.New(machine); err != nil {
		t.Fatal(err)
	}

	p.uncachedReg = p.reg.WithBudget(fsm.Budget{Memory: 1})
	if p.machine, err = fsm.Open(p.reg, p.store); err != nil {
		t.Fatal(err)
	}
	return p
}

// Apply executes a log entry on both state machines and the model, and compares the results.
// It returns the commands of the frames that were not rejected.
func (p *Pair) Apply(e fsm.Entry) (done []models.Execution) {
	e.Time = p.Now
	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep {
		e.Level = fsm.Level
	}

	data := e.Append(nil)
	index := p.Model.Index + 1
	log := []fsm.LogEntry{{Index: index, Term: 1, Data: data}}
	outcomes, err := p.machine.Apply(log)
	if err != nil {
		p.t.Fatalf("apply: %v", err)
	}

	if afterRestart := p.applyAfterRestart(log); !reflect.DeepEqual(outcomes, afterRestart) {
		p.t.Fatalf("entry %d at %d: got %+v; after a restart %+v", index, p.Now, outcomes, afterRestart)
	}

	p.Events = outcomes[0].Events
	if err := p.Model.Apply(index, data); err != nil {
		p.t.Fatalf("model: %v", err)
	}

	for i, f := range e.Frames {
		done = append(done, p.compareFrame(&f, &outcomes[0].Frames[i])...)
	}
	return done
}

// applyAfterRestart reopens the second state machine, applies the entries and flushes the resulting state.
func (p *Pair) applyAfterRestart(log []fsm.LogEntry) []fsm.Outcome {
	m, err := fsm.Open(p.uncachedReg, p.restartStore)
	if err != nil {
		p.t.Fatalf("open: %v", err)
	}

	outcomes, err := m.Apply(log)
	if err == nil {
		err = m.Flush()
	}
	if err != nil {
		p.t.Fatalf("apply after a restart: %v", err)
	}
	return outcomes
}

// Do executes a command in an entry of its own.
func (p *Pair) Do(op uint8, body []byte) fsm.Result {
	p.seq++
	return p.Apply(fsm.Entry{Frames: []fsm.Frame{{
		Client: [16]byte{1}, Seq: p.seq, AckUpTo: p.seq - 1, Deadline: p.Now + 10_000, Calls: []fsm.Call{{Type: p.modelType.ID, Op: op, Body: body}},
	}}})[0].Result
}

// Read executes a query against the store. For a point query, it also checks that the long-lived state machine, which
// caches rows, returns the same response.
func (p *Pair) Read(op uint8, body []byte) fsm.Result {
	calls := []fsm.Call{{Type: p.modelType.ID, Op: op, Body: body}}
	want, _, err := p.reg.Query(p.restartStore.View(), calls)
	if err != nil {
		p.t.Fatalf("query: %v", err)
	}

	for range 2 { // the first response may come from the store, the second one comes from memory
		if !p.reg.AllPointQueries(calls) {
			break
		}
		if got, _, err := p.machine.Query(calls); err != nil || !reflect.DeepEqual(got, want) {
			p.t.Fatalf("query %d at %d: the machine returns %v, %v; the store %v", op, p.Now, got, err, want)
		}
	}
	return want[0]
}

// Check verifies that both state machines have stored the same state, that the state passes the data type's own consistency
// check, and that the row count matches the model's.
func (p *Pair) Check() {
	if err := p.machine.Flush(); err != nil {
		p.t.Fatalf("flush: %v", err)
	}
	if !p.store.Equal(p.restartStore) {
		p.t.Fatalf("at %d the state differs after a restart:\n%x\n%x", p.Now, p.store.Keys, p.restartStore.Keys)
	}

	if p.machineType.Check != nil {
		if err := p.machineType.Check(p.store.View(), p.machine.Applied().Time); err != nil {
			p.t.Fatalf("at %d: %v", p.Now, err)
		}
	}

	rows := 0
	for key := range p.store.Keys {
		if key[0] == p.modelType.ID {
			rows++
		}
	}

	if want := p.Model.Rows()[p.modelType.ID]; rows != want {
		p.t.Fatalf("the state machine stores %d rows, the model %d", rows, want)
	}
}

// Drain advances shard time until all rows that can expire have expired. It returns the number of rows that are left.
func (p *Pair) Drain() (left int) {
	for i := 0; p.machine.NextExpiry() != 0; i++ {
		if i > 1000 {
			p.t.Fatalf("rows still expire at %d", p.machine.NextExpiry())
		}
		p.Now = max(p.Now, p.machine.NextExpiry())
		p.Apply(fsm.Entry{Kind: fsm.Sweep})
	}

	p.Check()
	return p.Model.Rows()[p.modelType.ID]
}

// compareFrame checks the state machine's outcome for a frame against the model, and returns the frame's executed commands.
// It returns nil if the frame was rejected.
func (p *Pair) compareFrame(f *fsm.Frame, out *fsm.FrameOutcome) []models.Execution {
	done := p.Model.Executions(models.FrameID{Client: f.Client, Seq: f.Seq})
	if out.Code != fsm.OK {
		if len(done) > 0 && done[0].Index == p.Model.Index {
			p.t.Fatalf("frame %d: rejected with %s, executed by the model", f.Seq, out.Code)
		}
		return nil
	}

	if len(done) != len(out.Results) {
		p.t.Fatalf("frame %d: %d results, the model has %d", f.Seq, len(out.Results), len(done))
	}

	for i, x := range done {
		if x.Index != out.Index || x.Time != out.Time {
			p.t.Fatalf("executed at %d (%d), the model says %d (%d)", out.Index, out.Time, x.Index, x.Time)
		}
		p.requireSameResult(x.Call, out.Results[i], x.Result)
	}
	return done
}

// requireSameResult fails the test if the results differ. For rejections, only the codes are compared.
func (p *Pair) requireSameResult(call fsm.Call, got, want fsm.Result) {
	if got.Code == want.Code && (got.Code != fsm.OK || bytes.Equal(got.Body, want.Body)) {
		return
	}

	describe := p.Describe
	if describe == nil {
		describe = func(_ uint8, body []byte) any { return body }
	}

	p.t.Fatalf("operation %d of type %d at %d:\n%s %s\nthe model says\n%s %s", call.Op, call.Type, p.Now,
		got.Code, describe(call.Op, got.Body), want.Code, describe(call.Op, want.Body))
}

// compareQuery runs a query on the state machine and on the model, and fails the test if the results differ.
func (p *Pair) compareQuery(op uint8, body []byte, request proto.Message) {
	result := p.Read(op, body)
	in := &history.Op{Input: models.Request{Type: p.modelType.Name, Op: op, Message: request}}

	want, ok := p.Model.ModelFor(in).Query(p.Model.Now, in)
	if !ok {
		p.t.Fatalf("the model cannot evaluate query %d", op)
	}

	p.requireSameResult(fsm.Call{Type: p.modelType.ID, Op: op}, result, want)
}

// Messages runs a property test that compares a state machine with its model, for a type whose requests are protobuf messages.
// draw generates an operation number and a request. It should use few distinct keys, so that requests often interact.
func Messages(t *testing.T, machine fsm.Type, model models.Type, draw func(t *rapid.T) (op uint8, request proto.Message)) {
	queries := make(map[uint8]bool)
	for _, op := range machine.Ops {
		queries[op.Number] = op.Query
	}

	rapid.Check(t, func(t *rapid.T) {
		p := New(t, machine, model)
		for range rapid.IntRange(1, 100).Draw(t, "steps") {
			p.Now += fsm.Time(rapid.SampledFrom([]int64{0, 0, 1, 10, 1000, 60_000, 3_600_000, 100_000_000}).Draw(t, "pause"))
			if rapid.IntRange(0, 5).Draw(t, "sweep") == 0 {
				p.Apply(fsm.Entry{Kind: fsm.Sweep})
				continue
			}

			op, request := draw(t)
			body, err := proto.MarshalOptions{Deterministic: true}.Marshal(request)
			if err != nil {
				t.Fatal(err)
			}

			if queries[op] {
				p.compareQuery(op, body, request)
				continue
			}
			p.Do(op, body)
		}

		p.Check()
	})
}
