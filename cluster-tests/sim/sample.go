package sim

import (
	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// Sample has porcupine check the operations of a run. Call it after the run, outside of virtual time. Histories that
// are not linearizable are drawn into the directory, if there is one; with draw, all are.
func (r *Report) Sample(dir string, draw bool) (all check.Sampled) {
	for _, sequences := range r.parts.Sequences() {
		s := check.Porcupine(r.history, check.Sampling{Sequences: sequences, Dir: dir, Draw: draw})
		all.Keys += s.Keys
		all.Operations += s.Operations
		all.Skipped += s.Skipped
		all.Left += s.Left
		all.Violations = append(all.Violations, s.Violations...)
	}

	r.Violations = append(r.Violations, all.Violations...)
	return all
}

// Save writes the history of a run to a directory.
func (r *Report) Save(dir string) error { return history.Save(dir, r.history) }
