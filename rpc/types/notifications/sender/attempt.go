package sender

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"maps"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/provider"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/render"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
)

const (
	// maxInboxItemBytes limits the combined size of an inbox item's title, body, link and data, in bytes.
	maxInboxItemBytes = 64 << 10
	// maxUnknownMailAttempts is how many attempts to send a mail may have an unknown outcome. Each may have delivered a copy, and not
	// every mail client hides duplicates.
	maxUnknownMailAttempts = 5
	// reportTimeout is how long a node keeps trying to store an outcome. If it gives up, the leader records the outcome as unknown.
	reportTimeout = 10 * time.Minute
)

// compose renders a delivery's message. If a digest is too large, its later items are left out and remain queued for another message. If
// no message can be rendered, compose instead returns a step (a state machine command) that postpones or fails the delivery.
func (t *term) compose(ctx context.Context, d *delivery, fits func(*channel.Message) bool) (*channel.Message, *state.Step) {
	template, err := t.Templates.Version(ctx, d.plan.Template, d.plan.Version)
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
		return nil, endStep(state.State_FAILED, machine.ReasonTemplate, err.Error())
	}
	if err != nil {
		return nil, postponeStep(t.now()+notReadyDelay.Milliseconds(), machine.ReasonRetry)
	}

	for {
		m, err := t.render(ctx, template, d)
		count := len(d.work.Notifications)
		switch {
		case err == nil && fits(m):
			return m, nil
		case ctx.Err() != nil: // the rendering was cancelled, so the template may still be valid
			return nil, postponeStep(t.now()+notReadyDelay.Milliseconds(), machine.ReasonRetry)
		case count > 1:
			d.work.Notifications = d.work.Notifications[:count/2]
		case err != nil:
			return nil, endStep(state.State_FAILED, machine.ReasonTemplate, err.Error())
		default:
			return nil, endStep(state.State_FAILED, machine.ReasonTooLarge, "the text is too long for this channel")
		}
	}
}

func (t *term) render(ctx context.Context, template *render.Template, d *delivery) (*channel.Message, error) {
	n := d.notification
	user := d.work.User
	unsubscribe := func() string {
		return t.Tickets.UnsubscribeLink(tickets.OptOut{User: n.User, Category: d.plan.Category, Channel: d.Channel})
	}

	in := render.Input{
		Variant: n.Variant.GetName(), Language: user.Profile.GetLanguage(), Channel: d.Channel, Unsubscribe: unsubscribe,
		Attribute: func(name string) (string, bool) { return machine.AttributeOf(user, name) },
		Track:     func(url string) string { return t.Tickets.ClickLink(d.ticketDelivery(), url) },
		Accepted:  true,
	}

	// The message id is a hash over all notifications in the message. A digest with different items is a different message, which a
	// receiver must not discard as a duplicate.
	id := sha256.New()
	expires := int64(never)
	id.Write([]byte(n.User + "\x00" + d.Channel + "\x00"))

	for _, member := range d.work.Notifications {
		id.Write(member.Id)
		in.Variables = append(in.Variables, member.Plan.Variables)
		expires = min(expires, member.ExpiresAt)
	}

	out, err := template.Render(ctx, in)
	if err != nil {
		return nil, err
	}

	m := &channel.Message{
		ID: [16]byte(id.Sum(nil)), JobID: hex.EncodeToString(machine.JobOf(n.Id)), UserID: n.User, Channel: d.Channel, Priority: d.plan.Priority,
		Expires: time.Now().Add(time.Duration(expires-t.now()) * time.Millisecond),
		Title:   out.Title, Body: out.Body, HTML: out.HTML, Language: out.Language, Address: machine.AddressOf(user.Profile, d.Channel),
		Extras: out.Extras,
	}

	if d.Channel == pb.Email && !d.plan.Mandatory {
		m.Unsubscribe = unsubscribe()
	}
	return m, nil
}

func (d *delivery) ticketDelivery() tickets.Delivery {
	return tickets.Delivery{User: d.notification.User, Notification: d.notification.Id, Channel: d.Channel}
}

// deliverToInbox renders a delivery and adds it to the user's inbox. moved reports whether the delivery has left its queue position; it is
// false if some notifications of a digest are still due.
func (t *term) deliverToInbox(ctx context.Context, d *delivery) (moved bool, _ error) {
	memberCount := len(d.work.Notifications)
	m, step := t.compose(ctx, d, func(m *channel.Message) bool { return inboxItemSize(m) <= maxInboxItemBytes })
	if m != nil {
		step = &state.Step{Action: &state.Step_Item{Item: inboxEntryOf(m)}}
	}

	done, err := t.step(ctx, d, step)
	if done && m != nil {
		t.observeDelay(d)
		t.metrics.attempts.WithLabelValues(d.Channel, channel.Sent.String()).Inc()
	}
	return done && len(d.work.Notifications) == memberCount, err
}

