// Package collect takes events: over Segment's tracking API with a public write key, and in imports.
package collect

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/segment"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// The patterns of the routes.
const (
	SendRoute     = "POST /v1/{call}"
	SettingsRoute = "GET /v1/projects/{key}/settings"
)

// Collector is safe for concurrent use.
type Collector struct {
	projects  *project.Set
	store     *store.Store
	web       serve.Web
	addressOf func(*http.Request) string

	events, refusals *prometheus.CounterVec
}

// The values of the label reason.
const reasonKey, reasonUnreadable, reasonSize, reasonRate, reasonUnavailable = "key", "unreadable", "size", "rate", "unavailable"

// New returns a Collector.
func New(env serve.Env, projects *project.Set, s *store.Store) *Collector {
	c := &Collector{projects: projects, store: s, web: env.Web, addressOf: forwarded.XForwardedFor(env.Web.TrustedProxies...)}
	c.events = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_activity_events_total", Help: "Events that this node has stored, including copies, or has set aside as rejected.",
	}, []string{"outcome"})
	c.refusals = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_activity_refused_batches_total", Help: "Requests with events that this node has refused as a whole.",
	}, []string{"reason"})
	for _, reason := range []string{reasonKey, reasonUnreadable, reasonSize, reasonRate, reasonUnavailable} {
		c.refusals.WithLabelValues(reason)
	}
	return c
}

// Metrics returns the collector's metrics.
func (c *Collector) Metrics() []prometheus.Collector {
	return []prometheus.Collector{c.events, c.refusals}
}

// typeOf returns the type of the event that a call sends, or "" for a batch. Browsers use the first letter.
func typeOf(call string) (_ string, ok bool) {
	for _, name := range [...]string{event.Track, event.Page, event.Screen, event.Identify, event.Group, event.Alias} {
		if call == name || call == name[:1] {
			return name, true
		}
	}
	return "", call == "batch" || call == "b"
}

