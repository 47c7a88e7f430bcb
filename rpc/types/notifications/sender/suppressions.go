package sender

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	// maxCheckAge is how old a read of the suppression list may be when an attempt starts.
	maxCheckAge = 100 * time.Millisecond
	// checkTimeout is how long a page waits for a shard of the suppression list. After a failure, the shard is not asked again for
	// unavailableFor, so that it does not slow down the deliveries to addresses in other shards.
	checkTimeout, unavailableFor = 2 * time.Second, 5 * time.Second
)

// suppressionCheck is what the suppression list says about the addresses of one delivery.
type suppressionCheck struct {
	startedAt time.Time
	lookups   []*shards.Lookup
	// failed is true if the shard of an address could not be read. The delivery must then wait.
	failed bool
}

func (c *suppressionCheck) entries() (all []*state.Suppression) {
	for _, l := range c.lookups {
		all = append(all, l.Entries...)
	}
	return all
}

// checkSuppressions sets the suppressionCheck of each delivery, with one read for each shard.
func (t *term) checkSuppressions(ctx context.Context, deliveries ...*delivery) {
	if !shards.HasSuppressionList(t.Node) {
		return
	}

	var lookups []*shards.Lookup
	for _, d := range deliveries {
		d.suppressions = suppressionCheck{startedAt: time.Now()}
		for _, address := range shards.AddressesOf(d.work.User, d.Channel) {
			l := &shards.Lookup{Query: &state.SuppressionLookup{Address: address, Recipient: d.notification.User}}
			d.suppressions.lookups = append(d.suppressions.lookups, l)
			lookups = append(lookups, l)
		}
	}

	// The error is not needed: a lookup has failed unless it is in succeeded.
	var succeeded sync.Map
	_ = serve.BySlot(ctx, t.Node, lookups, (*shards.Lookup).Slot, func(ctx context.Context, shard uint32, part []*shards.Lookup) error {
		if until, ok := t.unavailableUntil.Load(shard); ok && time.Now().Before(until.(time.Time)) {
			return nil
		}

		ctx, cancel := context.WithTimeout(ctx, checkTimeout)
		defer cancel()

		err := shards.LookUpInShard(ctx, t.Node, shard, part)
		if err == nil {
			for _, l := range part {
				succeeded.Store(l, true)
			}
		} else if serve.CodeOf(err) != fsm.Moved {
			t.unavailableUntil.Store(shard, time.Now().Add(unavailableFor))
		}
		return err
	})

	for _, d := range deliveries {
		d.suppressions.failed = slices.ContainsFunc(d.suppressions.lookups, func(l *shards.Lookup) bool {
			_, ok := succeeded.Load(l)
			return !ok
		})
	}
}

// applySuppressions returns the step that skips a delivery whose addresses are all suppressed, or that postpones one whose check has
// failed. Otherwise it returns nil, and removes suppressed devices from the delivery's copy of the user, so that they are not tried.
func (t *term) applySuppressions(d *delivery) *state.Step {
	if d.suppressions.failed {
		return postponeStep(t.now()+t.outageDelay(d, nil).Milliseconds(), machine.ReasonRetry)
	}

	user := d.work.User
	entries := d.suppressions.entries()
	if len(entries) == 0 {
		return nil
	}
	if blocker := shards.Blocker(entries, user, d.plan, d.Channel); blocker != nil {
		return endStep(state.State_SKIPPED, machine.ReasonSuppressed, blocker.Reason)
	}

	user.Devices = slices.DeleteFunc(user.Devices, func(device *state.Device) bool {
		return shards.BlockerOf(entries, shards.DeviceAddress(device.Address), d.plan, d.Channel) != nil
	})
	return nil
}

