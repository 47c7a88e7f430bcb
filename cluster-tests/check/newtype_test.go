package check

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"
	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/modelstest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// This file adds a minimal data type with protobuf messages: a register in each shard whose value can only increase. It defines
// the state machine first, and then the model and workload that a real type would have under models/types.

const (
	registerID  = 200
	registerSet = 1
	registerGet = 64
)

// number wraps a protobuf message with the Decode and Append methods that package fsm requires.
type number struct{ wrapperspb.UInt32Value }

func (n *number) Decode(b []byte) error { return proto.Unmarshal(b, &n.UInt32Value) }

func (n *number) Append(dst []byte) []byte {
	b, err := proto.MarshalOptions{}.MarshalAppend(dst, &n.UInt32Value)
	if err != nil {
		panic(err)
	}
	return b
}

var registerKey = []byte("r")

func registerMachine() fsm.Type {
	return fsm.Type{ID: registerID, Name: "register", Ops: []fsm.Op{
		fsm.Command(registerSet, "set", func(tx *fsm.Tx, n *number) (*number, error) {
			var old number
			b, err := tx.Get(registerKey)
			if err == nil || errors.Is(err, kv.ErrNotFound) {
				err = old.Decode(b)
			}
			if err == nil && n.Value <= old.Value {
				err = fsm.Errorf(fsm.Conflict, "it is %d", old.Value)
			}
			if err == nil {
				tx.Set(registerKey, n.Append(nil))
			}
			return n, err
		}),
		fsm.QueryOp(registerGet, "get", func(v *fsm.View, n *number) (*number, error) {
			b, err := v.Get(registerKey)
			if errors.Is(err, kv.ErrNotFound) {
				err = fsm.Errorf(fsm.NotFound, "it was never set")
			}
			if err == nil {
				err = n.Decode(b)
			}
			return n, err
		}),
	}}
}

// registerModel is the reference model of one shard's register.
type registerModel struct {
	models.Messages
	models.Table[*wrapperspb.UInt32Value]
}

func newRegister() models.Model {
	m := &registerModel{}
	m.Messages = models.Messages{registerSet: models.On(m.set), registerGet: models.On(m.get)}
	return m
}

func (m *registerModel) set(at *models.ExecContext, n *wrapperspb.UInt32Value) (*wrapperspb.UInt32Value, error) {
	if old, _ := m.Get(at, "r"); n.Value <= old.GetValue() {
		return nil, fsm.Errorf(fsm.Conflict, "it is %d", old.GetValue())
	}
	m.Put(at, "r", n)
	return n, nil
}

func (m *registerModel) get(at *models.ExecContext, _ *emptypb.Empty) (*wrapperspb.UInt32Value, error) {
	n, ok := m.Get(at, "r")
	if !ok {
		return nil, fsm.Errorf(fsm.NotFound, "it was never set")
	}
	return n, nil
}

// registerLoad is the workload of the register type.
type registerLoad struct{}

func (registerLoad) Callers() []models.Caller {
	return []models.Caller{{Step: func(proc *models.Process) error {
		return models.Send(proc, "register", registerSet, wrapperspb.UInt32(1+proc.Rand.Uint32N(100)), setRegister)
	}}}
}

// setRegister stands in for an SDK method. It does not contact a cluster.
func setRegister(_ context.Context, n *wrapperspb.UInt32Value) (*wrapperspb.UInt32Value, error) {
	return n, nil
}

// Sequences implements models.Sequencer, which is only needed for porcupine.
func (registerLoad) Sequences() models.LinearizabilitySpec {
	return models.LinearizabilitySpec{
		Key: func(op *history.Op) (string, bool) {
			return fmt.Sprint("shard ", op.Trace.Shard), op.Input.DataType() == "register"
		},
		Model: func(string, []*history.Op) (porcupine.Model, bool) {
			return porcupine.Model{
				Init: func() any { return uint32(0) },
				Step: func(state, input, _ any) (bool, any) {
					op := input.(*history.Op)
					out, accepted := op.Output.(*wrapperspb.UInt32Value)
					if n, sets := op.Input.(models.Request).Message.(*wrapperspb.UInt32Value); !sets {
						return out.GetValue() == state, state
					} else if n.Value > state.(uint32) {
						return accepted, n.Value
					}
					return !accepted, state
				},
			}, true
		},
	}
}

