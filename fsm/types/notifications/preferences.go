package notifications

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// MaxPreferences is the maximum number of preferences per user. Opt-outs through an unsubscribe link are exempt.
const MaxPreferences = 200

// putPreferences replaces the preferences that have the same category and channel as those in the request. A preference with
// neither Enabled nor Settings deletes the stored one. If req.OptOut is set, the stored Settings are preserved.
func putPreferences(tx *fsm.Tx, req *state.PutPreferences) (*state.User, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	list := slices.Clone(u.Preferences)
	for _, p := range req.Preferences {
		same := func(old *pb.Preference) bool { return old.Category == p.Category && old.Channel == p.Channel }
		if i := slices.IndexFunc(list, same); i >= 0 && req.OptOut {
			p.Settings = list[i].Settings
		}

		list = slices.DeleteFunc(list, same)
		if p.Enabled != nil || p.Settings != nil {
			list = append(list, p)
		}
	}

	if len(list) > max(MaxPreferences, len(u.Preferences)) && !req.OptOut {
		return nil, fsm.Errorf(fsm.Conflict, "the user would have %d preferences, the maximum is %d: remove some, or use *", len(list), MaxPreferences)
	}

	u.Preferences = list
	storeUser(tx, u)
	return u, nil
}

// preferenceFor returns the most specific matching preference for which defines returns true, or nil.
func preferenceFor(u *state.User, category, channel string, defines func(*pb.Preference) bool) *pb.Preference {
	for _, want := range [][2]string{{category, channel}, {category, pb.Any}, {pb.Any, channel}, {pb.Any, pb.Any}} {
		for _, p := range u.Preferences {
			if p.Category == want[0] && p.Channel == want[1] && defines(p) {
				return p
			}
		}
	}
	return nil
}

// Enabled reports whether a user accepts a category on a channel.
func Enabled(u *state.User, category, channel string) bool {
	p := preferenceFor(u, category, channel, func(p *pb.Preference) bool { return p.Enabled != nil })
	return p == nil || *p.Enabled
}

// QuietHours returns the quiet hours that apply to a plan on a channel, or empty strings if there are none.
func QuietHours(u *state.User, plan *state.Plan, channel string) (start, end string) {
	if plan.Mandatory || plan.Priority == pb.Critical {
		return "", ""
	}
	p := preferenceFor(u, plan.Category, channel, func(p *pb.Preference) bool { return p.Settings.GetQuietHoursStart() != "" })
	return p.GetSettings().GetQuietHoursStart(), p.GetSettings().GetQuietHoursEnd()
}

// capFor returns the preference that sets the frequency cap for a category and channel, or nil.
func capFor(u *state.User, category, channel string) *pb.Preference {
	return preferenceFor(u, category, channel, func(p *pb.Preference) bool { return p.Settings.GetFrequencyCap() != 0 })
}

// isCapped reports whether a delivery would exceed its frequency cap. All messages that fall under the same preference share the
// cap.
func isCapped(r message.Reader, u *state.User, n *state.Notification, d *state.Delivery, now int64) (bool, error) {
	rule := capFor(u, n.Plan.Category, d.Channel)
	if rule == nil || n.Plan.Mandatory || d.CountedAt != 0 || inject.On(inject.IgnoreCap) {
		return false, nil
	}

	h, err := histories.GetNoCopy(r, userKey(u.Id))
	var used uint32
	for _, s := range h.GetSeries() {
		if capFor(u, s.Category, s.Channel) == rule {
			used += uint32(len(withinLastDay(s.Times, now)))
		}
	}
	return used >= rule.Settings.FrequencyCap, err
}

// withinLastDay returns the suffix of times that lies within 24 hours of now. times must be sorted in ascending order.
func withinLastDay(times []int64, now int64) []int64 {
	first, _ := slices.BinarySearch(times, now-Day+1)
	return times[first:]
}

// The size limits of a user's History, which has one series of send times per category and channel.
const (
	maxUncappedTimes = 100    // send times kept in a series without a frequency cap, in case a cap is set later
	maxSeries        = 200    // series per user
	maxTimes         = 10_000 // send times per user, not counting the series that was used last
)

// recordSendForCaps adds the current time to the user's send history, so that a message counts toward the frequency caps.
func recordSendForCaps(tx *fsm.Tx, u *state.User, category, channel string) error {
	key := userKey(u.Id)
	now := int64(tx.Now())
	h, err := histories.GetNoCopy(tx, key)
	if err != nil {
		return err
	}

	if h == nil {
		h = &state.History{}
		expireAt(tx, histories.Prefix, key, now+Day)
	}

	current := &state.Series{Category: category, Channel: channel}
	var others []*state.Series
	total := 0
	for _, s := range h.Series {
		s.Times = withinLastDay(s.Times, now)
		if s.Category == category && s.Channel == channel {
			current = s
		} else if len(s.Times) > 0 {
			others = append(others, s)
			total += len(s.Times)
		}
	}

	limit := max(maxUncappedTimes, int(capFor(u, category, channel).GetSettings().GetFrequencyCap()))
	current.Times = append(current.Times[max(0, len(current.Times)+1-limit):], now)

	// Evict the least recently used series until the history fits.
	for len(others) >= maxSeries || total > maxTimes {
		total -= len(others[0].Times)
		others = others[1:]
	}

	h.Series = append(others, current)
	h.KeepUntil = now + Day
	histories.PutNoCopy(tx, key, h)
	return nil
}

// refundCap undoes recordSendForCaps for a message that definitely did not arrive.
func refundCap(tx *fsm.Tx, user, category, channel string, countedAt int64) error {
	h, err := histories.GetNoCopy(tx, userKey(user))
	for _, s := range h.GetSeries() {
		if i := slices.Index(s.Times, countedAt); i >= 0 && s.Category == category && s.Channel == channel {
			s.Times = slices.Delete(s.Times, i, i+1)
			histories.PutNoCopy(tx, userKey(user), h)
		}
	}
	return err
}
