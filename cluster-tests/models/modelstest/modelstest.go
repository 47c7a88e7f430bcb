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

// Pair is one shard, executed by the state machine and by the model.
//
// There are two state machines. One stays open and caches rows. The other is opened again for each entry and caches almost
// nothing. If the data type depends on anything that it does not store, their results, events or states differ.
type Pair struct {
	Model *models.Shard
	// Now is the time of the next entry.
	Now fsm.Time
	// Events has the events of the last entry.
	Events []fsm.Event
	// Describe formats a result for error messages. If it is nil, the bytes are printed.
	Describe func(op uint8, body []byte) any

	t           Fatal
	of          models.Type
	checked     fsm.Type
	reg, small  *fsm.Registry
	store, copy *fsmtest.Memory
	machine     *fsm.Machine
	seq         uint64 // of the last frame that Do sent
}

// Fatal is a *testing.T or a *rapid.T.
type Fatal interface {
	Fatal(args ...any)
	Fatalf(format string, args ...any)
}

// New returns an empty shard.
func New(t Fatal, machine fsm.Type, model models.Type) *Pair {
	p := &Pair{
		t: t, of: model, checked: machine, store: fsmtest.NewMemory(), copy: fsmtest.NewMemory(),
		Model: models.NewShard([]models.Type{model}, 1), Now: 1_700_000_000_123,
	}

	var err error
	if p.reg, err = fsm.New(machine); err != nil {
		t.Fatal(err)
	}

	p.small = p.reg.WithMemory(1)
	if p.machine, err = fsm.Open(p.reg, p.store); err != nil {
		t.Fatal(err)
	}
	return p
}

// Apply executes an entry and compares the results. It returns the commands of the frames that were not rejected.
func (p *Pair) Apply(e fsm.Entry) (done []models.Execution) {
	e.Time = p.Now
	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep {
		e.Level = fsm.Level
	}

	data := e.Append(nil)
	index := p.Model.Index + 1
	log := []fsm.LogEntry{{Index: index, Term: 1, Data: data}}
	outs, err := p.machine.Apply(log)
	if err != nil {
		p.t.Fatalf("apply: %v", err)
	}

	if again := p.reopened(log); !reflect.DeepEqual(outs, again) {
		p.t.Fatalf("entry %d at %d: got %+v; after a restart %+v", index, p.Now, outs, again)
	}

	p.Events = outs[0].Events
	if err := p.Model.Apply(index, data); err != nil {
		p.t.Fatalf("model: %v", err)
	}

	for i, f := range e.Frames {
		done = append(done, p.compare(&f, &outs[0].Frames[i])...)
	}
	return done
}

// reopened opens the second state machine, applies entries to it and stores the result.
func (p *Pair) reopened(log []fsm.LogEntry) []fsm.Outcome {
	m, err := fsm.Open(p.small, p.copy)
	if err != nil {
		p.t.Fatalf("open: %v", err)
	}

	outs, err := m.Apply(log)
	if err == nil {
		err = m.Flush()
	}
	if err != nil {
		p.t.Fatalf("apply after a restart: %v", err)
	}
	return outs
}

// Do executes a command in an entry of its own.
func (p *Pair) Do(op uint8, body []byte) fsm.Result {
	p.seq++
	return p.Apply(fsm.Entry{Frames: []fsm.Frame{{
		Client: [16]byte{1}, Seq: p.seq, AckUpTo: p.seq - 1, Deadline: p.Now + 10_000, Calls: []fsm.Call{{Type: p.of.ID, Op: op, Body: body}},
	}}})[0].Result
}

// Read executes a query. The responses from memory and from the store must be equal.
func (p *Pair) Read(op uint8, body []byte) fsm.Result {
	calls := []fsm.Call{{Type: p.of.ID, Op: op, Body: body}}
	want, _, err := p.reg.Query(p.copy.View(), calls)
	if err != nil {
		p.t.Fatalf("query: %v", err)
	}

	for range 2 { // the first response may come from the store, the second one comes from memory
		if !p.reg.Point(calls) {
			break
		}
		if got, _, err := p.machine.Query(calls); err != nil || !reflect.DeepEqual(got, want) {
			p.t.Fatalf("query %d at %d: the machine returns %v, %v; the store %v", op, p.Now, got, err, want)
		}
	}
	return want[0]
}

// Check compares the stored states of both state machines, and their number of rows with that of the model.
func (p *Pair) Check() {
	if err := p.machine.Flush(); err != nil {
		p.t.Fatalf("flush: %v", err)
	}
	if !p.store.Equal(p.copy) {
		p.t.Fatalf("at %d the state differs after a restart:\n%x\n%x", p.Now, p.store.Keys, p.copy.Keys)
	}

	if p.checked.Check != nil {
		if err := p.checked.Check(p.store.View(), p.machine.Applied().Time); err != nil {
			p.t.Fatalf("at %d: %v", p.Now, err)
		}
	}

	rows := 0
	for key := range p.store.Keys {
		if key[0] == p.of.ID {
			rows++
		}
	}

	if want := p.Model.Rows()[p.of.ID]; rows != want {
		p.t.Fatalf("the state machine stores %d rows, the model %d", rows, want)
	}
}

// Drain lets time pass until all rows that can expire have expired. It returns the number of rows that are left.
func (p *Pair) Drain() (left int) {
	for i := 0; p.machine.NextExpiry() != 0; i++ {
		if i > 1000 {
			p.t.Fatalf("rows still expire at %d", p.machine.NextExpiry())
		}
		p.Now = max(p.Now, p.machine.NextExpiry())
		p.Apply(fsm.Entry{Kind: fsm.Sweep})
	}

	p.Check()
	return p.Model.Rows()[p.of.ID]
}

func (p *Pair) compare(f *fsm.Frame, out *fsm.FrameOutcome) []models.Execution {
	done := p.Model.Done(models.FrameID{Client: f.Client, Seq: f.Seq})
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
		p.same(x.Call, out.Results[i], x.Result)
	}
	return done
}

func (p *Pair) same(call fsm.Call, got, want fsm.Result) {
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

// query compares the responses to a query.
func (p *Pair) query(op uint8, body []byte, request proto.Message) {
	result := p.Read(op, body)
	in := &history.Op{Input: models.Request{Type: p.of.Name, Op: op, Message: request}}

	want, ok := p.Model.Of(in).Query(p.Model.Now, in)
	if !ok {
		p.t.Fatalf("the model cannot evaluate query %d", op)
	}

	p.same(fsm.Call{Type: p.of.ID, Op: op}, result, want)
}

// Messages compares a type whose requests are protobuf messages with its model, using random requests and pauses. draw
// returns a request and the number of its operation. Requests with few different keys find the most bugs.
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
				p.query(op, body, request)
				continue
			}
			p.Do(op, body)
		}

		p.Check()
	})
}
