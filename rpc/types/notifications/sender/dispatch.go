package sender

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/provider"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

const (
	// busyWaitTimeout is how long a page (a batch of queue entries) waits for a busy provider before its deliveries are parked, that is,
	// moved to a separate queue for that provider. parkedWaitTimeout is how long a page of parked deliveries waits for its provider before
	// the queue is read again.
	busyWaitTimeout, parkedWaitTimeout = 50 * time.Millisecond, time.Second
	// notReadyDelay is how long a delivery is postponed if this node does not yet have its template, signing key or providers.
	notReadyDelay = time.Second
	maxBackoff    = 5 * time.Minute
)

// delivery is a delivery that is due. For a digest, the fields describe its first notification.
type delivery struct {
	work *state.Work
	*state.Delivery
	notification *state.Notification
	plan         *state.Plan
	suppressions suppressionCheck
}

func deliveryOf(w *state.Work) *delivery {
	n := w.Notifications[0]
	return &delivery{work: w, Delivery: machine.DeliveryOf(n, w.Channel), notification: n, plan: n.Plan}
}

func (d *delivery) target() *state.Target {
	t := &state.Target{User: d.notification.User, Channel: d.Channel}
	for _, n := range d.work.Notifications {
		t.Notifications = append(t.Notifications, n.Id)
	}
	return t
}

// dispatch decides what to do with a delivery, and does it in the background. It blocks only while it acquires a provider.
func (t *term) dispatch(ctx context.Context, d *delivery, p *page) {
	isDropped, err := t.shouldDrop(ctx, d)
	if err != nil {
		p.do(d.work, func() (bool, error) { return false, err })
		return
	}

	step, options := t.plan(d, isDropped)
	if step == nil && d.Channel == pb.InApp {
		p.do(d.work, func() (bool, error) { return t.deliverToInbox(ctx, d) })
		return
	}
	if step == nil {
		acquireStart := time.Now()
		chosen, blocker := t.acquire(ctx, d, options, p)
		p.providerWait += time.Since(acquireStart)

		switch {
		case chosen != nil:
			t.startAttempt(ctx, d, *chosen, p)
			return
		case blocker == nil:
			step = postponeStep(t.now()+t.outageDelay(d, options).Milliseconds(), machine.ReasonProviderDown)
		case blocker.Config.Name == d.Parked: // already parked for this provider
			p.recordResult(d.work, false, nil)
			return
		case len(d.Tried) > 0 && d.Reason != machine.ReasonProviderBusy:
			// The blocking provider may have no token for hours. Back off instead of parking, so that the providers that failed
			// earlier can be tried again.
			delay := withJitter(t.capToTTL(d, backoff(int(d.Attempts)-1)))
			step = postponeStep(t.now()+delay.Milliseconds(), machine.ReasonProviderBusy)
		default:
			step = &state.Step{Action: &state.Step_Postpone{Postpone: &state.Postpone{Reason: machine.ReasonProviderBusy, Parked: blocker.Config.Name}}}
		}
	}
	p.do(d.work, func() (bool, error) {
		// After a Schedule step, the delivery is often still due at the same queue position.
		done, err := t.step(ctx, d, step)
		return done && step.GetSchedule() == 0, err
	})
}

