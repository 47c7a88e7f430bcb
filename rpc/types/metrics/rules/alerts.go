package rules

import (
	"cmp"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
)

// State is the content of a rule group's row, stored as zstd-compressed JSON. Times are milliseconds since 1970.
type State struct {
	// Tick is the time of the last evaluation, or 0.
	Tick int64 `json:"-"`
	// Outcomes is keyed by Rule.Key.
	Outcomes map[string]Outcome `json:"outcomes,omitempty"`
	Alerts   []Alert            `json:"alerts,omitempty"`
	// Delivered is each receiver's high-water mark: the tick up to which it has received all changes.
	Delivered map[string]int64 `json:"delivered,omitempty"`
	// DeliveryFailing is set while delivery to a receiver is failing.
	DeliveryFailing bool `json:"unheard,omitempty"`
}

// Outcome is the outcome of a rule's last evaluation.
type Outcome struct {
	Error   string  `json:"error,omitempty"`
	Seconds float64 `json:"seconds"`
}

// Alert is an alert that is pending, firing or recently resolved.
type Alert struct {
	// Rule is the Key of the rule that produced the alert.
	Rule        string            `json:"rule"`
	Labels      labels.Labels     `json:"labels"`
	Annotations map[string]string `json:"annotations,omitempty"`
	Value       string            `json:"value"`
	ActiveAt    int64             `json:"active_at"`
	FiredAt     int64             `json:"fired_at,omitempty"`
	// MissingSince is when the expression stopped returning the alert. It is set while keep_firing_for keeps the alert firing.
	MissingSince int64 `json:"missing_since,omitempty"`
	ResolvedAt   int64 `json:"resolved_at,omitempty"`
}

// State returns pb.Pending, pb.Firing, or pb.Inactive once it is resolved.
func (a *Alert) State() string {
	switch {
	case a.ResolvedAt != 0:
		return pb.Inactive
	case a.FiredAt != 0:
		return pb.Firing
	}
	return pb.Pending
}

// Active returns the alerts of a rule that are pending or firing.
func (s *State) Active(r *Rule) []Alert {
	return slices.DeleteFunc(slices.Clone(s.Alerts), func(a Alert) bool { return a.Rule != r.Key || a.ResolvedAt != 0 })
}

// Of returns the state of rule r: pb.Recording for a recording rule, and otherwise pb.Firing, pb.Pending or pb.Inactive.
func (s *State) Of(r *Rule) string {
	active := s.Active(r)
	switch {
	case r.Alert == "":
		return pb.Recording
	case slices.ContainsFunc(active, func(a Alert) bool { return a.FiredAt != 0 }):
		return pb.Firing
	case len(active) > 0:
		return pb.Pending
	}
	return pb.Inactive
}

// addGroupErrors reports group-level problems (a paused file, late evaluation or a failing receiver) as errors of the group's rules.
func (s *State) addGroupErrors(g *Group, now int64) {
	const gracePeriod = time.Minute
	isLate := time.Duration(now-max(s.Tick, g.since))*time.Millisecond > g.Interval+gracePeriod
	if s.Outcomes == nil {
		s.Outcomes = make(map[string]Outcome)
	}

	for _, r := range g.Rules {
		outcome := s.Outcomes[r.Key]
		switch {
		case g.isPaused():
			outcome.Error = "its file is paused: apply it again"
		case isLate:
			outcome.Error = "its group is more than a minute late: use cheaper rules or longer intervals"
		case s.DeliveryFailing && slices.ContainsFunc(s.Alerts, func(a Alert) bool { return a.Rule == r.Key }):
			outcome.Error = cmp.Or(outcome.Error, "a receiver does not take its alerts: see holdfast metric receiver list")
		default:
			continue
		}
		s.Outcomes[r.Key] = outcome
	}
}

// migrateAlerts returns a copy of s in which each rule whose expression was edited inherits the alerts of its previous version.
func (s *State) migrateAlerts(rules []*Rule) *State {
	isCurrent := make(map[string]bool)
	successors := make(map[string]string)
	for _, r := range slices.Backward(rules) {
		isCurrent[r.Key] = true
		if _, isOld := s.Outcomes[r.Key]; !isOld {
			successors[identityOf(r.Key)] = r.Key
		}
	}

	migrated := *s
	migrated.Alerts = slices.Clone(s.Alerts)
	for i, a := range s.Alerts {
		if !isCurrent[a.Rule] {
			migrated.Alerts[i].Rule = cmp.Or(successors[identityOf(a.Rule)], a.Rule)
		}
	}
	return &migrated
}

// mergeTruncated merges the truncated results of a rule with its active alerts. An alert that is absent from truncated results may
// still be active, so all active alerts are kept, and new ones only fill the remaining capacity.
func mergeTruncated(active, found []Alert) []Alert {
	all := slices.Clone(active)
	index := make(map[string]int)
	for i, a := range all {
		index[a.Labels.String()], all[i].MissingSince = i, 0
	}

	for _, a := range found {
		if i, isActive := index[a.Labels.String()]; isActive {
			all[i] = a
		} else if len(all) < len(found) {
			all = append(all, a)
		}
	}
	return all
}

// advance returns a rule's alerts after the evaluation at time tick. active holds the previous alerts, and found those that the
// expression has just returned. The result includes the alerts that this evaluation resolves.
func advance(r *Rule, active, found []Alert, tick int64) (next []Alert) {
	before := make(map[string]Alert, len(active))
	for _, a := range active {
		before[a.Labels.String()] = a
	}

	for _, a := range found {
		a.Rule = r.Key
		a.ActiveAt = tick

		if old, wasActive := before[a.Labels.String()]; wasActive {
			a.ActiveAt = old.ActiveAt
			a.FiredAt = old.FiredAt
			delete(before, a.Labels.String())
		}

		if a.FiredAt == 0 && tick-a.ActiveAt >= time.Duration(r.For).Milliseconds() {
			a.FiredAt = tick
		}
		next = append(next, a)
	}

	for _, a := range active {
		if _, isMissing := before[a.Labels.String()]; !isMissing || a.FiredAt == 0 {
			continue
		}
		if a.MissingSince == 0 {
			a.MissingSince = tick
		}
		if tick-a.MissingSince >= time.Duration(r.KeepFiringFor).Milliseconds() {
			a.ResolvedAt = tick
		}
		next = append(next, a)
	}

	return next
}

const (
	// maxAlerts limits the alerts of one rule.
	maxAlerts = 2000
	// maxAlertBytes limits the total size of a group's alerts. Once it is reached, each further rule still gets minRuleAlertBytes.
	maxAlertBytes, minRuleAlertBytes = 4 << 20, 16 << 10
)

func (a *Alert) size() int { return 150 + int(a.Labels.ByteSize()) + sizeOf(a.Annotations) }
