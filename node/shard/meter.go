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
	// sampleEvery is the sampling rate: on average, one call in sampleEvery is decoded to find the hash slots that it touches.
	sampleEvery = 16
	maxSamples  = 256
	// maxDraws limits the sampling attempts per log entry, so that a large entry is cheap to sample.
	maxDraws = 8 * sampleEvery
)

// meter measures a replica's load, and samples which slots cause it. The node uses both to decide when and where to split.
type meter struct {
	registry *fsm.Registry
	cpuTime  func() time.Duration // Config.CPUTime
	busy     atomic.Int64         // nanoseconds

	mu    sync.Mutex      // guards calls
	calls []fsm.SlotRange // the slots of up to maxSamples sampled calls
}

// measure runs f and adds its cost to busy. It prefers CPU time, because elapsed time would make a shard look busy while it
// only waits for a CPU. Reading CPU time is expensive, so only a sample of the calls is measured.
func (m *meter) measure(f func()) {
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

// sample picks one of the calls at random and records its slots. It does so with probability 1/sampleEvery.
func (m *meter) sample(calls []fsm.Call) {
	if len(calls) == 0 || rand.N(sampleEvery) != 0 {
		return
	}

	slots, ok := m.registry.TouchedSlots(calls[rand.N(len(calls))])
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

// BusyTime estimates the total time that the state machine has spent on entries and point queries since Open.
func (g *Group) BusyTime() time.Duration { return time.Duration(g.machine.meter.busy.Load()) }

// TakeSamples returns the slots of a random sample of recent commands and queries, and starts a new sample.
func (g *Group) TakeSamples() (calls []fsm.SlotRange) {
	m := &g.machine.meter
	m.mu.Lock()
	defer m.mu.Unlock()

	calls = m.calls
	m.calls = nil
	return calls
}