// plan decides what happens to a delivery next. If it should be sent now, plan returns the options for sending it. Otherwise plan returns
// a step: the state machine command that schedules, postpones or finishes it. Both results are nil for an inbox delivery that is ready.
func (t *term) plan(d *delivery, isDropped bool) (*state.Step, []option) {
	now := t.now()
	user := d.work.User

	// If the delivery is forbidden, or over its frequency cap (checked below), send a step without an action. The state machine then
	// repeats the check and finishes the delivery itself.
	if d.work.Forbidden {
		return &state.Step{}, nil
	}
	if isDropped {
		return endStep(state.State_SKIPPED, machine.ReasonDropped, ""), nil
	}

	if d.notification.ExpiresAt == 0 {
		start := t.startOf(d.plan, user)
		if start > now {
			return postponeStep(start, machine.ReasonScheduled), nil
		}
		return &state.Step{Action: &state.Step_Schedule{Schedule: start}}, nil
	}

	if step := t.applySuppressions(d); step != nil {
		return step, nil
	}
	if quietEnd := t.AfterQuietHours(now, d.plan, user, d.Channel); quietEnd > now {
		return postponeStep(quietEnd, machine.ReasonQuietHours), nil
	}
	if d.work.Capped {
		return &state.Step{}, nil
	}
	if !t.Tickets.HasKey() {
		return postponeStep(now+notReadyDelay.Milliseconds(), machine.ReasonRetry), nil
	}
	if d.Channel == pb.InApp {
		return nil, nil
	}

	catalogCaughtUp := t.catalogCaughtUp.Load()
	options := t.optionsFor(user, d.Channel, d.Done)
	switch {
	case len(options) > 0:
		return nil, options
	case !catalogCaughtUp:
		return postponeStep(now+notReadyDelay.Milliseconds(), machine.ReasonRetry), nil
	case len(d.Done) > 0:
		return endStep(state.State_FAILED, machine.ReasonRefused, d.Detail), nil
	case d.Attempts > 0 || d.Parked != "" || d.Reason == machine.ReasonProviderDown:
		// The provider was deleted, perhaps to be replaced. Keep the messages that were waiting for it.
		return postponeStep(now+t.outageDelay(d, nil).Milliseconds(), machine.ReasonProviderDown), nil
	}

	return endStep(state.State_SKIPPED, machine.ReasonNoProvider, ""), nil
}

// shouldDrop reports whether a delivery must be dropped after a restore, because it was created and due before the cutoff that the
// operator set.
func (t *term) shouldDrop(ctx context.Context, d *delivery) (bool, error) {
	// Inbox deliveries are never dropped. The inbox is stored in the cluster, so items that the original cluster added after the
	// backup are lost and must be delivered again.
	cutoff := t.dropBefore.Load()
	n := d.notification
	if cutoff == 0 || d.Channel == pb.InApp {
		return false, nil
	}

	switch {
	case !t.wasDue(d, cutoff):
		return false, nil
	case n.CreatedAt < cutoff:
		return true, nil
	case n.Single:
		return false, nil
	}

	// A multi-user job creates its notifications later, so check when the job itself was created.
	found, err := shards.Do[state.JobState](ctx, t.Node, machine.OpJob, &state.JobRef{Job: machine.JobOf(n.Id)})
	if serve.CodeOf(err) == fsm.NotFound {
		return false, nil
	}
	return found.GetJob() != nil && found.Job.CreatedAt < cutoff, err
}

// wasDue reports whether the cluster from which the backup was taken could have sent a delivery before cutoff.
func (t *term) wasDue(d *delivery, cutoff int64) bool {
	// Due is meaningless if the notification has not been scheduled yet, or was scheduled only after the restore.
	n := d.notification
	isJustScheduled := d.plan.Local && d.Attempts == 0 && d.Reason == ""
	if n.ExpiresAt == 0 || n.CreatedAt >= cutoff || isJustScheduled {
		return t.startOf(d.plan, d.work.User) < cutoff
	}

	// Dropping one channel activates the next one with a new due time, so also treat a delivery as due if another channel of its
	// notification was dropped.
	wasDropped := func(other *state.Delivery) bool { return other.Reason == machine.ReasonDropped }
	return d.Due < cutoff || slices.ContainsFunc(n.Deliveries, wasDropped)
}

// startOf returns a job's start time for a user, in Unix milliseconds. A local start time is resolved in the user's time zone.
func (s *Sender) startOf(plan *state.Plan, user *state.User) int64 {
	if !plan.Local {
		return plan.Start
	}
	first, _ := walltime.Instants(time.UnixMilli(plan.Start).UTC(), s.Zones.LoadOrUTC(cmp.Or(user.Profile.GetTimezone(), plan.Zone)))
	return first.UnixMilli()
}

// AfterQuietHours returns the earliest time at or after at that is outside the user's quiet hours, in Unix milliseconds.
func (s *Sender) AfterQuietHours(at int64, plan *state.Plan, user *state.User, channel string) int64 {
	from, until := machine.QuietHours(user, plan, channel)
	return walltime.AfterQuietHours(time.UnixMilli(at), s.Zones.LoadOrUTC(user.Profile.GetTimezone()), from, until).UnixMilli()
}

