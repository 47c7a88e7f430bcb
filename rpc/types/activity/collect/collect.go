// Package collect ingests events, both from Segment's tracking API, which uses a public write key, and from imports.
package collect

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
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

// Collector serves the ingestion routes and imports. It is safe for concurrent use.
type Collector struct {
	node     serve.Node
	table    *serve.Table
	projects *project.Set
	store    *store.Store
	web      serve.Web

	events, rejectedBatches *prometheus.CounterVec
}

// The values of the "reason" label on the metric of rejected batches.
const (
	reasonKey         = "key"
	reasonUnreadable  = "unreadable"
	reasonSize        = "size"
	reasonRate        = "rate"
	reasonQuota       = "quota"
	reasonUnavailable = "unavailable"
)

// New returns a Collector.
func New(env serve.Env, projects *project.Set, s *store.Store) *Collector {
	c := &Collector{node: env.Node, table: env.Table, projects: projects, store: s, web: env.Web}
	c.events = env.NewCounterVec("holdfast_activity_events_total",
		"Events that this node has stored, including duplicates, or has rejected.", "outcome")

	c.rejectedBatches = env.NewCounterVec("holdfast_activity_refused_batches_total",
		"Requests with events that this node has rejected as a whole.",
		"reason", reasonKey, reasonUnreadable, reasonSize, reasonRate, reasonQuota, reasonUnavailable)
	return c
}

// typeOf returns the event type for a tracking call, or "" for a batch. Browsers abbreviate the call to its first letter.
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

	rejected, err := c.receive(r, kind)
	if err != nil {
		return c.reject(w, err)
	}
	if rejected > 0 {
		w.Header().Set(pb.HeaderRejected, strconv.Itoa(rejected))
	}

	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write([]byte(`{"success":true}`)) // an error means that the client has left
	return nil
}

// receive stores the events of a request, and returns how many were rejected.
func (c *Collector) receive(r *http.Request, kind string) (rejected int, _ error) {
	a := &segment.RequestInfo{Received: serve.Now(c.node).UnixMilli(), Type: kind, Agent: r.UserAgent(), Visitors: c.web.Visitors}
	a.Address, _ = forwarded.Parse(r.RemoteAddr) // non-TCP connections have no address
	a.IsBrowser = strings.HasPrefix(a.Agent, "Mozilla/") && (len(r.PathValue("call")) == 1 || r.Header.Get("Origin") != "")
	p, request, err := c.read(r, a)
	if err != nil {
		return 0, err
	}
	a.DropProperties = p.Settings.DropProperties

	ctx := r.Context()
	if serve.IdempotencyKey(ctx) == "" {
		return c.ingest(ctx, p, request, a)
	}

	// The write key is the credential of these requests, so idempotency keys are scoped to it.
	ctx = access.With(ctx, &access.Principal{Name: "write key:" + p.Settings.WriteKey, Public: serve.IsPublic(ctx)})
	fingerprinted := wrapperspb.String(kind + " " + shortHash(p, request.Text()))
	count, err := serve.Once(ctx, c.table, fingerprinted, func(ctx context.Context) (*wrapperspb.Int64Value, error) {
		rejected, err := c.ingest(ctx, p, request, a)
		return wrapperspb.Int64(int64(rejected)), err
	})
	return int(count.GetValue()), err
}

func (c *Collector) ingest(ctx context.Context, p *project.Project, request *segment.Request, a *segment.RequestInfo) (rejected int, _ error) {
	batch := store.NewBatch(p, a.Received)
	reserved := request.Size
	for e, reason := range request.Events(a) {
		batch.Add(e, reason)

		// A batch's shared context is copied into each event, so the events can be much larger than the request body.
		if batch.Size > memoryFactor*maxBody {
			return 0, errTooLarge
		}

		if batch.Size > reserved+budget.MaxSmallReservation {
			if err := reserve(ctx, 2*(batch.Size-reserved)); err != nil {
				return 0, err
			}
			p.Charge((batch.Size - reserved) / chargedBytes)
			reserved = batch.Size
		}
	}

	p.Charge(max(batch.Stored+batch.Rejected-request.Size/chargedBytes, 1)) // read already charged for the size
	return batch.Rejected, c.commit(ctx, batch)
}

// chargedBytes is the request size that counts as one event against a write key's rate limit.
const chargedBytes = 1024

