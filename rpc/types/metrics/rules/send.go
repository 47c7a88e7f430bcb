package rules

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// resendInterval is how often a firing alert is resent to Alertmanager, which resolves it after alertTTL without an update.
	resendInterval, alertTTL = time.Minute, 4 * time.Minute
	// Retries use exponential backoff from minBackoff to resendInterval.
	minBackoff = time.Second
)

// delivery tracks which alert state changes of a rule group have been delivered to one receiver.
type delivery struct {
	// delivered is the tick up to which the receiver has all changes.
	delivered int64
	// attemptedTick is the tick of the last delivery attempt.
	attemptedTick int64
	sentAt        time.Time
	// backoff is the current retry delay, counted from sentAt. It is 0 unless the last attempt failed.
	backoff time.Duration
}

// delivery returns the delivery state of a receiver. The caller must hold term.mu.
func (r *activeGroup) delivery(receiver string) *delivery {
	if r.deliveries[receiver] == nil {
		r.deliveries[receiver] = &delivery{}
	}

	d := r.deliveries[receiver]
	if r.state != nil {
		d.delivered = min(max(d.delivered, r.state.Delivered[receiver]), r.state.Tick)
	}
	return d
}

// due returns the alerts to send to a receiver, and how long to wait before sending them.
func (d *delivery) due(kind string, s *State) (alerts []Alert, wait time.Duration) {
	lastChange := int64(0)
	for _, a := range s.Alerts {
		isChanged := max(a.FiredAt, a.ResolvedAt) > d.delivered
		if isRepeated := kind == pb.Alertmanager && a.State() == pb.Firing; isChanged || isRepeated {
			alerts = append(alerts, a)
			lastChange = max(lastChange, a.FiredAt, a.ResolvedAt)
		}
	}

	// Send older alerts first. An alert that fires again has the same labels as its resolved predecessor, and the predecessor must not
	// overwrite it at the receiver.
	slices.SortStableFunc(alerts, func(a, b Alert) int { return cmp.Compare(a.FiredAt, b.FiredAt) })
	switch {
	case d.backoff > 0 && lastChange > d.attemptedTick: // retry soon: a receiver that rejected one alert may accept newer ones
		wait = minBackoff
	case d.backoff > 0:
		wait = d.backoff
	case lastChange <= d.delivered:
		wait = resendInterval
	}

	return alerts, wait - min(time.Since(d.sentAt), wait)
}

// send delivers a group's due alerts to a receiver, and returns the delay until the next check. key is the group's partition key
// followed by the receiver's name.
func (t *term) send(ctx context.Context, key string) time.Duration {
	receiver, exists := t.Receivers.settings.Get(key[pages.IDSize:])
	t.mu.Lock()

	active := t.groups[key[:pages.IDSize]]
	if !exists || receiver.Value.Paused || active == nil || active.state == nil || active.group.isPaused() || receiver.Value.Database != active.database.Name {
		t.mu.Unlock()
		return leaderjob.NoRequeue
	}

	d := active.delivery(receiver.Name)
	tick := active.state.Tick
	alerts, wait := d.due(receiver.Value.Kind, active.state)
	t.mu.Unlock()

	switch {
	case len(alerts) == 0:
		return leaderjob.NoRequeue
	case wait == 0:
		t.deliver(ctx, receiver.Value, withLabels(alerts, receiver.Value.Labels), d, tick)
	}
	return wait
}

// withLabels adds labels to alerts in place. They override the alerts' own labels, so that one tenant cannot impersonate another.
func withLabels(alerts []Alert, added map[string]string) []Alert {
	for i, a := range alerts {
		all := labels.NewBuilder(a.Labels)
		for name, value := range added {
			all.Set(name, value)
		}
		alerts[i].Labels = all.Labels()
	}
	return alerts
}

// deliver posts alerts to a receiver, and records the outcome in d.
func (t *term) deliver(ctx context.Context, receiver *pb.MetricReceiver, alerts []Alert, d *delivery, tick int64) {
	if _, err := serve.AwaitDeliveries(ctx, t.node, pb.TypeID); err != nil {
		return
	}

	var body any
	target := receiver.Url

	if receiver.Kind == pb.Webhook {
		body = webhookBody(receiver.Name, t.externalURL.String(), alerts)
	} else {
		target, body = alertmanagerURL(target), alertmanagerBody(alerts)
	}

	text, _ := json.Marshal(body) // cannot fail with these types
	err := t.client.Post(ctx, target, http.Header{"Content-Type": {"application/json"}}, text)

	t.mu.Lock()
	defer t.mu.Unlock()

	if d.sentAt, d.attemptedTick = time.Now(), tick; err == nil {
		d.delivered = tick
		d.backoff = 0
		t.messages.WithLabelValues("ok").Inc()
		return
	}

	if d.backoff == 0 && ctx.Err() == nil {
		t.log.Warn("cannot send alerts; will retry", "receiver", receiver.Name, "error", err)
	}

	d.backoff = min(max(2*d.backoff, minBackoff), resendInterval)
	t.messages.WithLabelValues("failed").Inc()
}

func alertmanagerURL(given string) string {
	const path = "/api/v2/alerts"
	u, _ := url.Parse(given) // validated before it was stored
	u.Path = strings.TrimSuffix(strings.TrimSuffix(u.Path, "/"), path) + path
	return u.String()
}

// message is the JSON form of an alert, for both Alertmanager and webhook receivers.
type message struct {
	Status      string            `json:"status,omitempty"`
	Labels      map[string]string `json:"labels"`
	Annotations map[string]string `json:"annotations"`
	StartsAt    time.Time         `json:"startsAt"`
	EndsAt      time.Time         `json:"endsAt"`
	Fingerprint string            `json:"fingerprint,omitempty"`
}

func messageOf(a Alert) message {
	m := message{Labels: a.Labels.Map(), Annotations: a.Annotations, StartsAt: time.UnixMilli(a.FiredAt).UTC()}
	if m.Annotations == nil {
		m.Annotations = map[string]string{}
	}
	if a.ResolvedAt != 0 {
		m.EndsAt = time.UnixMilli(a.ResolvedAt).UTC()
	}
	return m
}

func alertmanagerBody(alerts []Alert) (body []message) {
	for _, a := range alerts {
		m := messageOf(a)
		if a.ResolvedAt == 0 {
			m.EndsAt = time.Now().Add(alertTTL).UTC()
		}
		body = append(body, m)
	}
	return body
}

// webhookBody returns Alertmanager's version 4 webhook payload.
func webhookBody(receiver, externalURL string, alerts []Alert) map[string]any {
	const resolved = "resolved"
	status := resolved

	common := alerts[0].Labels.Map()
	var messages []message
	for _, a := range alerts {
		m := messageOf(a)
		set := make(model.LabelSet)
		a.Labels.Range(func(l labels.Label) { set[model.LabelName(l.Name)] = model.LabelValue(l.Value) })
		if m.Status, m.Fingerprint = resolved, set.Fingerprint().String(); a.ResolvedAt == 0 {
			m.Status = pb.Firing
			status = pb.Firing
		}

		for name, value := range common {
			if m.Labels[name] != value {
				delete(common, name)
			}
		}
		messages = append(messages, m)
	}

	return map[string]any{
		"version": "4", "status": status, "receiver": receiver, "alerts": messages, "truncatedAlerts": 0, "groupKey": "{}:{}", "externalURL": externalURL,
		"groupLabels": struct{}{}, "commonLabels": common, "commonAnnotations": struct{}{},
	}
}
