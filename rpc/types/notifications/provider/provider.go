// Package provider keeps the providers of notifications on a node. It decides when one may be used: a message needs a
// place, a token of the rate policy, and a provider that is not paused. Each node decides from its own attempts.
package provider

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

const (
	// The number of messages that one provider gets at a time from a node, for each priority. Relays allow few connections.
	httpPlaces, mailPlaces = 128, 20
	// stalledAfter is how long all places can be taken by the same messages before the next provider is used.
	stalledAfter = 3 * time.Second

	// After this many failures in a row, a provider is paused. The pause doubles with each further one.
	tolerated          = 5
	minPause, maxPause = 5 * time.Second, time.Minute
	// probeInterval is how often a provider that is paused after failures is tried with a message that would expire meanwhile.
	probeInterval = time.Second
)

// The causes of a pause that are no outcomes of attempts.
const causeAsked, causePolicy = "retry_after", "rate_policy"

// Provider is a provider on this node. It is safe for concurrent use.
type Provider struct {
	// Config has the secret. It must not be changed.
	Config *pb.Provider
	// Transport is nil if this node cannot use the provider, which is then always paused.
	Transport channel.Transport

	log      *slog.Logger
	revision uint64
	places   [pb.Critical]places
	rate     *rate // nil without a policy

	mu          sync.Mutex
	failures    int
	pause       time.Duration
	pausedUntil time.Time
	cause       string
	probedAt    time.Time
}

// places belong to one priority, so that urgent messages never wait for others.
type places struct {
	free    *semaphore.Weighted
	takenAt atomic.Int64 // when the last one was taken, in nanoseconds since 1970
}

func newProvider(config *pb.Provider, transport channel.Transport, log *slog.Logger, limits limitspb.LimitsClient) *Provider {
	p := &Provider{Config: config, Transport: transport, log: log.With("provider", config.Name)}
	size := int64(httpPlaces)
	if config.Kind == channel.SMTP {
		size = mailPlaces
	}

	for i := range p.places {
		p.places[i].free = semaphore.NewWeighted(size)
	}

	if config.RatePolicy != "" {
		p.rate = newRate(limits, config.Name, config.RatePolicy)
	}
	return p
}

// Paused returns how long the provider is still paused, or 0.
func (p *Provider) Paused() time.Duration {
	if p.Transport == nil || p.Config.Paused {
		return maxPause
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(0, time.Until(p.pausedUntil))
}

// causeOfPause returns why the provider is paused, or "".
func (p *Provider) causeOfPause() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Now().After(p.pausedUntil) {
		return ""
	}
	return p.cause
}

// mayHaveRecovered reports whether the last pause came from failures. The caller holds the mutex.
func (p *Provider) mayHaveRecovered() bool {
	return p.cause == channel.Retry.String() || p.cause == channel.Unknown.String()
}

// Probe reports whether one message may be sent in spite of the pause.
func (p *Provider) Probe() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if !p.mayHaveRecovered() || time.Since(p.probedAt) < probeInterval {
		return false
	}

	p.probedAt = time.Now()
	return true
}

// Record learns from the result of an attempt.
func (p *Provider) Record(r channel.Result) {
	failed := r.Outcome == channel.Retry || r.Outcome == channel.Unknown || r.Outcome == channel.Denied
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case r.Outcome == channel.Sent:
		p.failures = 0
		p.pause = 0
		if p.mayHaveRecovered() {
			p.pausedUntil = time.Time{}
		}
	case !failed || r.OfAddress:
	default:
		p.failures++

		// Attempts that were under way together count as one further failure.
		if (p.failures >= tolerated || r.Outcome == channel.Denied) && time.Now().After(p.pausedUntil) {
			p.pause = min(max(2*p.pause, minPause), maxPause)
			p.pauseFor(p.pause, r.Outcome.String())
		}
		p.pauseFor(r.RetryAfter, causeAsked)
	}
}

// pauseFor extends the pause. The caller holds the mutex.
func (p *Provider) pauseFor(d time.Duration, cause string) {
	now := time.Now()
	if d <= 0 || now.Add(d).Before(p.pausedUntil) {
		return
	}
	if now.After(p.pausedUntil) {
		p.log.Warn("the circuit breaker of a notification provider is open; the delivery logs of its recipients have its responses", "cause", cause, "pause", d)
	}

	p.pausedUntil = now.Add(d)
	p.cause = cause
}

// Obstacle says why a provider cannot take a message now.
type Obstacle int

// The obstacles.
const (
	None Obstacle = iota
	// Busy means that all places are taken, but messages move.
	Busy
	// Slow means that its messages hang, or that its rate is used up.
	Slow
)

// Acquire takes a place and a token, and waits for them until a deadline. Without an obstacle, the caller must call Release.
// If patient is false, it does not wait for a Slow provider.
func (p *Provider) Acquire(ctx context.Context, priority uint32, deadline time.Time, patient bool) Obstacle {
	own := &p.places[priority-1]
	if !own.free.TryAcquire(1) {
		obstacle := Busy
		if time.Since(time.Unix(0, own.takenAt.Load())) > stalledAfter {
			obstacle = Slow
		}
		if obstacle == Slow && !patient {
			return Slow
		}

		waiting, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()

		if own.free.Acquire(waiting, 1) != nil {
			return obstacle
		}
	}

	own.takenAt.Store(time.Now().UnixNano())
	if p.rate == nil || p.takeToken(ctx, priority, deadline, patient) {
		return None
	}

	own.free.Release(1)
	return Slow
}

func (p *Provider) takeToken(ctx context.Context, priority uint32, deadline time.Time, patient bool) bool {
	for {
		wait, err := p.rate.take(ctx, priority)
		if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.pauseFor(minPause, causePolicy)
			return false
		}

		if wait == 0 {
			return true
		}
		if !patient || sleep.For(ctx, min(wait, time.Until(deadline))) != nil || !time.Now().Before(deadline) {
			return false
		}
	}
}

// Release frees the place that Acquire has taken.
func (p *Provider) Release(priority uint32) { p.places[priority-1].free.Release(1) }
