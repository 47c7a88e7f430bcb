// Package provider manages a node's notification providers and controls admission to them. A message needs a concurrency slot, a
// token from the provider's rate limit policy, and a closed circuit breaker. Each node keeps its own circuit breakers, based on
// its own attempts. A provider whose breaker is open is called paused, as in holdfast_notifications_provider_paused.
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
	// httpSlots and mailSlots are the numbers of concurrency slots per provider and priority on a node, for HTTP and SMTP providers
	// respectively. mailSlots is lower because SMTP relays allow few connections.
	httpSlots, mailSlots = 128, 20
	// stallTimeout is how long all concurrency slots can be held without progress before Acquire returns Slow, which makes the sender fail
	// over to the next provider.
	stallTimeout = 3 * time.Second

	// The circuit breaker opens after this many consecutive failures. Each time it reopens, it stays open twice as long.
	failureThreshold   = 5
	minPause, maxPause = 5 * time.Second, time.Minute
	// probeInterval is how often an open circuit breaker lets through a message that would otherwise expire.
	probeInterval = time.Second
)

// The causes for opening the circuit breaker, other than the outcome of an attempt.
const causeRetryAfter, causePolicy = "retry_after", "rate_policy"

// Provider is a provider on this node. It is safe for concurrent use.
type Provider struct {
	// Config includes the decrypted secret. It must not be modified.
	Config *pb.Provider
	// Transport is nil if this node cannot use the provider, for example because it cannot decrypt the secret. Such a provider is always
	// reported as paused.
	Transport channel.Transport

	log      *slog.Logger
	revision uint64                // the revision of the provider's catalog setting
	slots    [pb.Critical]slotPool // indexed by priority-1
	rate     *rateLimiter          // nil without a policy

	mu          sync.Mutex
	failures    int           // consecutive failed attempts
	pause       sleep.Backoff // how long the breaker stays open
	pausedUntil time.Time
	cause       string    // why the breaker last opened: an outcome label, causeRetryAfter or causePolicy
	probedAt    time.Time // when Probe last allowed a message
}

// slotPool holds the concurrency slots of one priority, so that urgent messages never wait for less urgent ones.
type slotPool struct {
	free       *semaphore.Weighted
	acquiredAt atomic.Int64 // when a slot was last acquired, in Unix nanoseconds
}

func newProvider(config *pb.Provider, transport channel.Transport, log *slog.Logger, limits limitspb.LimitsClient) *Provider {
	p := &Provider{Config: config, Transport: transport, log: log.With("provider", config.Name), pause: sleep.Backoff{Min: minPause, Max: maxPause}}
	size := int64(httpSlots)
	if config.Kind == channel.SMTP {
		size = mailSlots
	}

	for i := range p.slots {
		p.slots[i].free = semaphore.NewWeighted(size)
	}

	if config.RatePolicy != "" {
		p.rate = newRateLimiter(limits, config.Name, config.RatePolicy)
	}
	return p
}

// PausedFor returns how much longer the circuit breaker stays open, or 0 if it is closed. For a provider that is unusable on this
// node or was paused by an operator, it always returns maxPause.
func (p *Provider) PausedFor() time.Duration {
	if p.Transport == nil || p.Config.Paused {
		return maxPause
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(0, time.Until(p.pausedUntil))
}

// breakerCause returns why the circuit breaker is open, or "" if it is closed.
func (p *Provider) breakerCause() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Now().After(p.pausedUntil) {
		return ""
	}
	return p.cause
}

// mayHaveRecovered reports whether the circuit breaker was last opened by transient failures. The caller must hold p.mu.
func (p *Provider) mayHaveRecovered() bool {
	return p.cause == channel.Retry.String() || p.cause == channel.Unknown.String()
}

// Probe reports whether one trial message may be sent although the circuit breaker is open.
func (p *Provider) Probe() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if !p.mayHaveRecovered() || time.Since(p.probedAt) < probeInterval {
		return false
	}

	p.probedAt = time.Now()
	return true
}

// Record updates the circuit breaker with the result of an attempt.
func (p *Provider) Record(result channel.Result) {
	failed := result.Outcome == channel.Retry || result.Outcome == channel.Unknown || result.Outcome == channel.Denied
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case result.Outcome == channel.Sent:
		p.failures = 0
		p.pause.Reset()
		if p.mayHaveRecovered() {
			p.pausedUntil = time.Time{}
		}
	case !failed || result.AddressSpecific:
	default:
		p.failures++

		// Failures of attempts that were already in flight when the breaker opened do not double the pause again.
		if (p.failures >= failureThreshold || result.Outcome == channel.Denied) && time.Now().After(p.pausedUntil) {
			p.openBreaker(p.pause.Next(), result.Outcome.String())
		}
		p.openBreaker(result.RetryAfter, causeRetryAfter)
	}
}

// openBreaker keeps the circuit breaker open for at least d. The caller must hold p.mu.
func (p *Provider) openBreaker(d time.Duration, cause string) {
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

// AcquireResult is the result of Acquire: success, or the reason why the provider cannot accept a message now.
type AcquireResult int

// The results of Acquire.
const (
	Acquired AcquireResult = iota
	// Busy means that all concurrency slots are in use, but messages are making progress.
	Busy
	// Slow means that the provider's messages are stalled, or that its rate limit is reached.
	Slow
)

// Acquire waits until deadline for a concurrency slot and a rate limit token. On success, the caller must call Release.
// If waitIfSlow is false, it does not wait for a Slow provider.
func (p *Provider) Acquire(ctx context.Context, priority uint32, deadline time.Time, waitIfSlow bool) AcquireResult {
	pool := &p.slots[priority-1]
	if !pool.free.TryAcquire(1) {
		obstacle := Busy
		if time.Since(time.Unix(0, pool.acquiredAt.Load())) > stallTimeout {
			obstacle = Slow
		}
		if obstacle == Slow && !waitIfSlow {
			return Slow
		}

		waitCtx, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()
		if pool.free.Acquire(waitCtx, 1) != nil {
			return obstacle
		}
	}

	pool.acquiredAt.Store(time.Now().UnixNano())
	if p.rate == nil || p.takeToken(ctx, priority, deadline, waitIfSlow) {
		return Acquired
	}

	pool.free.Release(1)
	return Slow
}

// takeToken takes a rate limit token, waiting until deadline if waitIfSlow is set. If the policy is missing or invalid, it opens
// the circuit breaker.
func (p *Provider) takeToken(ctx context.Context, priority uint32, deadline time.Time, waitIfSlow bool) bool {
	for {
		wait, err := p.rate.take(ctx, priority)
		if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.openBreaker(minPause, causePolicy)
			return false
		}

		if wait == 0 {
			return true
		}
		if !waitIfSlow || sleep.For(ctx, min(wait, time.Until(deadline))) != nil || !time.Now().Before(deadline) {
			return false
		}
	}
}

// Release frees the concurrency slot that Acquire took.
func (p *Provider) Release(priority uint32) { p.slots[priority-1].free.Release(1) }
