package provider

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

const (
	// observationPeriod is how long ConfirmRejection watches the outcomes for other recipients. It watches for further periods while they
	// are inconclusive, up to maxObservation in total.
	observationPeriod, maxObservation = 2 * time.Second, time.Minute
	// probation is how long after an outage with permanent errors no rejection is confirmed, because the provider may be flapping.
	probation = 30 * time.Second
	// probeReservation is how long a probe that has become possible is kept for the message with the highest rank.
	probeReservation = time.Second
	// failingTimeout is how long after its last failure a half-open circuit breaker is still reported. Only a message can close it, so
	// without this limit an idle provider would raise an alert forever.
	failingTimeout = 2 * time.Minute
	// logInterval is the minimum time between two warnings about one provider.
	logInterval = 10 * time.Minute
	// maxFailedSources is the size at which circuit.failedSources is cleared.
	maxFailedSources = 4096
)

// circuit is a circuit breaker that counts the recipients whose messages fail, so that a few bad messages cannot open it however often
// they are retried. Provider.mu guards it.
type circuit struct {
	breaker webhook.Breaker
	// failedUsers are the recipients that have been counted since the last success. The list stops growing when the breaker opens.
	failedUsers []string
	// failedSources holds the jobs and templates whose messages have failed since the last success.
	failedSources map[string]bool

	lastFailure    channel.Outcome
	failedAt       time.Time
	probationUntil time.Time

	// These count events since the circuit was created, so that ConfirmRejection can tell what has happened while it waited.
	successes, failures, probes uint64

	// Until reservedUntil, a message with a rank below reservedRank may not be the probe. reservedJob made the reservation.
	reservedJob   string
	reservedRank  uint32
	reservedUntil time.Time
}

// Source is where a message comes from.
type Source struct{ Job, Template string }

// Attempt describes a message that was passed to a provider.
type Attempt struct {
	User string
	Source
	// FollowsOutage is true if the message has already waited for a failing provider, perhaps on another node.
	FollowsOutage bool
}

// circuitFor returns the circuit for a device's address, which is "" on other channels than push. A provider has one circuit, except
// that Web Push has one for each push service, because those fail independently. The caller must hold p.mu.
func (p *Provider) circuitFor(address string) *circuit {
	service := ""
	if p.Config.Kind == channel.WebPush {
		service = channel.PushService(p.Config, address)
	}

	if p.circuits[service] == nil {
		p.circuits[service] = &circuit{failedSources: make(map[string]bool)}
	}
	return p.circuits[service]
}

// isFailing reports whether operators should be told that the circuit breaker is open.
func (c *circuit) isFailing() bool {
	return c.breaker.IsOpen() && (time.Since(c.failedAt) < failingTimeout || c.breaker.Wait(false) > 0)
}

// ProbeClaim describes a message that wants to probe an open circuit breaker before its backoff has passed. The zero value claims
// nothing, so the message waits for the backoff.
type ProbeClaim struct {
	Source
	Priority uint32
	// IsSingle is true if the message's job has one recipient.
	IsSingle bool
	// TimeLeft is the time until the message expires.
	TimeLeft time.Duration
	// IsFirstAttempt is true if the message has not failed before.
	IsFirstAttempt bool
	// IsAtMostOnce is true if the message is not retried after an unknown outcome.
	IsAtMostOnce bool
}

// rank orders the messages that compete for a probe. Those whose job and template have not failed come first, because the failures may
// be the fault of one send. Then higher priorities come first, and then single messages before bulk sends.
func (c *circuit) rank(claim ProbeClaim) uint32 {
	if claim == (ProbeClaim{}) {
		return 0
	}

	rank := 2 * claim.Priority
	if claim.IsSingle {
		rank++
	}

	for _, source := range []string{claim.Job, claim.Template} {
		if !c.failedSources[source] {
			rank += 2 * pb.Critical
		}
	}
	return rank
}

// isUrgent reports whether a message may probe before the backoff has passed.
func (c *circuit) isUrgent(claim ProbeClaim) bool {
	switch {
	case claim == ProbeClaim{}:
		return false
	case c.breaker.Wait(false) > claim.TimeLeft/2: // it has little to lose
		return true
	case claim.IsAtMostOnce && c.lastFailure == channel.Unknown && claim.Priority != pb.Critical: // a failed probe would lose it
		return false
	}

	// The failures so far may have been those of bad messages, which must not hold back new ones.
	return claim.IsFirstAttempt
}

// wait is Provider.Wait for one circuit.
func (c *circuit) wait(claim ProbeClaim) time.Duration {
	if !c.breaker.IsOpen() {
		return 0
	}

	isUrgent := c.isUrgent(claim)
	wait := c.breaker.Wait(isUrgent)
	rank := c.rank(claim)
	isReserved := time.Now().Before(c.reservedUntil)
	if isReserved && rank < c.reservedRank {
		return max(wait, probeReservation)
	}

	// Otherwise a backlog of bad messages would take every probe before this message asks again.
	if isUrgent && wait > 0 && (!isReserved || rank > c.reservedRank || claim.Job == c.reservedJob) {
		c.reservedJob = claim.Job
		c.reservedRank = rank
		c.reservedUntil = time.Now().Add(wait + probeReservation)
	}
	return wait
}

// Wait returns 0 if Admit would succeed, and otherwise how long to wait before asking again. In that case, it may reserve the next
// probe for claim. address is a device's address, or "" on other channels than push.
func (p *Provider) Wait(address string, claim ProbeClaim) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(p.disabledFor(), p.circuitFor(address).wait(claim))
}

