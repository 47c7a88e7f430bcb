package webhook

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/webhooks"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// gatherTimeout is how long Statuses waits for other nodes.
	gatherTimeout = 400 * time.Millisecond
	// logInterval is the minimum time between two warnings about one endpoint.
	logInterval = 10 * time.Minute
	// forgetAfter is how long the state of an unused endpoint, which may have been deleted, is kept.
	forgetAfter = 7 * 24 * time.Hour
)

// Endpoint is a configured receiver. Its name and URL together identify its circuit breaker and its status.
type Endpoint struct {
	Name, URL string
	// Revision is the revision of the configuration. A higher one closes the circuit breaker.
	Revision uint64
	// Key returns the signing key. Requests are unsigned if the function or its result is nil.
	Key func() ([]byte, error)
}

func endpointID(name, url string) string { return name + "\x00" + url }

// Message is a request to an endpoint.
type Message struct {
	// ID must be the same in all attempts, so that the receiver can deduplicate them.
	ID string
	// ContentType defaults to JSON.
	ContentType string
	Body        []byte
}

// Sender sends the webhooks of one data type, and keeps this node's circuit breaker and status for each endpoint. It is safe for
// concurrent use.
type Sender struct {
	client *Client
	node   serve.Node
	log    *slog.Logger
	topic  string

	mu        sync.Mutex
	endpoints map[string]*endpointState // by endpointID
}

type endpointState struct {
	revision uint64
	breaker  Breaker
	last     attempt
	usedAt   time.Time
	loggedAt time.Time
}

// attempt is the outcome of a request. Nodes exchange it as JSON.
type attempt struct {
	At           time.Time // the start, so that a deposed leader's timeout does not hide its successor's success
	State, Error string
}

func newAttempt(begun time.Time, err error, isBreakerOpen bool) attempt {
	if err == nil {
		return attempt{At: begun, State: "ok"}
	}

	failed := attempt{At: begun, State: "failing", Error: strings.ToValidUTF8(fmt.Sprintf("%.200s", err), "?")}
	if isBreakerOpen {
		failed.State = "circuit_open"
	}
	return failed
}

// NewSender returns the sender of the named data type. Its idle connections are closed with env.Table.
func NewSender(env serve.Env, dataType string) *Sender {
	s := &Sender{
		client: NewClient(env.Dial), node: env.Node, log: env.Log.With("type", dataType), topic: dataType + ".webhooks",
		endpoints: make(map[string]*endpointState),
	}
	env.Node.HandleGather(s.topic, s.reportAttempts)
	env.OnClose(s.client.Close)
	return s
}

// stateOf returns the state of an endpoint, which it creates if necessary. The caller must hold s.mu.
func (s *Sender) stateOf(e Endpoint) *endpointState {
	id := endpointID(e.Name, e.URL)
	if s.endpoints[id] == nil {
		maps.DeleteFunc(s.endpoints, func(_ string, old *endpointState) bool { return time.Since(old.usedAt) > forgetAfter })
		s.endpoints[id] = &endpointState{}
	}

	state := s.endpoints[id]
	state.usedAt = time.Now()
	if e.Revision > state.revision {
		state.revision = e.Revision
		state.breaker = Breaker{}
	}
	return state
}

// Admit calls Breaker.Admit for an endpoint. A message that is not admitted must stay queued, and has not used up an attempt.
func (s *Sender) Admit(e Endpoint, isUrgent bool) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stateOf(e).breaker.Admit(isUrgent)
}

// Send makes one attempt to deliver a message, and records the outcome. It does not consult the circuit breaker; see Admit. It returns
// an error unless a status of 2xx arrives within 15 seconds. Errors contain neither the path of the URL nor the body of the response.
func (s *Sender) Send(ctx context.Context, e Endpoint, m Message) (Response, error) {
	begun := time.Now()
	resp, err := s.Post(ctx, e, m)
	if err == nil && resp.Status/100 != 2 {
		err = fmt.Errorf("the receiver responded with status %d", resp.Status)
	}

	if !errors.Is(ctx.Err(), context.Canceled) { // a cancellation says nothing about the endpoint
		s.record(e, begun, resp, err)
	}
	return resp, err
}

// Post signs and sends a message, and returns the response regardless of its status. It records nothing, so it is for callers that
// have their own Breaker and call SetStatus.
func (s *Sender) Post(ctx context.Context, e Endpoint, m Message) (Response, error) {
	now := strconv.FormatInt(time.Now().Unix(), 10)
	header := http.Header{"Content-Type": {cmp.Or(m.ContentType, "application/json")}, "Webhook-Id": {m.ID}, "Webhook-Timestamp": {now}}

	if e.Key != nil {
		key, err := e.Key()
		if err != nil {
			return Response{}, fmt.Errorf("read the secret: %w", err)
		}
		if key != nil {
			header.Set("Webhook-Signature", sign(key, m.ID, now, m.Body))
		}
	}
	return s.client.exchange(ctx, e.URL, header, m.Body, drainBodyTimeout)
}

func (s *Sender) record(e Endpoint, begun time.Time, resp Response, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// A receiver that rejects one message is available, and may accept others.
	state := s.stateOf(e)
	if resp.Status == 0 || IsTemporary(resp.Status) {
		state.breaker.Failure(resp.RetryAfter())
	} else {
		state.breaker.Success()
	}

	state.last = newAttempt(begun, err, state.breaker.IsOpen())
	if err != nil && time.Since(state.loggedAt) >= logInterval {
		state.loggedAt = time.Now()
		s.log.Warn("cannot deliver to a webhook", "webhook", e.Name, "error", state.last.Error)
	}
}

// SetStatus sets the delivery status of an endpoint after an attempt that did not go through Send. err is nil for a success, and must
// not contain user data.
func (s *Sender) SetStatus(e Endpoint, begun time.Time, err error, isBreakerOpen bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stateOf(e).last = newAttempt(begun, err, isBreakerOpen)
}

func (s *Sender) reportAttempts([]byte) ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	attempts := make(map[string]attempt)
	for id, state := range s.endpoints {
		attempts[id] = state.last
	}
	return json.Marshal(attempts)
}

// Statuses returns a function that looks up the most recent attempt of any node for an endpoint, or nil. Its first call asks the nodes.
func (s *Sender) Statuses(ctx context.Context) func(name, url string) *pb.DeliveryStatus {
	gather := sync.OnceValue(func() map[string]attempt { return s.gatherAttempts(ctx) })
	return func(name, url string) *pb.DeliveryStatus {
		last, found := gather()[endpointID(name, url)]
		if !found {
			return nil
		}
		return &pb.DeliveryStatus{State: last.State, AttemptedAt: timestamppb.New(last.At), Error: last.Error}
	}
}

func (s *Sender) gatherAttempts(ctx context.Context) map[string]attempt {
	ctx, cancel := context.WithTimeout(ctx, gatherTimeout)
	defer cancel()

	latest := make(map[string]attempt)
	for _, body := range s.node.Gather(ctx, s.topic, nil) {
		var attempts map[string]attempt
		_ = json.Unmarshal(body, &attempts) // a partial status is better than none
		for id, a := range attempts {
			if a.At.After(latest[id].At) {
				latest[id] = a
			}
		}
	}
	return latest
}
