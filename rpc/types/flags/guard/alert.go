package guard

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
)

// alert is what a request says about the state of a service.
type alert struct {
	firing bool
	name   string
	// since is when the newest alert of the request began to fire, or zero if that is unknown.
	since time.Time
}

// parseAlert reads the webhook format of Alertmanager, which Grafana also uses. Any other body is a firing alert, unless
// it is a JSON object whose status or state says otherwise.
func parseAlert(body []byte) alert {
	var m struct {
		Status, State, Title string
		Alerts               []struct {
			Status, StartsAt string
			Labels           struct{ Alertname string }
		}
	}

	_ = json.Unmarshal(body, &m) // fields of other types stay empty
	a := alert{firing: len(m.Alerts) == 0, name: m.Title}
	for _, one := range m.Alerts {
		// Grafana sends alerts with these names when its queries fail, and when a contact point is tested.
		if notFiring(one.Status) || slices.Contains([]string{"DatasourceNoData", "DatasourceError", "TestAlert"}, one.Labels.Alertname) {
			continue
		}

		a.firing = true
		if since, _ := time.Parse(time.RFC3339, one.StartsAt); !since.Before(a.since) {
			a.since = since
			a.name = one.Labels.Alertname
		}
	}

	a.firing = a.firing && !notFiring(m.Status) && !notFiring(m.State)
	return a
}

func notFiring(status string) bool {
	return slices.Contains([]string{"resolved", "ok", "pending", "paused", "no_data"}, strings.ToLower(status))
}

// reason returns the reason for the history.
func (a alert) reason() string {
	return strings.TrimSpace(fmt.Sprintf("alert %.100s", strings.Map(func(r rune) rune { return max(r, ' ') }, a.name)))
}