// IsReservedFor reports whether the next probe is reserved for a job that has not failed. Its messages must ask again when Wait says
// so, or they miss their turn.
func (p *Provider) IsReservedFor(address, job string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	c := p.circuitFor(address)
	return c.reservedJob == job && !c.failedSources[job] && time.Now().Before(c.reservedUntil)
}

// Permit is a circuit breaker's permission for one attempt. Its holder must call either Record or Cancel.
type Permit struct {
	provider *Provider
	circuit  *circuit
	issuedAt time.Time
	isProbe  bool
	// earlierProbes is circuit.probes before the permit was issued.
	earlierProbes uint64
}

// Admit returns a permit if the circuit breaker is closed, or if it is half-open and the message becomes its probe. The arguments are
// those of Wait.
func (p *Provider) Admit(address string, claim ProbeClaim) (_ Permit, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	c := p.circuitFor(address)
	if p.disabledFor() > 0 || c.wait(claim) > 0 || c.breaker.Admit(c.isUrgent(claim)) > 0 {
		return Permit{}, false
	}

	permit := Permit{provider: p, circuit: c, issuedAt: time.Now(), isProbe: c.breaker.IsOpen(), earlierProbes: c.probes}
	if permit.isProbe {
		c.probes++
		if c.lastFailure.IsPermanent() {
			c.probationUntil = time.Now().Add(probation)
		}
	}
	return permit, true
}

// Cancel returns a permit whose message was not sent.
func (permit Permit) Cancel() {
	if !permit.isProbe {
		return
	}

	permit.provider.mu.Lock()
	defer permit.provider.mu.Unlock()
	permit.circuit.breaker.CancelProbe()
}

// Record updates the circuit breaker and the provider's delivery status with the result of an attempt.
func (permit Permit) Record(attempt Attempt, result channel.Result) {
	if !result.Scope.MayBeProvider() {
		permit.Cancel()
		return
	}

	p := permit.provider
	c := permit.circuit
	p.mu.Lock()
	defer p.mu.Unlock()

	p.slowStart.record(result.Outcome, p.inFlight())
	if result.Outcome == channel.Sent {
		c.recordSuccess()
	} else {
		c.recordFailure(attempt, result)
	}

	// Log a failed probe and not the opening, because attempts in flight often close the breaker again at once.
	if permit.isProbe && c.breaker.IsOpen() && time.Since(p.loggedAt) >= logInterval {
		p.loggedAt = time.Now()
		p.log.Warn("the circuit breaker of a notification provider is open", "error", statusError(result))
	}
	p.statuses.SetStatus(webhook.Endpoint{Name: p.Config.Name, URL: p.Config.Url}, permit.issuedAt, statusError(result), c.breaker.IsOpen())
}

func (c *circuit) recordSuccess() {
	c.successes++
	c.failedUsers = nil
	clear(c.failedSources)
	c.breaker.Success()
}

func (c *circuit) recordFailure(attempt Attempt, result channel.Result) {
	c.lastFailure = result.Outcome
	c.failedAt = time.Now()

	if len(c.failedSources) >= maxFailedSources {
		clear(c.failedSources)
	}
	c.failedSources[attempt.Job] = true
	c.failedSources[attempt.Template] = true

	retryAfter := result.RetryAfter
	if result.Scope == channel.ScopeAddress {
		retryAfter = 0
	}

	switch {
	case result.Outcome == channel.Denied:
		c.breaker.Trip()
	case c.breaker.IsOpen(), retryAfter > 0, result.Scope == channel.ScopeProvider:
		c.breaker.Failure(retryAfter)
	case attempt.FollowsOutage && result.Outcome.IsPermanent() && c.successes == 0:
		// The outage began before this circuit was created. Its retries are too far apart for ConfirmRejection to notice it again.
		c.breaker.Trip()
	case !slices.Contains(c.failedUsers, attempt.User):
		c.failures++
		c.failedUsers = append(c.failedUsers, attempt.User)
		c.breaker.Failure(0)
	}
}

// statusError describes a result for operators. It is nil for a success. It omits the text of a response, which may contain an address.
func statusError(result channel.Result) error {
	switch {
	case result.Outcome == channel.Sent:
		return nil
	case result.Code != 0:
		return fmt.Errorf("the receiver responded with status %d", result.Code)
	}
	return errors.New(result.Detail)
}

// ConfirmRejection reports whether the permanent error that was passed to Record is about the message or its address. It returns false if
// the provider is failing for other recipients too, or if ctx is done. It blocks for up to maxObservation, and usually for one
// observationPeriod.
func (permit Permit) ConfirmRejection(ctx context.Context) bool {
	start := time.Now()
	before := permit.observe()
	if permit.isProbe || before.isOnProbation {
		return false
	}

	for sleep.For(ctx, observationPeriod) == nil {
		after := permit.observe()

		// A breaker that has opened and was closed by an attempt in flight has only seen a run of bad addresses. One that needed a
		// probe has seen an outage.
		if after.isOpen || after.probes != permit.earlierProbes {
			return false
		}

		// Keep watching while the failures spread, or while a rate limit holds back the messages that would tell.
		isInconclusive := after.successes == before.successes && (after.failures != before.failures || after.isThrottled)
		if !isInconclusive || time.Since(start) >= maxObservation {
			return true
		}
		before = after
	}
	return false
}

// observation is a snapshot of a circuit.
type observation struct {
	successes, failures, probes        uint64
	isOpen, isOnProbation, isThrottled bool
}

func (permit Permit) observe() observation {
	p := permit.provider
	c := permit.circuit
	p.mu.Lock()
	defer p.mu.Unlock()

	return observation{
		successes: c.successes, failures: c.failures, probes: c.probes,
		isOpen: c.breaker.IsOpen(), isOnProbation: time.Now().Before(c.probationUntil), isThrottled: time.Since(p.throttledAt) < observationPeriod,
	}
}
