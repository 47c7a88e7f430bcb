package sender

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/render"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
)

const (
	// maxItem limits the combined size of an inbox item's title and body, in bytes.
	maxItem = 64 << 10
	// maxUnknownMailAttempts is how many times a mail may be sent without a response. Not every mail client hides duplicates.
	maxUnknownMailAttempts = 5
	// reportTime is how long a node keeps trying to store an outcome. If it gives up, the leader records the outcome as unknown.
	reportTime = 10 * time.Minute
)

// compose renders a delivery's message. If a digest is too large, its later items are left out and stay due. If no message can
// be rendered, compose returns the step to apply instead.
func (t *term) compose(ctx context.Context, d *delivery, fits func(*channel.Message) bool) (*channel.Message, *state.Step) {
	template, err := t.Templates.Version(ctx, d.plan.Template, d.plan.Version)
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Invalid {
		return nil, end(state.State_FAILED, machine.ReasonTemplate, err.Error())
	}
	if err != nil {
		return nil, postpone(t.now()+unreadyDelay.Milliseconds(), machine.ReasonRetry)
	}

	for {
		m, err := t.render(ctx, template, d)
		count := len(d.work.Notifications)
		switch {
		case err == nil && fits(m):
			return m, nil
		case ctx.Err() != nil: // the rendering was cancelled, which is no fault of the template
			return nil, postpone(t.now()+unreadyDelay.Milliseconds(), machine.ReasonRetry)
		case count > 1:
			d.work.Notifications = d.work.Notifications[:count/2]
		case err != nil:
			return nil, end(state.State_FAILED, machine.ReasonTemplate, err.Error())
		default:
			return nil, end(state.State_FAILED, machine.ReasonTooLarge, "the text is too long for this channel")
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
		Variant: n.Variant.GetName(), Language: user.Profile.GetLanguage(), WithHTML: d.Channel == pb.Email, Unsubscribe: unsubscribe,
		Attribute: func(name string) (string, bool) { return machine.AttributeOf(user, name) },
		Track:     func(url string) string { return t.Tickets.ClickLink(d.forTickets(), url) },
	}

	// The id covers all items. A digest with different items is a different message, which a receiver must not discard as a
	// duplicate.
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
	}

	if d.Channel == pb.Email && !d.plan.Mandatory {
		m.Unsubscribe = unsubscribe()
	}
	return m, nil
}

func (d *delivery) forTickets() tickets.Delivery {
	return tickets.Delivery{User: d.notification.User, Notification: d.notification.Id, Channel: d.Channel}
}

func (t *term) deliverToInbox(ctx context.Context, d *delivery) (moved bool, _ error) {
	all := len(d.work.Notifications)
	m, step := t.compose(ctx, d, func(m *channel.Message) bool { return len(m.Title)+len(m.Body) <= maxItem })
	if m != nil {
		step = &state.Step{Action: &state.Step_Item{Item: &state.InboxEntry{Title: m.Title, Body: m.Body}}}
	}

	done, err := t.step(ctx, d, step)
	if done && m != nil {
		t.observeDelay(d)
		t.metrics.attempts.WithLabelValues(d.Channel, channel.Sent.String()).Inc()
	}
	return done && len(d.work.Notifications) == all, err
}

// startAttempt starts a delivery and sends it in the background. The caller must have acquired a concurrency slot from the
// provider; startAttempt releases it.
func (t *term) startAttempt(ctx context.Context, d *delivery, o option, p *page) {
	p.steps.Add(1)
	t.work.Go(func() {
		attempt, end := t.newAttempt()
		defer end()

		all := len(d.work.Notifications)
		m, step := t.compose(ctx, d, o.provider.Transport.Fits)
		if m != nil {
			step = &state.Step{Action: &state.Step_Begin{Begin: &state.Begin{Attempt: attempt, Provider: o.provider.Config.Name}}}
		}

		// Keep waiting even if the term ends: once the step has committed, the message can still be sent.
		waiting, cancel := context.WithTimeout(t.sending, serve.RequestTimeout)
		defer cancel()

		done, err := t.step(waiting, d, step)
		p.note(d.work, done && len(d.work.Notifications) == all, err)
		p.steps.Done()
		if done && m != nil {
			t.report(t.send(d, o, m, attempt))
			return
		}

		o.provider.Release(d.plan.Priority)
		if err != nil && m != nil { // the step may have committed, but nothing was sent
			notSent := &state.End{State: state.State_FAILED, Detail: d.Detail}
			t.report(&state.Report{Target: d.target(), Attempt: attempt, End: notSent, RetryAfter: 1, Tried: d.Tried, Done: d.Done})
		}
	})
}