// Send serves SendRoute.
func (c *Collector) Send(w http.ResponseWriter, r *http.Request) error {
	kind, ok := typeOf(r.PathValue("call"))
	if !ok {
		return serve.Errorf(serve.NotFound, "send events to /v1/batch, track, page, screen, identify, group or alias")
	}
	batch, err := c.receive(r, kind)
	if err != nil {
		return c.refuse(w, err)
	}
	if batch.Rejected > 0 {
		w.Header().Set(pb.HeaderRejected, strconv.Itoa(batch.Rejected))
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write([]byte(`{"success":true}`)) // an error means that the client has left
	return nil
}

func (c *Collector) receive(r *http.Request, kind string) (_ *store.Batch, err error) {
	ctx, received := r.Context(), time.Now().UnixMilli()
	address, _ := forwarded.Parse(c.addressOf(r)) // other networks than TCP have no address
	var p *project.Project
	if key, _, _ := r.BasicAuth(); strings.HasPrefix(key, access.WriteKeyPrefix) { // any other is meant for a proxy
		if p, err = c.admit(r, key); err != nil {
			return nil, err
		}
	} else if !c.projects.IsEmpty() { // the key may be at the end of a body that is too large for a stranger
		serve.Trust(ctx, sender(netip.PrefixFrom(address, min(address.BitLen(), 64)).Masked().String()))
	}
	body, err := readBody(r)
	if err != nil {
		return nil, err
	}
	request, err := segment.Parse(body, kind == "")
	if err != nil {
		if p != nil {
			p.Charge(len(body)/chargedBytes + 1)
		}
		return nil, err
	}
	if p == nil {
		if p, err = c.admit(r, request.WriteKey); err != nil {
			return nil, err
		}
	}
	agent, isShortCall := r.UserAgent(), len(r.PathValue("call")) == 1
	batch := store.NewBatch(p, received)
	for e, reason := range request.Events(&segment.Arrival{
		Received: received, Type: kind, Address: address, Agent: agent, Visitors: c.web.Visitors, DropProperties: p.Settings.DropProperties,
		IsBrowser: strings.HasPrefix(agent, "Mozilla/") && (isShortCall || r.Header.Get("Origin") != ""),
	}) {
		batch.Add(e, reason)
	}
	p.Charge(max(batch.Stored+batch.Rejected, len(body)/chargedBytes+1))
	return batch, c.commit(ctx, batch)
}

// chargedBytes of a body count like an event against the rate of its write key.
const chargedBytes = 1024

// rateError means that a write key must wait.
type rateError struct{ wait time.Duration }

func (rateError) Error() string {
	return "the write key sends more than the events_per_second of its project"
}

// admit returns the project of a write key that is within its rate.
func (c *Collector) admit(r *http.Request, key string) (*project.Project, error) {
	p, err := c.projects.ByWriteKey(r.Context(), key)
	if err != nil {
		return nil, err
	}
	serve.Trust(r.Context(), sender(string(p.ID())))
	if wait := p.Wait(); wait > 0 {
		return nil, rateError{wait}
	}
	return p, nil
}

// sender returns the principal for serve.Trust. Anyone may have a write key, so its connections count like anonymous readers.
func sender(share string) *access.Principal {
	return &access.Principal{
		Name: access.AnonymousName, Founder: "sender:" + share, Grants: []access.Grant{{Role: access.Read, Area: project.Area, Pattern: share}},
	}
}

// refuse chooses the status. Clients discard their events after 400, 401 and 413, and repeat them after 429 and 503.
func (c *Collector) refuse(w http.ResponseWriter, err error) error {
	status, reason, kind, wait := http.StatusServiceUnavailable, reasonUnavailable, serve.Unavailable, time.Second
	rate, isRate := errors.AsType[rateError](err)
	switch {
	case isRate:
		status, reason, kind, wait = http.StatusTooManyRequests, reasonRate, serve.Exhausted, rate.wait
	case errors.Is(err, segment.ErrUnreadable):
		status, reason, kind = http.StatusBadRequest, reasonUnreadable, serve.Invalid
	case errors.Is(err, errTooLarge):
		status, reason, kind = http.StatusRequestEntityTooLarge, reasonSize, serve.Invalid
	case serve.KindOf(err) == serve.Unauthenticated, serve.CodeOf(err) == fsm.NotFound:
		status, reason, kind = http.StatusUnauthorized, reasonKey, serve.Unauthenticated
	default:
		err = fmt.Errorf("send the events again, which counts none twice: %w", err)
	}
	c.refusals.WithLabelValues(reason).Inc()
	if kind.Retryable {
		w.Header().Set("Retry-After", strconv.Itoa(int((wait+time.Second-1)/time.Second)))
	}
	return &runtime.HTTPStatusError{HTTPStatus: status, Err: serve.StatusOf(serve.Errorf(kind, "%v", err))}
}

// Settings serves SettingsRoute, from which Segment's library for browsers learns where to send its events.
func (c *Collector) Settings(w http.ResponseWriter, r *http.Request) error {
	p, err := c.projects.ByWriteKey(r.Context(), r.PathValue("key"))
	if err != nil {
		return err
	}
	base := &url.URL{Scheme: "http", Host: r.Host}
	if r.TLS != nil || r.Header.Get("X-Forwarded-Proto") == "https" {
		base.Scheme = "https"
	}
	if c.web.PublicURLGiven {
		given, _ := url.Parse(c.web.PublicURL) // the flag was checked
		base = cmp.Or(given, base)
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(map[string]any{ // an error means that the client has left
		"integrations": map[string]any{"Segment.io": map[string]any{
			"apiKey": p.Settings.WriteKey, "apiHost": base.Host + base.Path + "/v1", "protocol": base.Scheme, "retryQueue": true,
		}},
		"metrics": map[string]any{"sampleRate": 0},
	})
	return nil
}