// read reads and parses a request, checks the rate limit of its write key, and charges the request's size against that limit.
func (c *Collector) read(r *http.Request, a *segment.RequestInfo) (p *project.Project, _ *segment.Request, err error) {
	ctx := r.Context()
	maxUnpacked := maxKeylessBody

	key, _, _ := r.BasicAuth()
	if strings.HasPrefix(key, access.WriteKeyPrefix) { // any other credential is for a proxy, so ignore it
		if p, err = c.admit(ctx, key); err != nil {
			return nil, nil, err
		}
		maxUnpacked = maxBody
	}

	// All visitors of a site share one write key, so senders are identified by their address.
	if !c.projects.IsEmpty() && !isSmallFromBrowser(r) {
		if err := serve.Trust(ctx, access.Visitor(ctx)); err != nil {
			return nil, nil, err
		}
	}

	body, err := readBody(r, maxUnpacked)
	if p != nil && errors.Is(err, errTooLarge) {
		p.Charge(maxBody / chargedBytes)
	}
	if err == nil && p != nil {
		err = charge(p, body) // concurrent requests may have used up the rate limit
	}
	if err != nil {
		return nil, nil, err
	}

	request, err := segment.Parse(body, a.Type == "")
	if err == nil && p == nil {
		if p, err = c.admit(ctx, request.WriteKey); err == nil {
			err = charge(p, body)
		}
	}

	if err != nil {
		return nil, nil, err
	}
	if request.IsTooLong() {
		return nil, nil, errTooLarge
	}
	return p, request, nil
}

// charge returns a rateError if the write key is over its rate limit. Otherwise it charges the body's size against the limit.
func charge(p *project.Project, body []byte) error {
	if wait := p.RetryAfter(); wait > 0 {
		return rateError{wait}
	}
	p.Charge(len(body) / chargedBytes)
	return nil
}

// rateError means that a write key has exceeded its rate limit.
type rateError struct{ wait time.Duration }

func (rateError) Error() string {
	return "the write key sends more than the events_per_second of its project"
}

// admit returns the project of a write key, or an error if the key is over its rate limit.
func (c *Collector) admit(ctx context.Context, key string) (*project.Project, error) {
	p, err := c.projects.ByWriteKey(ctx, key)
	if err != nil {
		return nil, err
	}
	return p, charge(p, nil)
}

// isSmallFromBrowser reports whether a request fits the limits for unauthenticated connections. Browsers are kept under those
// limits so that their idle connections cannot crowd out batches from servers.
func isSmallFromBrowser(r *http.Request) bool {
	const small = 32 << 10
	return r.ContentLength >= 0 && r.ContentLength < small && r.Header.Get("Origin") != ""
}

// rejection is the response to a batch that is rejected as a whole.
type rejection struct {
	status     int
	reason     string // the label in the metric of rejected batches
	kind       serve.Kind
	retryAfter time.Duration // only for a kind that is retryable
}

// rejectionFor classifies an error. Clients discard their events after 400, 401 and 413, and retry after 429 and 503.
func rejectionFor(err error) rejection {
	switch rate, isRate := errors.AsType[rateError](err); {
	case isRate:
		return rejection{http.StatusTooManyRequests, reasonRate, serve.Exhausted, rate.wait}
	case errors.As(err, new(quota.ExceededError)):
		return rejection{http.StatusTooManyRequests, reasonQuota, serve.Exhausted, time.Minute}
	case serve.KindOf(err) == serve.Conflict: // the idempotency key was used for another request
		return rejection{http.StatusConflict, reasonKey, serve.Conflict, 0}
	case errors.Is(err, errTooLarge):
		return rejection{http.StatusRequestEntityTooLarge, reasonSize, serve.Invalid, 0}
	case errors.Is(err, segment.ErrMalformed), serve.KindOf(err) == serve.Invalid:
		return rejection{http.StatusBadRequest, reasonUnreadable, serve.Invalid, 0}
	case serve.KindOf(err) == serve.Unauthenticated, serve.CodeOf(err) == fsm.NotFound:
		return rejection{http.StatusUnauthorized, reasonKey, serve.Unauthenticated, 0}
	}
	return rejection{http.StatusServiceUnavailable, reasonUnavailable, serve.Unavailable, time.Second}
}

// reject counts a rejected batch, and returns err with its HTTP status.
func (c *Collector) reject(w http.ResponseWriter, err error) error {
	r := rejectionFor(err)
	if r.reason == reasonUnavailable {
		err = fmt.Errorf("retry the batch; duplicates are ignored: %w", err)
	}

	c.rejectedBatches.WithLabelValues(r.reason).Inc()
	if r.kind.Retryable {
		w.Header().Set("Retry-After", strconv.Itoa(int((r.retryAfter+time.Second-1)/time.Second)))
	}
	return &runtime.HTTPStatusError{HTTPStatus: r.status, Err: serve.StatusOf(serve.Errorf(r.kind, "%v", err))}
}

// Settings serves SettingsRoute, from which Segment's browser library learns where to send its events.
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
		given, _ := url.Parse(c.web.PublicURL) // --public-url was validated at startup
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