// send performs an attempt whose step has committed, releases its concurrency slot, and returns the report.
func (t *term) send(d *delivery, o option, m *channel.Message, attempt uint64) *state.Report {
	t.observeDelay(d)
	if o.device != nil {
		m.Address = o.device.Address
		m.PublicKey = o.device.PublicKey
		m.Auth = o.device.Auth
	}
	if o.provider.Config.Kind == channel.Twilio {
		m.Callback = t.Tickets.CallbackLink(tickets.Callback{Delivery: d.forTickets(), Attempt: attempt, Provider: o.provider.Config.Name})
	}
	result := o.provider.Transport.Send(t.sending, m)
	o.provider.Record(result)
	o.provider.Release(d.plan.Priority)
	t.metrics.attempts.WithLabelValues(d.Channel, result.Outcome.String()).Inc()

	r := &state.Report{Target: d.target(), Attempt: attempt, End: endOf(result), Tried: d.Tried, Done: d.Done}
	if result.Outcome == channel.Gone {
		r.Gone = &state.Gone{Address: m.Address}
		if !result.GoneSince.IsZero() {
			r.Gone.Since = result.GoneSince.UnixMilli()
		}
	}
	t.planRetry(d, o, result, r)
	return r
}

func endOf(result channel.Result) *state.End {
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
func (t *term) planRetry(d *delivery, o option, result channel.Result, r *state.Report) {
	temporary := result.Outcome == channel.Retry || result.Outcome == channel.Denied || result.Outcome == channel.Unknown
	switch {
	case result.Outcome == channel.Unknown && !d.mayRetryUnknown():
		return
	case temporary:
		if !slices.Contains(r.Tried, o.key()) {
			r.Tried = append(r.Tried, o.key())
		}
	case o.device != nil || result.Outcome == channel.Declined:
		r.Done = append(r.Done, o.key())
		r.PartlySent = result.Outcome == channel.Sent
	default:
		return
	}

	options := t.optionsFor(d.work.User, d.Channel, r.Done)
	if len(options) == 0 && !temporary {
		return
	}

	hasFresh := slices.ContainsFunc(options, func(o option) bool { return !slices.Contains(r.Tried, o.key()) && o.provider.Paused() == 0 })
	if hasFresh {
		r.RetryAfter = 1
		return
	}

	delay := t.beforeExpiry(d, backoff(int(d.Attempts)/max(1, len(options)+len(r.Done))))
	if len(options) == 1 || result.AddressSpecific { // otherwise the circuit breaker honors Retry-After, and other providers need not wait
		delay = max(delay, result.RetryAfter)
	}

	r.RetryAfter = withJitter(delay).Milliseconds()
	r.Tried = nil
}

// backoff returns the exponential backoff after the given number of rounds through all options.
func backoff(rounds int) time.Duration { return min(time.Second<<min(max(rounds, 0), 16), maxBackoff) }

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
func (s *Sender) report(r *state.Report) {
	all, cancel := context.WithTimeout(s.sending, reportTime)
	defer cancel()

	for {
		ctx, cancel := context.WithTimeout(all, serve.RequestTimeout)
		dropped, err := shards.Do[state.Dropped](ctx, s.Node, machine.OpReport, r)
		if err == nil {
			_ = shards.Release(ctx, s.Node, dropped.Devices) // a leftover claim is replaced by the next registration
		}

		cancel()
		if err == nil || sleep.For(all, 100*time.Millisecond) != nil {
			return
		}
	}
}

// recover reports an overdue attempt as unknown, unless this node is still running it.
func (t *term) recover(ctx context.Context, d *delivery) (moved bool, _ error) {
	if t.isRunning(d.Attempt) {
		return false, nil
	}
	lost := channel.Result{Outcome: channel.Unknown, Detail: "the node that was sending it has not reported"}
	r := &state.Report{Target: d.target(), Attempt: d.Attempt, End: endOf(lost), Tried: d.Tried, Done: d.Done}
	isDropped, err := t.shouldDrop(ctx, d)
	if err != nil {
		return false, err
	}
	if d.mayRetryUnknown() && !isDropped {
		r.RetryAfter = 1
	}

	_, err = shards.Do[state.Dropped](ctx, t.Node, machine.OpReport, r)
	if err == nil {
		t.metrics.attempts.WithLabelValues(d.Channel, lost.Outcome.String()).Inc()
	}
	return true, err
}
