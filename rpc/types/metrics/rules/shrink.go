package rules

import (
	"cmp"
	"encoding/json"
	"maps"
	"slices"

	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// maxStateBytes limits the compressed state of a group, so that its row fits in one command.
const maxStateBytes = 120 << 10

// encode returns the stored form of s. If that is too large, it drops the least important data until it fits.
func (s *State) encode(codec *store.Store) []byte {
	for {
		text, _ := json.Marshal(s) // cannot fail with these types
		if stored := codec.Compress(text); len(stored) <= maxStateBytes && len(text) <= 2*maxAlertBytes {
			return stored
		}
		if s.dropOldResolved() || s.dropAnnotations() {
			continue
		}

		isUnsent := func(a Alert) bool { return a.FiredAt == 0 || a.FiredAt == s.Tick }
		if !s.dropNewest(isUnsent) && !s.dropNewest(func(Alert) bool { return true }) { // no alerts are left to drop
			clear(s.Outcomes)
			clear(s.Delivered)
		}
	}
}

// dropOldResolved drops some of the resolved alerts that are retained only for a failing receiver. It reports whether there were any.
func (s *State) dropOldResolved() bool {
	before := slices.Max(append(slices.Collect(maps.Values(s.Delivered)), s.Tick-machine.Minute))
	slices.SortStableFunc(s.Alerts, func(a, b Alert) int { return cmp.Compare(a.ResolvedAt, b.ResolvedAt) })
	return s.dropQuarter(func(a Alert) bool { return a.ResolvedAt != 0 && a.ResolvedAt <= before })
}

// dropAnnotations drops the annotations of the rule whose annotations are largest. It reports whether there were any.
func (s *State) dropAnnotations() bool {
	rule := s.largestRule(func(a Alert) int { return sizeOf(a.Annotations) })
	for i, a := range s.Alerts {
		if a.Rule == rule {
			s.Alerts[i].Annotations = nil
		}
	}
	return s.recordLoss(rule, "the annotations of this rule are left out")
}

// dropNewest considers the alerts for which isChosen is true. It finds the rule for which their total size is largest, and drops the
// newest quarter of that rule's chosen alerts. It reports whether it dropped any.
func (s *State) dropNewest(isChosen func(Alert) bool) bool {
	rule := s.largestRule(func(a Alert) int {
		if !isChosen(a) {
			return 0
		}
		return a.size()
	})

	slices.SortStableFunc(s.Alerts, func(a, b Alert) int { return cmp.Compare(b.ActiveAt, a.ActiveAt) })
	s.dropQuarter(func(a Alert) bool { return a.Rule == rule && isChosen(a) })
	return s.recordLoss(rule, "some of this rule are left out")
}

// dropQuarter drops the first quarter of the chosen alerts, rounded up. It reports whether any alert was chosen.
func (s *State) dropQuarter(isChosen func(Alert) bool) bool {
	chosen := 0
	for _, a := range s.Alerts {
		if isChosen(a) {
			chosen++
		}
	}

	left := (chosen + 3) / 4
	s.Alerts = slices.DeleteFunc(s.Alerts, func(a Alert) bool {
		if left == 0 || !isChosen(a) {
			return false
		}
		left--
		return true
	})
	return chosen > 0
}

// largestRule returns the key of the rule whose alerts have the largest sum of sizes, or "" if all are 0.
func (s *State) largestRule(size func(Alert) int) (largest string) {
	sums := make(map[string]int)
	for _, a := range s.Alerts {
		if sums[a.Rule] += size(a); sums[a.Rule] > sums[largest] {
			largest = a.Rule
		}
	}
	return largest
}

// recordLoss sets a rule's error to say that some of its data was dropped. rule is a Rule.Key, or "" if nothing was dropped; recordLoss
// reports whether something was dropped.
func (s *State) recordLoss(rule, loss string) bool {
	if _, exists := s.Outcomes[rule]; exists {
		s.Outcomes[rule] = Outcome{Error: "the alerts of the group need more than 120 KiB, so " + loss + ": aggregate them, or divide the group"}
	}
	return rule != ""
}
