package shard

import (
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// blockDuration is how long the leader rejects similar commands after an operator has skipped a failing command (see halt.go).
// Similar means that they have the same target (fsm.CommandClass). Without this, a polling client would halt the shard again
// before the operator could pause whatever causes the failure.
const blockDuration = 5 * time.Minute

// blocklist holds the targets of recently skipped commands. It is immutable and not replicated: each replica keeps its own,
// and only the leader's has an effect.
type blocklist struct {
	targets []fsm.CommandClass
	until   time.Time
}

// block adds the target of the failed command to the blocklist. Only the apply goroutine calls it.
func (m *machine) block(f *fsm.Fault) {
	target, ok := f.CommandClass()
	if !ok {
		return
	}

	targets := m.blockedTargets()
	if !slices.Contains(targets, target) {
		targets = append(slices.Clone(targets), target)
	}
	m.blocked.Store(&blocklist{targets: targets, until: time.Now().Add(blockDuration)})
}

func (m *machine) blockedTargets() []fsm.CommandClass {
	list := m.blocked.Load()
	if list == nil || time.Now().After(list.until) {
		return nil
	}
	return list.targets
}

// withoutBlocked returns the frame to propose in place of f, so that blocked commands are not executed.
func (g *Group) withoutBlocked(f *fsm.Frame) *fsm.Frame {
	targets := g.machine.blockedTargets()
	if len(targets) == 0 || g.cfg.Level() < fsm.IsolationLevel {
		return f
	}
	return g.cfg.Registry.WithoutBlocked(f, targets)
}