// withRegister returns all data types plus the register. Adding a models.Type to this list is all that a new type needs.
func withRegister() []models.Type {
	load := func() models.Load { return registerLoad{} }
	return append(all.Types(), models.Type{Name: "register", ID: registerID, Model: newRegister, Sim: load, Chaos: load})
}

func TestRegisterModelMatchesStateMachine(t *testing.T) {
	modelstest.Messages(t, registerMachine(), withRegister()[len(all.Types())], func(t *rapid.T) (uint8, proto.Message) {
		if rapid.Bool().Draw(t, "reads") {
			return registerGet, &emptypb.Empty{}
		}
		return registerSet, wrapperspb.UInt32(rapid.Uint32Range(0, 50).Draw(t, "number"))
	})
}

// set and get are operations on the register of the world's shard, executed by the real state machine.
func (w *world) set(n uint32) {
	w.t.Helper()
	op := w.begin("", "")
	op.Input = models.Request{Type: "register", Op: registerSet, Message: wrapperspb.UInt32(n)}
	f := w.frame(fsm.Call{Type: registerID, Op: registerSet, Body: (&number{wrapperspb.UInt32Value{Value: n}}).Append(nil)})
	out := w.applyEntry(fsm.Entry{Frames: []fsm.Frame{f}}).Frames[0]
	op.Trace, op.Output = trace(out.Index, out.Time), w.response(out.Results[0])
	op.Trace.Seq = f.Seq
	w.ops = append(w.ops, op)
}

func (w *world) get() {
	w.t.Helper()
	op := w.begin("", "")
	op.Input = models.Request{Type: "register", Op: registerGet, Message: &emptypb.Empty{}}
	results, at, err := w.reg.Query(w.store.View(), []fsm.Call{{Type: registerID, Op: registerGet}})
	if err != nil {
		w.t.Fatal(err)
	}

	op.Trace, op.Output = trace(at.Index, at.Time), w.response(results[0])
	op.Trace.Query = true
	w.ops = append(w.ops, op)
}

// response returns what models.Send would record for a result.
func (w *world) response(r fsm.Result) any {
	if r.Code != fsm.OK {
		return models.Rejection{Code: r.Code}
	}

	n := &wrapperspb.UInt32Value{}
	if err := proto.Unmarshal(r.Body, n); err != nil {
		w.t.Fatal(err)
	}
	return n
}

// twoTypeWorld returns a history with operations of two data types in one log. The first and the last operation are rejected.
func twoTypeWorld(t *testing.T) *world {
	w := newWorld(t, registerMachine())
	w.get()

	for i := range uint32(4) {
		w.set(i + 1)
		w.check("a")
		w.get()
		w.peek("a")
	}

	w.set(1)
	return w
}

