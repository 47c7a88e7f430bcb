package shard

import (
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

const (
	// sampleEvery is the average number of commands and queries for each call that is decoded to learn its slots.
	sampleEvery = 16
	maxSamples  = 256
	// maxDraws limits the cost of sampling a large entry.
	maxDraws = 8 * sampleEvery
)

// meter measures the load of a replica.
type meter struct {
	registry *fsm.Registry
	cpuTime  func() time.Duration // Config.CPUTime
	busy     atomic.Int64         // nanoseconds

	mu    sync.Mutex
	calls []fsm.Slots
}

// work runs f and counts its time. CPU time is expensive to read, so it is only measured for a sample. Elapsed time would
// make a node that waits for the CPU look busy.
func (m *meter) work(f func()) {
	switch {
	case m.cpuTime == nil:
		begin := time.Now()
		f()
		m.busy.Add(int64(time.Since(begin)))
	case rand.N(sampleEvery) == 0:
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		begin := m.cpuTime()
		f()
		m.busy.Add(sampleEvery * int64(m.cpuTime()-begin))
	default:
		f()
	}
}

// sampleEntry samples in proportion to the number of commands, because an overloaded shard has few, large entries.
func (m *meter) sampleEntry(frames []fsm.Frame) {
	commands := 0
	for i := range frames {
		commands += len(frames[i].Calls)
	}

	for range min(commands, maxDraws) {
		m.sample(frames[rand.N(len(frames))].Calls)
	}
}

// sample sometimes records the slots of one of the calls.
func (m *meter) sample(calls []fsm.Call) {
	if len(calls) == 0 || rand.N(sampleEvery) != 0 {
		return
	}

	slots, ok := m.registry.Touched(calls[rand.N(len(calls))])
	if !ok {
		return
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	if len(m.calls) < maxSamples {
		m.calls = append(m.calls, slots)
	} else {
		m.calls[rand.N(maxSamples)] = slots
	}
}

// Busy estimates how long the state machine has worked on entries and on queries from memory.
func (g *Group) Busy() time.Duration { return time.Duration(g.machine.meter.busy.Load()) }

// TakeSamples returns the slots of some calls that this replica has received since the previous call.
func (g *Group) TakeSamples() (calls []fsm.Slots) {
	m := &g.machine.meter
	m.mu.Lock()
	defer m.mu.Unlock()
	calls, m.calls = m.calls, nil
	return calls
}
