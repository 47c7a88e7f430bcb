package queues_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/storage"
)

// benchBatch is the number of tasks in a log entry of the benchmarks.
const benchBatch = 128

// diskMachine is the state machine of one replica with its real store, but without Raft.
type diskMachine struct {
	*fsm.Machine
	b       *testing.B
	enqueue []fsm.Call
	entry   []byte
}

func newDiskMachine(b *testing.B, waiting int) *diskMachine {
	m := &diskMachine{b: b}
	engine, err := storage.Open(storage.Options{Dir: b.TempDir()})
	m.check(err)

	registry, err := fsm.New(machine.Type())
	m.check(err)
	m.Machine, err = fsm.Open(registry, engine.Shard(1))
	m.check(err)
	b.Cleanup(func() { m.check(errors.Join(m.Flush(), m.Close(), engine.Close())) })

	task := &state.NewTask{Type: "email", Priority: 5, Payload: make([]byte, 100)}
	m.enqueue = slices.Repeat([]fsm.Call{m.call(machine.OpEnqueue, &state.Enqueue{Queue: "mail", Tasks: []*state.NewTask{task}})}, benchBatch)
	for range waiting / benchBatch {
		m.apply(m.enqueue...)
	}

	m.check(m.Flush())
	b.ReportAllocs()
	return m
}

func (m *diskMachine) check(err error) {
	if err != nil {
		m.b.Fatal(err)
	}
}

func (m *diskMachine) call(op uint8, c interface{ MarshalVT() ([]byte, error) }) fsm.Call {
	body, err := c.MarshalVT()
	m.check(err)
	return fsm.Call{Type: machine.TypeID, Op: op, Body: body}
}

// apply applies one log entry that contains calls, and returns the result of the first call.
func (m *diskMachine) apply(calls ...fsm.Call) []byte {
	index := m.Applied().Index + 1
	e := fsm.Entry{Level: fsm.Level, Time: fsm.Time(1_700_000_000_000 + index), Frames: []fsm.Frame{{Calls: calls}}}
	m.entry = e.Append(m.entry[:0])
	out, err := m.Apply([]fsm.LogEntry{{Index: index, Term: 1, Data: m.entry}})
	m.check(err)

	for _, r := range out[0].Frames[0].Results {
		m.check(r.Err())
	}
	return out[0].Frames[0].Results[0].Body
}

// BenchmarkMachine takes tasks through enqueue, lease and complete, while the queue has a backlog of constant size. One operation is one
// task. The ns/lease metric is the time per task of the lease command alone, as the median over all lease commands.
func BenchmarkMachine(b *testing.B) {
	for _, waiting := range []int{1 << 10, 1 << 17, 1 << 20} {
		b.Run(fmt.Sprintf("waiting=%d", waiting), func(b *testing.B) {
			m := newDiskMachine(b, waiting)
			lease := m.call(machine.OpLease, &state.LeaseTasks{
				Selector: &state.Selector{Queue: "mail"}, Worker: "worker", Max: benchBatch, Secret: make([]byte, 16),
			})

			var leaseTimes []float64
			completes := make([]fsm.Call, benchBatch)
			for i := 0; b.Loop(); i++ {
				if i%benchBatch != 0 {
					continue
				}

				m.apply(m.enqueue...)
				start := b.Elapsed()
				var leased state.Leased
				m.check(leased.UnmarshalVT(m.apply(lease)))
				leaseTimes = append(leaseTimes, float64(b.Elapsed()-start)/benchBatch)

				for j := range completes {
					g := leased.Grants[j]
					completes[j] = m.call(machine.OpComplete, &state.Complete{Token: &state.Token{Id: g.Id, Fence: g.Fence, Secret: leased.Secret}})
				}
				m.apply(completes...)
			}

			slices.Sort(leaseTimes)
			b.ReportMetric(leaseTimes[len(leaseTimes)/2], "ns/lease")
		})
	}
}
