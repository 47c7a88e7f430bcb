package rules

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// resendInterval is how often a firing alert is resent to Alertmanager, which resolves it after alertTTL without an update.
const resendInterval, alertTTL = time.Minute, 4 * time.Minute

// delivery tracks which alert state changes of a rule group have been delivered to one receiver.
type delivery struct {
	// delivered is the tick up to which the receiver has all changes.
	delivered int64
	// attemptedTick is the tick of the last delivery attempt.
	attemptedTick int64
	sentAt        time.Time
	// retryDelay is counted from sentAt. It is 0 unless the last attempt failed.
	retryDelay time.Duration
	backoff    sleep.Backoff
	// isHeld is set while the receiver's circuit breaker holds the alerts back.
	isHeld bool
}

// isFailing reports whether the receiver has a problem beyond a single failed attempt.
func (d *delivery) isFailing() bool { return d.isHeld || d.backoff.Count() > 1 }

// delivery returns the delivery state of a receiver. The caller must hold term.mu.
func (r *activeGroup) delivery(receiver string) *delivery {
	if r.deliveries[receiver] == nil {
		r.deliveries[receiver] = &delivery{backoff: webhook.Backoff()}
	}

	d := r.deliveries[receiver]
	if r.state != nil {
		d.delivered = min(max(d.delivered, r.state.Delivered[receiver]), r.state.Tick)
	}
	return d
}

// due returns the alerts to send to a receiver, how long to wait before sending them, and whether they include a change that
// has not been attempted.
func (d *delivery) due(kind string, s *State) (alerts []Alert, wait time.Duration, isNew bool) {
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

	isNew = lastChange > max(d.attemptedTick, d.delivered)
	switch {
	case d.retryDelay > 0 && isNew: // retry soon: a receiver that rejected one alert may accept newer ones
		wait = d.backoff.Min
	case d.retryDelay > 0:
		wait = d.retryDelay
	case lastChange <= d.delivered:
		wait = resendInterval
	}

	return alerts, wait - min(time.Since(d.sentAt), wait), isNew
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
	alerts, wait, isNew := d.due(receiver.Value.Kind, active.state)

	endpoint := t.Receivers.endpoint(receiver)
	d.isHeld = false
	if len(alerts) > 0 && wait == 0 {
		wait = t.Receivers.sender.Admit(endpoint, isNew)
		d.isHeld = wait > 0
	}
	t.mu.Unlock()

	switch {
	case len(alerts) == 0:
		return leaderjob.NoRequeue
	case wait == 0:
		t.deliver(ctx, endpoint, receiver.Value.Kind, withLabels(alerts, receiver.Value.Labels), d, tick)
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
func (t *term) deliver(ctx context.Context, endpoint webhook.Endpoint, kind string, alerts []Alert, d *delivery, tick int64) {
	if _, err := serve.AwaitDeliveries(ctx, t.node, pb.TypeID); err != nil {
		return
	}

	var body any
	if kind == pb.Webhook {
		body = webhookBody(endpoint.Name, t.externalURL.String(), alerts)
	} else {
		body = alertmanagerBody(alerts)
	}

	// A retry may include further changes, and must then not look like a duplicate. So the ID is a hash of the content.
	text, _ := json.Marshal(body) // cannot fail with these types
	id := sha256.Sum256(text)
	_, err := t.Receivers.sender.Send(ctx, endpoint, webhook.Message{ID: fmt.Sprintf("msg_%x", id[:16]), Body: text})

	t.mu.Lock()
	defer t.mu.Unlock()

	d.sentAt = time.Now()
	d.attemptedTick = tick
	if err != nil {
		d.retryDelay = d.backoff.Next()
		t.messages.WithLabelValues("failed").Inc()
		return
	}

	d.delivered = tick
	d.retryDelay = 0
	d.backoff.Reset()
	t.messages.WithLabelValues("ok").Inc()
}

// targetOf returns the URL to which a receiver's alerts are posted.
func targetOf(r *pb.MetricReceiver) string {
	if r.Kind == pb.Webhook {
		return r.Url
	}

	const path = "/api/v2/alerts"
	u, _ := url.Parse(r.Url) // validated before it was stored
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

		maps.DeleteFunc(common, func(name, value string) bool { return m.Labels[name] != value })
		messages = append(messages, m)
	}

	return map[string]any{
		"version": "4", "status": status, "receiver": receiver, "alerts": messages, "truncatedAlerts": 0, "groupKey": "{}:{}", "externalURL": externalURL,
		"groupLabels": struct{}{}, "commonLabels": common, "commonAnnotations": struct{}{},
	}
}