// recheckSuppressions reads the list again if the delivery has waited for its provider or its rendering. If the attempt must not start
// after all, it returns the step to take instead.
func (t *term) recheckSuppressions(ctx context.Context, d *delivery, o option) *state.Step {
	if time.Since(d.suppressions.startedAt) <= maxCheckAge {
		return nil
	}

	t.checkSuppressions(ctx, d)
	if step := t.applySuppressions(d); step != nil {
		return step
	}
	if o.device != nil && !slices.Contains(d.work.User.Devices, o.device) { // choose another device
		return postponeStep(t.now(), machine.ReasonRetry)
	}
	return nil
}

// suppressGone adds the address of an attempt to the suppression list, after the provider has reported it as dead or opted out. A
// failure is only logged, because the next message to the address gets the same response.
func (t *term) suppressGone(d *delivery, o option, m *channel.Message, result channel.Result) {
	if !shards.HasSuppressionList(t.Node) {
		return
	}

	ctx, cancel := context.WithTimeout(t.sendCtx, serve.RequestTimeout)
	defer cancel()

	scope := machine.ScopeFor(d.plan.Senders, d.notification.User)
	entry := shards.NewSuppression(t.Node, "", d.Channel, scope, machine.ReasonGone, result.Detail)
	if result.Scope == channel.ScopeOptOut {
		entry.Reason = machine.ReasonStopped
	}

	var err error
	if o.device != nil {
		err = t.suppressDevice(ctx, d.notification.User, o.device, entry, result.GoneSince)
	} else if entry.Address, err = shards.Normalize(d.Channel, m.Address); err == nil {
		_, err = shards.Do[state.Suppression](ctx, t.Node, machine.OpSuppress, entry)
	}
	if err != nil {
		t.Log.Warn("cannot add a rejected address to the suppression list", "channel", d.Channel, "error", err)
	}
}

// suppressDevice stores the entry for a device, unless it was registered again after the attempt began, or after goneSince if that is
// not zero.
func (t *term) suppressDevice(ctx context.Context, user string, device *state.Device, entry *state.Suppression, goneSince time.Time) error {
	if !goneSince.IsZero() && device.RegisteredAt >= goneSince.UnixMilli() {
		return nil
	}

	// The provider's response may quote the token, which the API must not reveal.
	entry.Address = shards.DeviceAddress(device.Address)
	entry.Detail = strings.ReplaceAll(entry.Detail, device.Address, "")
	if _, err := shards.Do[state.Suppression](ctx, t.Node, machine.OpSuppress, entry); err != nil {
		return err
	}

	// A registration stores the device and then lifts the entry. Here the order is reversed, so if the two race, one of them lifts it.
	u, err := shards.Do[state.User](ctx, t.Node, machine.OpUser, &state.UserRef{User: user})
	if err != nil {
		return err
	}

	isUnchanged := func(now *state.Device) bool {
		return now.Address == device.Address && now.RegisteredAt == device.RegisteredAt
	}
	if !slices.ContainsFunc(u.Devices, isUnchanged) {
		_, err = shards.Do[state.Lifted](ctx, t.Node, machine.OpLift, machine.LiftGoneDevice(entry.Address, user))
	}
	return err
}

// beginStep returns the step that starts an attempt. For a mail, it also sets the Message-ID of m.
func (t *term) beginStep(d *delivery, o option, m *channel.Message, attempt uint64) *state.Step {
	begin := &state.Begin{Attempt: attempt, Provider: o.provider.Config.Name}
	if d.Channel != pb.Email {
		return &state.Step{Action: &state.Step_Begin{Begin: begin}}
	}

	// A retry keeps the domain of the first attempt, so that receivers can deduplicate a mail that another provider has sent too.
	_, domain, isRetry := strings.Cut(strings.TrimSuffix(d.MessageId, ">"), "@")
	if !isRetry {
		domain = channel.SenderDomain(o.provider.Config, m)
	}

	// Below this feature level, the domain cannot be stored, and older nodes retry with the id that m has by default.
	if shards.HasSuppressionList(t.Node) {
		m.MessageID = shards.MessageID(d.notification, m.ID, domain)
		begin.MessageId = m.MessageID
	}
	return &state.Step{Action: &state.Step_Begin{Begin: begin}}
}