// All checks work for a new data type as soon as it is in the list of types, without changes in any other package.
func TestChecksSupportNewDataType(t *testing.T) {
	w := twoTypeWorld(t)
	sequences := registerLoad{}.Sequences()

	r := Replay(withRegister(), map[uint32][]Entry{testShard: w.log}, w.ops)
	if len(r.Violations) > 0 || r.Checked != 18 || r.Queries != 9 || r.Unverifiable != 0 || r.Rows[testShard][registerID] != 1 {
		t.Errorf("Replay() = %+v, want no violations, 18 checked, 9 queries, 0 unverifiable and 1 register row", r)
	}

	s := Porcupine(w.ops, Sampling{LinearizabilitySpec: sequences})
	if len(s.Violations) > 0 || s.Operations != 10 || s.Keys != 1 {
		t.Errorf("Porcupine() = %+v, want no violations, 10 operations and 1 key", s)
	}

	for _, test := range []struct {
		name, kind     string
		corrupt        func(w *world)
		porcupineFinds bool // porcupine finds it too
	}{
		{"a stale response", KindResult, func(w *world) { w.ops[11].Output = wrapperspb.UInt32(1) }, true},
		{"a query rejected wrongly", KindResult, func(w *world) { w.ops[11].Output = models.Rejection{Code: fsm.NotFound} }, true},
		{"a command rejected wrongly", KindResult, func(w *world) { w.ops[9].Output = models.Rejection{Code: fsm.Conflict} }, true},
		{"a rejection for another reason", KindResult, func(w *world) { w.ops[17].Output = models.Rejection{Code: fsm.NotFound} }, false},
		{"a response in place of a rejection", KindResult, func(w *world) { w.ops[17].Output = wrapperspb.UInt32(1) }, true},
		{"a response of another type", KindResult, func(w *world) { w.ops[9].Output = 3 }, true},
		{"an acknowledged operation that is not in the log", KindLost, func(w *world) { w.ops[9].Trace.Seq = 500 }, false},
		{"an order that contradicts real time", KindOrder, func(w *world) { w.ops[9].Return = w.ops[5].Call - 1; w.ops[9].Call = w.ops[5].Call - 2 }, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := twoTypeWorld(t)
			test.corrupt(w)
			requireViolations(t, Replay(withRegister(), map[uint32][]Entry{testShard: w.log}, w.ops).Violations, test.kind)
			if s := Porcupine(w.ops, Sampling{LinearizabilitySpec: sequences}); (len(s.Violations) > 0) != test.porcupineFinds {
				t.Errorf("Porcupine() violations = %v, want the opposite verdict", s.Violations)
			}
		})
	}
}

// Operations of a type that is not in the list are reported, not ignored.
func TestReplayReportsUnknownDataType(t *testing.T) {
	w := newWorld(t)
	w.check("a")
	op := w.begin("", "")
	op.Input = models.Request{Type: "register"}
	w.ops = append(w.ops, op)
	requireViolations(t, w.replay().Violations, KindLog)
}

// A history can record operations of any data type, and the saved file includes each operation's type name.
func TestHistoryRecordsAndSavesNewDataType(t *testing.T) {
	h := history.New()
	dir := t.TempDir()
	if err := (registerLoad{}).Callers()[0].Step(&models.Process{Name: "p", Rand: rand.New(rand.NewPCG(1, 1)), History: h}); err != nil {
		t.Fatal(err)
	}

	impatient := &models.Process{Name: "q", History: h, CallTimeout: func(*rand.Rand) time.Duration { return 0 }}
	send := func(ctx context.Context, n *wrapperspb.UInt32Value) (*wrapperspb.UInt32Value, error) {
		return n, ctx.Err()
	}
	if err := models.Send(impatient, "register", registerSet, wrapperspb.UInt32(1), send); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Send() with a zero timeout = %v, want %v", err, context.DeadlineExceeded)
	}

	rejected := func(context.Context, *wrapperspb.UInt32Value) (*wrapperspb.UInt32Value, error) {
		return nil, fmt.Errorf("it is 7: %w", client.ErrConflict)
	}
	if err := models.Send(impatient, "register", registerSet, wrapperspb.UInt32(1), rejected); err != nil {
		t.Errorf("Send() of a rejected request = %v, want nil", err)
	}

	ops := h.Ops()
	if len(ops) != 3 || ops[0].Outcome != history.Definite || ops[1].Outcome != history.Failed || ops[2].Output != (models.Rejection{Code: fsm.Conflict}) {
		t.Errorf("Ops() = %+v, want a success, a failure and a recorded Conflict rejection", ops)
	}

	if err := history.Save(dir, ops); err != nil {
		t.Fatal(err)
	}

	text, err := os.ReadFile(filepath.Join(dir, history.File))
	if err != nil {
		t.Fatal(err)
	}

	if want := `"type":"register","input":{"op":1,"message":{"value":`; strings.Count(string(text), "\n") != 3 || !strings.Contains(string(text), want) {
		t.Errorf("saved history should have 3 lines and contain %s, got %s", want, text)
	}
}