func inboxItemSize(m *channel.Message) int {
	size := len(m.Title) + len(m.Body) + len(m.Link)
	for name, value := range m.Data {
		size += len(name) + len(value)
	}
	return size
}

func inboxEntryOf(m *channel.Message) *state.InboxEntry {
	entry := &state.InboxEntry{Title: m.Title, Body: m.Body, Link: m.Link}
	for _, name := range slices.Sorted(maps.Keys(m.Data)) {
		entry.Data = append(entry.Data, &state.Attribute{Name: name, Value: m.Data[name]})
	}
	return entry
}

// startAttempt starts a delivery and sends it in the background. The caller must have acquired a concurrency slot and a permit
// from the provider; startAttempt releases them.
func (t *term) startAttempt(ctx context.Context, d *delivery, o option, p *page) {
	p.steps.Add(1)
	working := serve.ClockOf(t.Node).Begin()
	t.wg.Go(func() {
		defer working.End()
		attempt, release := t.newAttempt()
		defer release()

		memberCount := len(d.work.Notifications)
		m, step := t.compose(ctx, d, o.provider.Transport.Fits)
		if m != nil {
			if step = t.recheckSuppressions(ctx, d, o); step != nil {
				m = nil
			} else {
				step = t.beginStep(d, o, m, attempt)
			}
		}

		// Wait for the step's result even if this node loses leadership: if the Begin step commits, this node can still send the message.
		stepCtx, cancel := context.WithTimeout(t.sendCtx, serve.RequestTimeout)
		defer cancel()

		done, err := t.step(stepCtx, d, step)
		p.recordResult(d.work, done && len(d.work.Notifications) == memberCount, err)
		p.steps.Done()
		if done && m != nil {
			t.report(t.send(d, o, m, attempt))
			return
		}

		o.permit.Cancel()
		o.provider.Release(d.plan.Priority)
		if err != nil && m != nil { // the step may have committed, but nothing was sent
			notSent := &state.End{State: state.State_FAILED, Detail: d.Detail}
			t.report(&state.Report{Target: d.target(), Attempt: attempt, End: notSent, RetryAfter: 1, Tried: d.Tried, Done: d.Done})
		}
	})
}

// send performs an attempt whose Begin step has committed, releases its concurrency slot, and returns the command that reports the
// outcome.
func (t *term) send(d *delivery, o option, m *channel.Message, attempt uint64) *state.Report {
	t.observeDelay(d)
	m.UserLanguage = d.work.User.Profile.GetLanguage()
	if o.device != nil {
		m.Address = o.device.Address
		m.PublicKey = o.device.PublicKey
		m.Auth = o.device.Auth
	}
	if o.provider.Config.Kind == channel.Twilio {
		m.Callback = t.Tickets.CallbackLink(tickets.Callback{Delivery: d.ticketDelivery(), Attempt: attempt, Provider: o.provider.Config.Name})
	}

	result := o.provider.Transport.Send(t.sendCtx, m)
	o.permit.Record(provider.Attempt{User: m.UserID, Source: d.source(), FollowsOutage: t.followsOutage(d, result)}, result)
	o.provider.Release(d.plan.Priority)
	if t.shouldRetryRejection(d, o, result) {
		result.Outcome = channel.Retry
	}
	t.metrics.attempts.WithLabelValues(d.Channel, result.Outcome.String()).Inc()

	report := &state.Report{Target: d.target(), Attempt: attempt, End: endForResult(result), Tried: d.Tried, Done: d.Done}
	if result.Outcome == channel.Gone {
		t.suppressGone(d, o, m, result)
	}
	t.planRetry(d, o, result, report)
	return report
}

// shouldRetryRejection reports whether a permanent error must be treated as a temporary one, because the provider may be at fault and
// not the message or its address. It can block for a while; see provider.Permit.ConfirmRejection.
func (t *term) shouldRetryRejection(d *delivery, o option, result channel.Result) bool {
	if !result.Outcome.IsPermanent() || !result.Scope.MayBeProvider() {
		return false
	}

	// In the first round, do not keep other providers or devices waiting. The delivery returns to this option if it still needs it.
	// An address that seems dead does not fail over, because repeated hard bounces harm the sender's reputation.
	options := t.optionsFor(d.work.User, d.Channel, d.Done)
	isFirstRound := int(d.Attempts) < len(options)+len(d.Done)
	mayMoveOn := o.device != nil || result.Outcome == channel.Rejected
	if isFirstRound && mayMoveOn && hasUntried(options, append(slices.Clone(d.Tried), o.key())) {
		return true
	}

	// If the provider was stored again in the meantime, its new settings may work.
	return !o.permit.ConfirmRejection(t.leadCtx) || t.Providers.Named(o.provider.Config.Name) != o.provider
}

