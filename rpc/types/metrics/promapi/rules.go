package promapi

import (
	"cmp"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/holdfastdb/holdfast/rpc/types/metrics/rules"
)

type object = map[string]any

func timeOf(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms).UTC()
}

func (a *API) states(c *call) ([]*rules.Group, []*rules.State, error) {
	if c.Err != nil {
		return nil, nil, c.Err
	}
	return a.Rules.States(c.Context(), c.database, a.Engine.Source(c.Context(), c.database).Meter)
}

func alertsOf(s *rules.State, r *rules.Rule) []object {
	shown := []object{}
	for _, a := range s.Active(r) {
		one := object{"labels": a.Labels, "annotations": labels.FromMap(a.Annotations), "state": a.State(), "activeAt": timeOf(a.ActiveAt), "value": a.Value}
		if a.MissingSince != 0 {
			one["keepFiringSince"] = timeOf(a.MissingSince)
		}
		shown = append(shown, one)
	}
	return shown
}

func (a *API) alerts(c *call) (any, error) {
	groups, states, err := a.states(c)
	if err != nil {
		return nil, err
	}

	all := []object{}
	for i, g := range groups {
		for _, r := range g.Rules {
			all = append(all, alertsOf(states[i], r)...)
		}
	}
	return object{"alerts": all}, nil
}

// ruleFilter holds the filter parameters of /api/v1/rules. An empty filter matches everything.
type ruleFilter struct {
	kind                 string
	files, groups, names []string
	excludesAlerts       bool
}

func allows(list []string, name string) bool { return len(list) == 0 || slices.Contains(list, name) }

func (a *API) rules(c *call) (any, error) {
	excludes, err := strconv.ParseBool(cmp.Or(c.text("exclude_alerts"), "false"))
	if err != nil {
		c.Failf("exclude_alerts: use true or false")
	}

	f := ruleFilter{c.text("type"), c.all("file[]"), c.all("rule_group[]"), c.all("rule_name[]"), excludes}
	if !slices.Contains([]string{"", "alert", "record"}, f.kind) {
		c.Failf("type %.64q: use alert or record", f.kind)
	}

	groups, states, err := a.states(c)
	if err != nil {
		return nil, err
	}

	all := []object{}
	for i, g := range groups {
		shown, seconds := f.rulesOf(g, states[i])
		if len(shown) > 0 && allows(f.files, g.File) && allows(f.groups, g.Name) {
			all = append(all, object{
				"name": g.Name, "file": g.File, "rules": shown, "interval": g.Interval.Seconds(), "limit": g.Limit,
				"evaluationTime": seconds, "lastEvaluation": timeOf(states[i].Tick),
			})
		}
	}

	return object{"groups": all}, nil
}

// rulesOf returns the JSON objects for the rules in g that match the filter, and the duration of g's last evaluation in seconds.
func (f *ruleFilter) rulesOf(g *rules.Group, s *rules.State) (shown []object, seconds float64) {
	for _, r := range g.Rules {
		outcome, wasEvaluated := s.Outcomes[r.Key]
		seconds += outcome.Seconds

		one := object{
			"name": r.Name(), "query": r.Expr, "labels": r.Labels, "type": "recording", "health": "unknown",
			"evaluationTime": outcome.Seconds, "lastEvaluation": timeOf(s.Tick),
		}

		if outcome.Error != "" {
			one["health"], one["lastError"] = "err", outcome.Error
		} else if wasEvaluated {
			one["health"] = "ok"
		}

		kind := "record"
		if r.Alert != "" {
			kind, one["type"], one["state"], one["annotations"] = "alert", "alerting", s.Of(r), labels.FromMap(r.Annotations)
			one["duration"], one["keepFiringFor"] = time.Duration(r.For).Seconds(), time.Duration(r.KeepFiringFor).Seconds()
		}

		if r.Alert != "" && !f.excludesAlerts {
			one["alerts"] = alertsOf(s, r)
		}
		if cmp.Or(f.kind, kind) == kind && allows(f.names, r.Name()) {
			shown = append(shown, one)
		}
	}

	return shown, seconds
}
