package notifications

import (
	"fmt"
	"slices"

	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// ledger is the oracle of the property test in scenario_test.go. It records what clients requested and what providers did, and decides
// from that alone whether an attempt may start.
type ledger struct {
	jobs         map[string]*sentJob // by id
	recipients   map[string]*recipient
	lastAttempts map[string]*attempt // by user and notification id
}

// sentJob is what a client requested for a job.
type sentJob struct {
	plan      *state.Plan
	cancelled bool
}

// recipient is everything known about a user since their last erasure.
type recipient struct {
	enabled      map[scope]bool
	caps         map[scope]int
	acknowledged map[string]bool // by job id
	attempts     []*attempt
}

// scope is the category and channel of a preference.
type scope struct{ category, channel string }

// attempt is a request to a provider, or an inbox item.
type attempt struct {
	id      uint64
	target  *state.Target
	plan    *state.Plan
	device  string
	done    []string // the devices that were finished before this attempt
	at      int64
	arrived bool // whether the provider really delivered it, whatever it responds

	inFlight  bool // no outcome or receipt has been stored yet
	confirmed bool // its success has been stored, and no bounce since
	bounced   bool
}

// message identifies what a receiver can deduplicate: the channel and the exact members.
func (a *attempt) message() string {
	return fmt.Sprintf("%s %x", a.target.Channel, a.target.Notifications)
}

func (a *attempt) has(id []byte) bool {
	return slices.ContainsFunc(a.target.Notifications, func(member []byte) bool { return slices.Equal(member, id) })
}

func (a *attempt) overlaps(other *attempt) bool {
	return slices.ContainsFunc(a.target.Notifications, other.has)
}

func newRecipient() *recipient {
	return &recipient{enabled: map[scope]bool{}, caps: map[scope]int{}, acknowledged: map[string]bool{}}
}

// mostSpecific returns the scope whose setting applies to a message, and false if there is none.
func mostSpecific[T any](settings map[scope]T, category, channel string) (scope, bool) {
	for _, s := range []scope{{category, channel}, {category, pb.Any}, {pb.Any, channel}, {pb.Any, pb.Any}} {
		if _, ok := settings[s]; ok {
			return s, true
		}
	}
	return scope{}, false
}

func (r *recipient) putPreference(p *pb.Preference) {
	s := scope{p.Category, p.Channel}
	isRemoval := p.Enabled == nil && p.Settings == nil
	if isRemoval {
		delete(r.enabled, s)
	}
	if isRemoval || p.Settings != nil {
		delete(r.caps, s)
	}

	if p.Enabled != nil {
		r.enabled[s] = *p.Enabled
	}
	if limit := p.Settings.GetFrequencyCap(); limit != 0 {
		r.caps[s] = int(limit)
	}
}

// start checks every promise for an attempt that the state machine has just allowed, and records the attempt.
func (l *ledger) start(t *rapid.T, a *attempt) {
	r := l.recipients[a.target.User]
	l.checkAllowed(t, r, a)
	r.checkCap(t, a)
	r.checkNotDoubled(t, a)

	r.attempts = append(r.attempts, a)
	for _, id := range a.target.Notifications {
		l.lastAttempts[a.target.User+string(id)] = a
	}
}

func (l *ledger) checkAllowed(t *rapid.T, r *recipient, a *attempt) {
	if s, ok := mostSpecific(r.enabled, a.plan.Category, a.target.Channel); ok && !r.enabled[s] && !a.plan.Mandatory {
		t.Fatalf("opt-out: %s started although %v is disabled", a.message(), s)
	}

	for _, id := range a.target.Notifications {
		job := l.jobs[string(JobOf(id))]
		switch {
		case job.cancelled:
			t.Fatalf("cancellation: %s started although the job of %x is cancelled", a.message(), id)
		case r.acknowledged[string(JobOf(id))]:
			t.Fatalf("acknowledgement: %s started although %x is acknowledged", a.message(), id)
		case a.at >= job.plan.Start+job.plan.Lifetime:
			t.Fatalf("expiry: %s started although %x has expired", a.message(), id)
		case !sharesDigests(job.plan, a.plan):
			t.Fatalf("digest: %s mixes templates or digest keys", a.message())
		}
	}
}

func sharesDigests(a, b *state.Plan) bool {
	return a.Template == b.Template && slices.Equal(a.DigestKey, b.DigestKey)
}

// checkCap counts the other messages that really arrived in the last 24 hours under the same cap.
func (r *recipient) checkCap(t *rapid.T, a *attempt) {
	rule, ok := mostSpecific(r.caps, a.plan.Category, a.target.Channel)
	if !ok || a.plan.Mandatory {
		return
	}

	others := make(map[string]bool)
	for _, earlier := range r.attempts {
		earlierRule, ok := mostSpecific(r.caps, earlier.plan.Category, earlier.target.Channel)
		counts := ok && earlierRule == rule && !earlier.plan.Mandatory
		if counts && earlier.arrived && earlier.at > a.at-Day && earlier.message() != a.message() {
			others[earlier.message()] = true
		}
	}

	if len(others) >= r.caps[rule] {
		t.Fatalf("cap: %s started after %v, and the cap of %v is %d", a.message(), others, rule, r.caps[rule])
	}
}

// checkNotDoubled allows a notification to be sent again only while the outcome of its earlier attempts is in doubt.
func (r *recipient) checkNotDoubled(t *rapid.T, a *attempt) {
	stopsAtFirst := a.plan.First && a.plan.Priority != pb.Critical
	for _, earlier := range r.attempts {
		if !a.overlaps(earlier) {
			continue
		}

		sameChannel := earlier.target.Channel == a.target.Channel
		gainedMembers := slices.ContainsFunc(a.target.Notifications, func(id []byte) bool { return !earlier.has(id) })
		switch {
		case sameChannel && earlier.device == a.device && (earlier.confirmed || earlier.inFlight):
			t.Fatalf("doubled: %s started on the same address as %+v", a.message(), earlier)
		case sameChannel && earlier.arrived && gainedMembers:
			t.Fatalf("doubled: %s repeats members of %s together with new ones", a.message(), earlier.message())
		case !sameChannel && stopsAtFirst && (earlier.confirmed || earlier.inFlight):
			t.Fatalf("doubled: %s is a fallback for %+v", a.message(), earlier)
		}
	}
}

// checkDigestIsWhole fails if an attempt is about to leave behind a notification that belongs in its message. log is the user's log.
func (l *ledger) checkDigestIsWhole(t *rapid.T, a *attempt, log []*state.Notification) {
	user := a.target.User
	var member *state.Notification
	for _, n := range log {
		if a.has(n.Id) {
			member = n
		}
	}

	for _, n := range log {
		d := DeliveryOf(n, a.target.Channel)
		if a.plan.Digest == 0 || a.has(n.Id) || !sharesDigests(n.Plan, a.plan) || d.State != state.State_WAITING {
			continue
		}
		if d.Attempts > 0 || DeliveryOf(member, d.Channel).Attempts > 0 {
			continue
		}

		previous := l.lastAttempts[user+string(n.Id)]
		if d.Reason == ReasonEarlierChannel && previous != nil && previous == l.lastAttempts[user+string(member.Id)] {
			t.Fatalf("digest: %s falls back without %x", a.message(), n.Id)
		}

		// A late bounce can revive a digest after the next one has begun.
		hasBounce := slices.ContainsFunc(l.recipients[user].attempts, func(a *attempt) bool { return a.bounced })
		sameNight := max(n.Plan.Start-member.Plan.Start, member.Plan.Start-n.Plan.Start) < Day/2 && a.at-min(n.Plan.Start, member.Plan.Start) < Day
		bothWereQuiet := d.Reason == ReasonQuietHours && DeliveryOf(member, d.Channel).Reason == ReasonQuietHours
		if bothWereQuiet && d.Due <= a.at && sameNight && !hasBounce {
			t.Fatalf("digest: %s ends the quiet hours without %x", a.message(), n.Id)
		}
	}
}

// receipt records a delivery receipt that the state machine has accepted for a notification.
func (r *recipient) receipt(id []byte, channel string, isBounce bool) {
	var last *attempt
	for _, a := range r.attempts {
		if a.target.Channel == channel && a.has(id) {
			last = a
		}
	}

	// The receipt is about the last message, with all its members and on all devices.
	for _, a := range r.attempts {
		if a.target.Channel == channel && a.overlaps(last) {
			a.inFlight = false
			a.bounced = a.bounced || isBounce
			a.confirmed = a.confirmed && !isBounce
		}
	}
}