// postponeStep returns a step that delays a delivery until the given shard time.
func postponeStep(until int64, reason string) *state.Step {
	return &state.Step{Action: &state.Step_Postpone{Postpone: &state.Postpone{Until: until, Reason: reason}}}
}

// endStep returns a step that gives a delivery its final state.
func endStep(outcome state.State, reason, detail string) *state.Step {
	return &state.Step{Action: &state.Step_End{End: &state.End{State: outcome, Reason: reason, Detail: shards.TruncateDetail(detail)}}}
}

// step executes a step for a delivery, and reports whether its action was taken.
func (t *term) step(ctx context.Context, d *delivery, step *state.Step) (done bool, _ error) {
	step.Target = d.target()
	step.Revision = d.work.User.Revision
	result, err := shards.Do[state.Stepped](ctx, t.Node, machine.OpStep, step)
	if err != nil {
		return false, err
	}
	if result.Reason != "" {
		t.metrics.unsent.WithLabelValues(d.Channel, result.Reason).Inc()
	}
	return result.Done, nil
}

// option is one way to send a delivery: a provider and, for push, a device.
type option struct {
	provider *provider.Provider
	device   *state.Device   // only for push
	permit   provider.Permit // set by acquire
}

// key identifies the option in Delivery.Tried and Delivery.Done.
func (o option) key() string {
	if o.device != nil {
		return o.device.Id
	}
	return o.provider.Config.Name
}

// optionsFor returns the options that are not in done. A push notification must be sent through every option, one per device; other
// channels need only one option to succeed.
func (s *Sender) optionsFor(user *state.User, channelName string, done []string) (options []option) {
	if channelName == pb.Push {
		for _, device := range slices.Backward(user.Devices) { // the newest is most likely to be in use
			if p := s.Providers.ForDevice(device); device.Active && p != nil {
				options = append(options, option{provider: p, device: device})
			}
		}
	} else {
		for _, p := range s.Providers.OfKind(channel.KindFor(channelName)) {
			options = append(options, option{provider: p})
		}
	}
	return slices.DeleteFunc(options, func(o option) bool { return slices.Contains(done, o.key()) })
}

// HasProvider reports whether a channel has a provider for a user. The inbox needs none.
func (s *Sender) HasProvider(user *state.User, channel string) bool {
	return channel == pb.InApp || len(s.optionsFor(user, channel, nil)) > 0
}

// acquire returns an option for which it has acquired a concurrency slot, a rate limit token and a permit. If there is none, it returns
// the provider that the delivery should wait for, or nil if all circuit breakers are open.
func (t *term) acquire(ctx context.Context, d *delivery, options []option, p *page) (chosen *option, blocker *provider.Provider) {
	// A delivery probes a provider early only if it has no alternative.
	var claim provider.ProbeClaim
	if !slices.ContainsFunc(options, option.isAvailable) {
		claim = t.probeClaim(d)
	}
	usable := slices.DeleteFunc(slices.Clone(options), func(o option) bool { return o.wait(claim) > 0 })

	var preferred *option
	for _, o := range d.inRetryOrder(usable) {
		obstacle := o.provider.Acquire(ctx, d.plan.Priority, d.plan.Express, p.startedAt.Add(busyWaitTimeout), false)
		if obstacle == provider.Acquired {
			if o.admit(d, claim) {
				return &o, nil
			}
			continue
		}

		if preferred == nil || o.provider.Config.Name == d.Parked {
			preferred = &o
		}
		if obstacle == provider.Busy && o.device == nil { // do not fail over from a provider that is merely busy
			break
		}
	}

	// Only a parked delivery may wait longer, because its queue holds no other provider's deliveries.
	if preferred == nil {
		return nil, nil
	}
	if preferred.provider.Config.Name != d.Parked {
		return nil, preferred.provider
	}

	leaderjob.Idle(ctx)
	if preferred.provider.Acquire(ctx, d.plan.Priority, d.plan.Express, p.startedAt.Add(parkedWaitTimeout), true) != provider.Acquired {
		return nil, preferred.provider
	}

	// The provider may have been replaced during the wait, or its circuit breaker may have opened.
	if t.Providers.Named(d.Parked) != preferred.provider {
		preferred.provider.Release(d.plan.Priority)
		return nil, preferred.provider
	}
	if !preferred.admit(d, claim) {
		return nil, preferred.provider
	}
	return preferred, nil
}

