package sim

import (
	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
)

// CheckLinearizability checks a run's operations with porcupine. Call it after the run, outside virtual time. If dir is set,
// visualizations of the non-linearizable histories are written there. If draw is also set, all histories are visualized.
func (r *Report) CheckLinearizability(dir string, draw bool) (all check.SamplingResult) {
	for _, sequences := range r.workloads.Sequences() {
		s := check.Porcupine(r.history, check.Sampling{LinearizabilitySpec: sequences, Dir: dir, Draw: draw})
		all.Keys += s.Keys
		all.Operations += s.Operations
		all.Skipped += s.Skipped
		all.UncheckedOps += s.UncheckedOps
		all.Violations = append(all.Violations, s.Violations...)
	}

	r.Violations = append(r.Violations, all.Violations...)
	return all
}

// Save writes the history of a run to a directory.
func (r *Report) Save(dir string) error { return history.Save(dir, r.history) }
