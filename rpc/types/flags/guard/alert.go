package guard

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
)

// alert is the parsed body of a request from a monitoring system.
type alert struct {
	firing bool
	name   string
	// since is when the newest alert of the request began to fire, or zero if that is unknown.
	since time.Time
}

// parseAlert reads the webhook format of Alertmanager, which Grafana also uses. Any other body is treated as a firing alert, unless
// it is a JSON object with a status or state such as "resolved" or "ok".
func parseAlert(body []byte) alert {
	var payload struct {
		Status, State, Title string
		Alerts               []struct {
			Status, StartsAt string
			Labels           struct{ Alertname string }
		}
	}

	_ = json.Unmarshal(body, &payload) // fields with an unexpected JSON type are left empty
	a := alert{firing: len(payload.Alerts) == 0, name: payload.Title}
	for _, entry := range payload.Alerts {
		// Grafana sends alerts with these names when its queries fail, and when a contact point is tested.
		if notFiring(entry.Status) || slices.Contains([]string{"DatasourceNoData", "DatasourceError", "TestAlert"}, entry.Labels.Alertname) {
			continue
		}

		a.firing = true
		if since, _ := time.Parse(time.RFC3339, entry.StartsAt); !since.Before(a.since) {
			a.since = since
			a.name = entry.Labels.Alertname
		}
	}

	a.firing = a.firing && !notFiring(payload.Status) && !notFiring(payload.State)
	return a
}

func notFiring(status string) bool {
	return slices.Contains([]string{"resolved", "ok", "pending", "paused", "no_data"}, strings.ToLower(status))
}

// reason returns the text that the flag's history records for a rollback. Control characters become spaces.
func (a alert) reason() string {
	return strings.TrimSpace(fmt.Sprintf("alert %.100s", strings.Map(func(r rune) rune { return max(r, ' ') }, a.name)))
}