// wait returns 0 if the option's circuit breaker would admit a message, and otherwise how long to wait before asking again.
func (o option) wait(claim provider.ProbeClaim) time.Duration {
	return o.provider.Wait(o.device.GetAddress(), claim)
}

// isAvailable reports whether the option's circuit breaker is closed, or is due for a regular probe.
func (o option) isAvailable() bool { return o.wait(provider.ProbeClaim{}) == 0 }

// admit gets a permit from the option's circuit breaker. If it fails, it releases the concurrency slot that the caller has acquired.
func (o *option) admit(d *delivery, claim provider.ProbeClaim) (ok bool) {
	o.permit, ok = o.provider.Admit(o.device.GetAddress(), claim)
	if !ok {
		o.provider.Release(d.plan.Priority)
	}
	return ok
}

// probeClaim describes a delivery to an open circuit breaker.
func (t *term) probeClaim(d *delivery) provider.ProbeClaim {
	return provider.ProbeClaim{
		Source: d.source(), Priority: d.plan.Priority, IsSingle: d.notification.Single, TimeLeft: t.timeLeft(d),
		IsFirstAttempt: int(d.Attempts) <= len(d.Done), IsAtMostOnce: !d.mayRetryUnknown(),
	}
}

func (d *delivery) source() provider.Source {
	return provider.Source{Job: string(machine.JobOf(d.notification.Id)), Template: d.plan.Template}
}

// followsOutage reports whether a delivery has waited for an open circuit breaker, or was retried although its only option had already
// returned this result.
func (t *term) followsOutage(d *delivery, result channel.Result) bool {
	isRepeated := d.Attempts > 0 && d.Detail == result.Detail
	return d.Reason == machine.ReasonProviderDown || (isRepeated && len(t.optionsFor(d.work.User, d.Channel, nil)) == 1)
}

// inRetryOrder returns the options to try, starting with those that have not failed since the last backoff. The failed ones are appended
// if there are no others, or if the delivery has already been delayed because the untried providers were busy.
func (d *delivery) inRetryOrder(options []option) []option {
	var untried, failed []option
	for _, o := range options {
		if slices.Contains(d.Tried, o.key()) {
			failed = append(failed, o)
		} else {
			untried = append(untried, o)
		}
	}

	if len(untried) == 0 || d.Reason == machine.ReasonProviderBusy {
		return append(untried, failed...)
	}
	return untried
}

// outageDelay returns how long to postpone a delivery while the circuit breakers of all its providers are open. The delay grows with the
// delivery's age, so that a long outage does not flood the shard with Postpone steps.
func (t *term) outageDelay(d *delivery, options []option) time.Duration {
	wait := notReadyDelay
	for i, o := range options {
		remaining := o.wait(t.probeClaim(d))
		if remaining <= notReadyDelay && o.provider.IsReservedFor(o.device.GetAddress(), d.source().Job) {
			return withJitter(max(remaining, time.Millisecond))
		}
		if i == 0 || remaining < wait {
			wait = remaining
		}
	}

	age := time.Duration(t.now()-(d.notification.ExpiresAt-d.plan.Lifetime)) * time.Millisecond
	return withJitter(t.capToTTL(d, max(wait, min(age/4, maxBackoff), time.Millisecond)))
}

func (t *term) timeLeft(d *delivery) time.Duration {
	return time.Duration(d.notification.ExpiresAt-t.now()) * time.Millisecond
}

// capToTTL caps a delay at half the remaining TTL, but not below a second, so that the delivery gets more attempts.
func (t *term) capToTTL(d *delivery, delay time.Duration) time.Duration {
	return min(delay, max(t.timeLeft(d)/2, time.Second))
}

// withJitter adds up to 20% of random jitter to a delay, to avoid a thundering herd.
func withJitter(d time.Duration) time.Duration { return d + rand.N(d/5+1) }