// hasUntried reports whether an option that is not in tried is available.
func hasUntried(options []option, tried []string) bool {
	return slices.ContainsFunc(options, func(o option) bool { return !slices.Contains(tried, o.key()) && o.isAvailable() })
}

func endForResult(result channel.Result) *state.End {
	end := &state.End{State: state.State_FAILED, Reason: machine.ReasonRefused, Detail: result.Detail}
	switch result.Outcome {
	case channel.Sent:
		end.State = state.State_SENT
		end.Reason = ""
	case channel.Unknown:
		end.State = state.State_UNKNOWN
		end.Reason = machine.ReasonNoAnswer
	case channel.Gone:
		end.Reason = machine.ReasonGone
	}
	return end
}

// planRetry decides whether and when the delivery is retried, and records that in the report.
func (t *term) planRetry(d *delivery, o option, result channel.Result, report *state.Report) {
	temporary := result.Outcome == channel.Retry || result.Outcome == channel.Denied || result.Outcome == channel.Unknown
	switch {
	case result.Outcome == channel.Unknown && !d.mayRetryUnknown():
		return
	case temporary:
		if !slices.Contains(report.Tried, o.key()) {
			report.Tried = append(report.Tried, o.key())
		}
	case o.device != nil || result.Outcome == channel.Rejected:
		report.Done = append(report.Done, o.key())
		report.PartlySent = result.Outcome == channel.Sent
	default:
		return
	}

	options := t.optionsFor(d.work.User, d.Channel, report.Done)
	if len(options) == 0 && !temporary {
		return
	}

	// Fail over at once if another option is available. RetryAfter is 1 ms because 0 means no retry.
	if hasUntried(options, report.Tried) {
		report.RetryAfter = 1
		return
	}

	delay := t.capToTTL(d, backoff(int(d.Attempts)/max(1, len(options)+len(report.Done))))
	if len(options) == 1 || result.Scope == channel.ScopeAddress { // otherwise the circuit breaker honors Retry-After, and other providers need not wait
		delay = max(delay, result.RetryAfter)
	}

	report.RetryAfter = withJitter(delay).Milliseconds()
	report.Tried = nil
}

// backoff returns the exponential backoff after the given number of rounds through all options.
func backoff(rounds int) time.Duration {
	return sleep.Backoff{Min: time.Second, Max: maxBackoff}.Delay(rounds)
}

// mayRetryUnknown reports whether the delivery is retried if its current attempt gets no response.
func (d *delivery) mayRetryUnknown() bool {
	switch d.Channel {
	case pb.SMS, pb.Voice: // a phone cannot deduplicate messages
		return false
	case pb.Email:
		return d.Doubts+1 < maxUnknownMailAttempts
	}
	return true
}

// report stores the outcome of an attempt, even if this node is no longer the leader.
func (s *Sender) report(req *state.Report) {
	retryCtx, cancel := context.WithTimeout(s.sendCtx, reportTimeout)
	defer cancel()

	for {
		ctx, cancel := context.WithTimeout(retryCtx, serve.RequestTimeout)
		_, err := shards.Do[state.Dropped](ctx, s.Node, machine.OpReport, req)
		cancel()
		if err == nil || sleep.For(retryCtx, 100*time.Millisecond) != nil {
			return
		}
	}
}

// recoverAttempt reports an overdue attempt as unknown, unless this node is still running it.
func (t *term) recoverAttempt(ctx context.Context, d *delivery) (moved bool, _ error) {
	if t.isRunning(d.Attempt) {
		return false, nil
	}

	lost := channel.Result{Outcome: channel.Unknown, Detail: "the node that was sending it has not reported"}
	report := &state.Report{Target: d.target(), Attempt: d.Attempt, End: endForResult(lost), Tried: d.Tried, Done: d.Done}
	isDropped, err := t.shouldDrop(ctx, d)
	if err != nil {
		return false, err
	}
	if d.mayRetryUnknown() && !isDropped {
		report.RetryAfter = 1
	}

	_, err = shards.Do[state.Dropped](ctx, t.Node, machine.OpReport, report)
	if err == nil {
		t.metrics.attempts.WithLabelValues(d.Channel, lost.Outcome.String()).Inc()
	}
	return true, err
}
