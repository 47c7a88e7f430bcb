package main

import (
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/KimMachineGun/automemlimit/memlimit"

	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// unknownMemory is assumed where the system does not say how much memory there is.
const unknownMemory = 4 << 30

// memoryShare is the part of the machine's or container's memory that a node takes without --memory.
const memoryShare = 4

// machineMemory returns how much memory the container has, or the machine if that is less.
func machineMemory() int {
	least := uint64(0)
	for _, limit := range []memlimit.Provider{memlimit.FromCgroup, memlimit.FromSystem} {
		if n, err := limit(); err == nil && n > 0 && (least == 0 || n < least) {
			least = n
		}
	}
	if least == 0 {
		return unknownMemory
	}
	return int(least)
}

// fixedMemory is what a process may use beyond twice the value of --memory.
const fixedMemory = 256 << 20

// limitMemory makes the garbage collector keep the process within what --memory promises, unless GOMEMLIMIT is set.
func (c *serverConfig) limitMemory() (restore func()) {
	if os.Getenv("GOMEMLIMIT") != "" {
		return func() {}
	}
	before := debug.SetMemoryLimit(2*int64(c.nodeMemory()) + fixedMemory)
	release := holdBallast(min(c.nodeMemory()/16, maxBallast))
	return func() {
		debug.SetMemoryLimit(before)
		release()
	}
}

const maxBallast = 64 << 20

// holdBallast makes garbage collections rarer. Go collects whenever the heap has doubled, which a small one does many times
// a second. The ballast counts as heap, but is never touched and so takes no memory itself.
func holdBallast(bytes int) (release func()) {
	ballast := make([]byte, bytes)
	return func() { runtime.KeepAlive(ballast) }
}

// memoryShares is the value of --memory-shares.
type memoryShares struct {
	text    string
	weights map[string]int // by fsm.Type.Name
}

// Set implements pflag.Value.
func (s *memoryShares) Set(text string) error {
	stored := make(map[string]string) // the names of the state machines, by area
	for _, t := range all.Types.Data() {
		stored[string(t.Area)] = t.State.Name
	}
	weights := make(map[string]int)
	for _, pair := range strings.FieldsFunc(text, func(r rune) bool { return r == ',' }) {
		name, number, _ := strings.Cut(strings.TrimSpace(pair), "=")
		if stored[name] == "" {
			return fmt.Errorf("unknown data type %q: use %s", name, serve.Enumerate(all.Types.DataAreas(), "or"))
		}
		weight, err := strconv.Atoi(number)
		if err != nil || weight < 1 || weight > 100 {
			return fmt.Errorf("use a weight from 1 to 100, such as %s=4", name)
		}
		weights[stored[name]] = weight
	}
	s.text, s.weights = text, weights
	return nil
}

func (s *memoryShares) String() string { return s.text }

// Type implements pflag.Value.
func (*memoryShares) Type() string { return "weights" }
