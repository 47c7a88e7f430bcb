package main

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// fallbackMemory is the memory size to assume if the system does not report one.
const fallbackMemory = 4 << 30

// defaultMemoryDivisor determines the default of --memory: the machine's or container's memory divided by this number.
const defaultMemoryDivisor = 4

// machineMemory returns the container's memory limit or the machine's memory, whichever is smaller, in bytes.
func machineMemory() int {
	least := uint64(0)
	for _, limit := range []memlimit.Provider{memlimit.FromCgroup, memlimit.FromSystem} {
		if n, err := limit(); err == nil && n > 0 && (least == 0 || n < least) {
			least = n
		}
	}

	if least == 0 {
		return fallbackMemory
	}
	return int(least)
}

// memoryOverhead is the constant term of the soft memory limit, which is twice --memory plus this overhead.
const memoryOverhead = 256 << 20

// limitMemory sets the Go runtime's soft memory limit based on --memory, unless GOMEMLIMIT is set.
func (c *serverConfig) limitMemory() (restore func()) {
	if os.Getenv("GOMEMLIMIT") != "" {
		return func() {}
	}

	before := debug.SetMemoryLimit(2*int64(c.nodeMemory()) + memoryOverhead)
	release := holdBallast(min(c.nodeMemory()/16, maxBallast))
	stop := shrinkWhenIdle(readHeap, debug.FreeOSMemory)
	return func() {
		stop()
		debug.SetMemoryLimit(before)
		release()
	}
}

const maxBallast = 64 << 20

// holdBallast allocates a heap ballast to reduce GC frequency. Go collects whenever the heap has doubled, which happens many times
// per second with a small heap. The ballast counts toward the heap size, but is never touched and so uses no physical memory.
func holdBallast(bytes int) (release func()) {
	ballast := make([]byte, bytes)
	return func() { runtime.KeepAlive(ballast) }
}

// heapUsage holds the total bytes allocated since the process started and the live heap size after the last garbage collection.
type heapUsage struct{ allocated, live uint64 }

func readHeap() heapUsage {
	samples := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}, {Name: "/gc/heap/live:bytes"}}
	metrics.Read(samples)
	return heapUsage{allocated: samples[0].Value.Uint64(), live: samples[1].Value.Uint64()}
}

// A process is idle if it allocates less than idleAllocations bytes in idleInterval. Garbage collection is forced only while the
// live heap is below smallHeap, because it costs too much on a larger one. Even on a small heap, forced collections dominate an idle
// node's CPU use, so the interval is long.
const (
	idleInterval    = 20 * time.Second
	idleAllocations = 20 << 20
	smallHeap       = maxBallast + 32<<20
)

// shrinkWhenIdle calls free regularly while the process is idle and its heap is small. Otherwise the ballast would let the garbage of
// an idle node grow to several times its data.
func shrinkWhenIdle(read func() heapUsage, free func()) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		before := read()
		for sleep.For(ctx, idleInterval) == nil {
			now := read()
			if now.allocated-before.allocated < idleAllocations && now.live < smallHeap {
				free()
			}
			before = now
		}
	})

	return func() {
		cancel()
		watcher.Wait()
	}
}

// memoryShares is the value of --memory-shares.
type memoryShares struct {
	text    string
	weights map[string]int // by fsm.Type.Name
}

// Set implements pflag.Value.
func (s *memoryShares) Set(text string) error {
	stateNames := make(map[string]string) // state machine names, by the data type's name as used in the flag
	for _, t := range all.Types.DataTypes() {
		stateNames[string(t.Area)] = t.State.Name
	}

	weights := make(map[string]int)
	for _, pair := range strings.FieldsFunc(text, func(r rune) bool { return r == ',' }) {
		name, number, _ := strings.Cut(strings.TrimSpace(pair), "=")
		if stateNames[name] == "" {
			return fmt.Errorf("unknown data type %q: use %s", name, serve.JoinWords(all.Types.DataAreas(), "or"))
		}

		weight, err := strconv.Atoi(number)
		if err != nil || weight < 1 || weight > 100 {
			return fmt.Errorf("use a weight from 1 to 100, such as %s=4", name)
		}
		weights[stateNames[name]] = weight
	}

	s.text = text
	s.weights = weights
	return nil
}

func (s *memoryShares) String() string { return s.text }

// Type implements pflag.Value.
func (*memoryShares) Type() string { return "weights" }
