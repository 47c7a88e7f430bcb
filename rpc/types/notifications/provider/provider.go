// Package provider manages a node's notification providers and controls admission to them. A message needs a concurrency slot, a
// token from the provider's rate limit policy, and a permit from its circuit breaker. Each node keeps its own circuit breakers, based
// on its own attempts.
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
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

const (
	// httpSlots and mailSlots are the numbers of concurrency slots per provider and priority on a node, for HTTP and SMTP providers
	// respectively. mailSlots is lower because SMTP relays allow few connections.
	httpSlots, mailSlots = 128, 20
	// stallTimeout is how long all concurrency slots can be held without progress before Acquire returns Slow, which makes the sender fail
	// over to the next provider.
	stallTimeout = 3 * time.Second

	// policyRetryDelay is how long a provider is not used after its rate limit policy turned out to be missing or invalid.
	policyRetryDelay = 5 * time.Second
	// disabledRetryDelay is how long messages wait for a provider that is paused, or that this node cannot use.
	disabledRetryDelay = time.Minute
)

// Provider is a provider on this node. It is safe for concurrent use.
type Provider struct {
	// Config includes the decrypted secret. It must not be modified.
	Config *pb.Provider
	// Transport is nil if this node cannot use the provider, for example because it cannot decrypt the secret.
	Transport channel.Transport

	log      *slog.Logger
	statuses *webhook.Sender       // keeps the delivery status
	revision uint64                // the revision of the provider's catalog setting
	sequence uint64                // see pb.StoredProvider.Sequence
	slots    [pb.Critical]slotPool // indexed by priority-1
	rate     *rateLimiter          // nil without a policy

	mu           sync.Mutex
	circuits     map[string]*circuit // see circuitFor
	slowStart    slowStart
	policyLostAt time.Time // when the rate limit policy was last found missing or invalid
	loggedAt     time.Time // when the last warning was logged
	throttledAt  time.Time // when a message last had to wait for a rate limit token
}

// slotPool holds the concurrency slots of one priority, so that urgent messages never wait for less urgent ones.
type slotPool struct {
	free       *semaphore.Weighted
	inUse      atomic.Int64
	acquiredAt atomic.Int64 // when a slot was last acquired, in Unix nanoseconds
}

func newProvider(config *pb.Provider, transport channel.Transport, log *slog.Logger, limits limitspb.LimitsClient, statuses *webhook.Sender) *Provider {
	p := &Provider{Config: config, Transport: transport, log: log.With("provider", config.Name), statuses: statuses, circuits: make(map[string]*circuit)}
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

// disabledFor returns how long to wait before asking again if the provider's configuration keeps it from sending, and otherwise 0.
// The caller must hold p.mu.
func (p *Provider) disabledFor() time.Duration {
	if p.Transport == nil || p.Config.Paused {
		return disabledRetryDelay
	}
	return max(0, time.Until(p.policyLostAt.Add(policyRetryDelay)))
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
// If waitIfSlow is false, it does not wait for a Slow provider. An express message gets a token before the others of its priority.
func (p *Provider) Acquire(ctx context.Context, priority uint32, express bool, deadline time.Time, waitIfSlow bool) AcquireResult {
	pool := &p.slots[priority-1]
	if !p.tryAcquire(pool) {
		obstacle := Busy
		if time.Since(time.Unix(0, pool.acquiredAt.Load())) > stallTimeout {
			obstacle = Slow
		}
		if obstacle == Slow && !waitIfSlow {
			return Slow
		}

		waitCtx, cancel := context.WithDeadline(ctx, deadline)
		defer cancel()
		if p.awaitSlot(waitCtx, pool) != nil {
			return obstacle
		}
	}

	pool.acquiredAt.Store(time.Now().UnixNano())
	if p.rate == nil || p.takeToken(ctx, rankOf(priority, express), deadline, waitIfSlow) {
		return Acquired
	}

	p.Release(priority)
	return Slow
}

// tryAcquire takes a concurrency slot if one is free and slow start allows it.
func (p *Provider) tryAcquire(pool *slotPool) bool {
	if !p.isBelowWindow(pool) || !pool.free.TryAcquire(1) {
		return false
	}

	pool.inUse.Add(1)
	return true
}

// awaitSlot is like tryAcquire, but waits until ctx is done.
func (p *Provider) awaitSlot(ctx context.Context, pool *slotPool) error {
	if err := sleep.Until(ctx, windowPollInterval, func() bool { return p.isBelowWindow(pool) }); err != nil {
		return err
	}
	if err := pool.free.Acquire(ctx, 1); err != nil {
		return err
	}

	pool.inUse.Add(1)
	return nil
}

// takeToken takes a rate limit token, waiting until deadline if waitIfSlow is set. If the policy is missing or invalid, it disables
// the provider for policyRetryDelay.
func (p *Provider) takeToken(ctx context.Context, rank uint32, deadline time.Time, waitIfSlow bool) bool {
	for {
		wait, err := p.rate.take(ctx, rank)
		if wait == 0 {
			return true
		}

		kind := serve.KindOf(err)
		isPolicyLost := kind == serve.NotFound || kind == serve.Invalid
		p.mu.Lock()
		p.throttledAt = time.Now()
		if isPolicyLost {
			p.policyLostAt = time.Now()
		}
		p.mu.Unlock()

		if isPolicyLost || !waitIfSlow || sleep.For(ctx, min(wait, time.Until(deadline))) != nil || !time.Now().Before(deadline) {
			return false
		}
	}
}

// Release frees the concurrency slot that Acquire took.
func (p *Provider) Release(priority uint32) {
	pool := &p.slots[priority-1]
	pool.inUse.Add(-1)
	pool.free.Release(1)
}
