package check

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// Sampling configures which operations Porcupine checks, and how.
type Sampling struct {
	models.LinearizabilitySpec
	// Keys limits how many keys are checked; 0 means all.
	Keys int
	// Timeout is the time limit for one key, a minute by default.
	Timeout time.Duration
	// Dir is the directory for visualizations of non-linearizable histories. If Draw is set, every history is visualized.
	Dir  string
	Draw bool
}

// Limits for one key. Porcupine's running time grows exponentially with the number of concurrent operations, and
// an operation with an unknown outcome is concurrent with every later operation.
const (
	maxClients          = 10
	maxKeyOps           = 1000
	maxUnknowns         = 5
	maxConcurrentChecks = 2
)

// SamplingResult is the result of Porcupine.
type SamplingResult struct {
	Violations []Violation
	// Keys and Operations count what was checked. Skipped counts the keys that were too large or were not supported by their
	// model. UncheckedOps counts the unchecked operations: those of skipped keys, those beyond the per-key limit, and those
	// excluded by LinearizabilitySpec.StopAt.
	Keys, Operations, Skipped, UncheckedOps int
}

// maxSkippedPercent is the percentage of operations that may go unchecked.
const maxSkippedPercent = 5

// CheckCoverage returns an error if too many operations were left out.
func (r *SamplingResult) CheckCoverage() error {
	if all := r.Operations + r.UncheckedOps; r.UncheckedOps*100 > all*maxSkippedPercent || r.Operations == 0 {
		return fmt.Errorf("%d of %d operations and %d keys were not checked; at most %d %% of the operations may be left out", r.UncheckedOps, all, r.Skipped, maxSkippedPercent)
	}
	return nil
}

// Porcupine checks whether samples of a history are linearizable, using only what clients observed. Call it outside
// virtual time, because its timeouts need a real clock.
func Porcupine(ops []history.Op, s Sampling) SamplingResult {
	var r SamplingResult
	byKey := make(map[string][]*history.Op)
	for i := range ops {
		if key, ok := s.Key(&ops[i]); ok {
			byKey[key] = append(byKey[key], &ops[i])
		}
	}

	var mu sync.Mutex
	var running sync.WaitGroup
	sem := make(chan struct{}, maxConcurrentChecks)
	for _, key := range sortedNames(byKey) {
		if s.Keys > 0 && r.Keys == s.Keys {
			break
		}

		part, last := truncateOps(prefixBefore(byKey[key], s.StopAt))
		r.UncheckedOps += len(byKey[key]) - len(part)
		if len(part) == 0 {
			r.Skipped++
			continue
		}

		model, ok := s.Model(key, part)
		if !ok || tooLarge(part) {
			r.Skipped++
			r.UncheckedOps += len(part)
			continue
		}

		r.Keys++
		r.Operations += len(part)
		sem <- struct{}{}

		running.Go(func() {
			defer func() { <-sem }()
			if v := s.check(key, model, part, last); v != nil {
				mu.Lock()
				r.Violations = append(r.Violations, *v)
				mu.Unlock()
			}
		})
	}
	running.Wait()
	return r
}

// prefixBefore returns a prefix of a key's operations, in call order, that excludes the first operation for which until is true.
// The cut is made at the last moment before that operation when nothing was in flight, so that no operation in the prefix can
// depend on an excluded one.
func prefixBefore(ops []*history.Op, until func(op *history.Op) bool) []*history.Op {
	sorted := slices.SortedStableFunc(slices.Values(ops), func(a, b *history.Op) int { return cmp.Compare(a.Call, b.Call) })
	if until == nil {
		return sorted
	}

	cut := 0
	var last time.Duration
	for i, op := range sorted {
		if last < op.Call {
			cut = i
		}
		if until(op) {
			return sorted[:cut]
		}
		last = max(last, op.Return)
	}

	return sorted
}

// truncateOps returns the first maxKeyOps operations of a key, in call order, and the latest return time. Operations that overlap
// the removed ones may have observed their effects, so their outcome is changed to unknown.
func truncateOps(ops []*history.Op) ([]*history.Op, time.Duration) {
	part := prefixBefore(ops, nil)
	var last time.Duration
	for _, op := range part {
		last = max(last, op.Return)
	}

	if len(part) <= maxKeyOps {
		return part, last
	}

	until := part[maxKeyOps].Call
	part = part[:maxKeyOps]
	for i, op := range part {
		if op.Return >= until && op.Outcome == history.Definite {
			open := *op
			open.Outcome = history.Unknown
			open.Output = nil
			part[i] = &open
		}
	}

	return part, last
}

// tooLarge reports whether a key has too many clients or unknown outcomes for porcupine to finish in time.
func tooLarge(ops []*history.Op) bool {
	clients := make(map[string]bool)
	unknown := 0
	for _, op := range ops {
		clients[op.Process] = true
		if op.Outcome == history.Unknown {
			unknown++
		}
	}
	return len(clients) > maxClients || unknown > maxUnknowns+maxClients // truncateOps adds at most one for each client
}

// check runs porcupine on the operations of one key. Operations with an unknown outcome get last as their return time.
func (s *Sampling) check(key string, model porcupine.Model, ops []*history.Op, last time.Duration) *Violation {
	clients := make(map[string]int)
	list := make([]porcupine.Operation, 0, len(ops))
	for _, op := range ops {
		id, ok := clients[op.Process]
		if !ok {
			id = len(clients)
			clients[op.Process] = id
		}

		one := porcupine.Operation{ClientId: id, Input: op, Call: int64(op.Call), Return: int64(op.Return)}
		if op.Outcome == history.Unknown {
			one.Return = int64(last)
		}
		list = append(list, one)
	}

	timeout := s.Timeout
	if timeout == 0 {
		timeout = time.Minute
	}

	result, info := porcupine.CheckOperationsVerbose(model, list, timeout)
	drawn := ""
	if s.Dir != "" && (s.Draw || result != porcupine.Ok) {
		drawn = s.draw(key, model, info)
	}

	switch result {
	case porcupine.Ok:
		return nil
	case porcupine.Unknown:
		return &Violation{Kind: KindLinearizability, Detail: fmt.Sprintf("%s: no result within %s, which counts as a failure%s", key, timeout, drawn)}
	default:
		return &Violation{Kind: KindLinearizability, Detail: fmt.Sprintf("%s: %d operations have no order that explains them%s", key, len(ops), drawn)}
	}
}

// draw writes an HTML visualization of the history and returns a note with its location.
func (s *Sampling) draw(key string, model porcupine.Model, info porcupine.LinearizationInfo) string {
	name := strings.Map(func(r rune) rune {
		if (r >= '0' && r <= '9') || (r >= 'A' && r <= 'Z') || (r >= 'a' && r <= 'z') || r == '-' {
			return r
		}
		return '_'
	}, key)

	path := filepath.Join(s.Dir, "linearizability-"+name+".html")
	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return "; the drawing failed: " + err.Error()
	}

	if err := porcupine.VisualizePath(model, info, path); err != nil {
		return "; the drawing failed: " + err.Error()
	}
	return "; see " + path
}
