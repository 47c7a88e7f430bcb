package notifications

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// Frequency caps are sliding-window logs. A user's History has one series of send times per category and channel, and a message has
// one entry in it, at the time of its latest attempt.

// capFor returns the preference that sets the frequency cap for a category and channel, or nil.
func capFor(u *state.User, category, channel string) *pb.Preference {
	return preferenceFor(u, category, channel, func(p *pb.Preference) bool { return p.Settings.GetFrequencyCap() != 0 })
}

// isCapped reports whether one more message would exceed its frequency cap. All messages that fall under the same preference share the
// cap. For a retry, countedAt is the time of the message's own entry in the history; otherwise it is 0.
func isCapped(r message.Reader, u *state.User, plan *state.Plan, channel string, countedAt int64) (bool, error) {
	rule := capFor(u, plan.Category, channel)
	if rule == nil || plan.Mandatory || inject.On(inject.IgnoreCap) {
		return false, nil
	}

	h, err := histories.GetNoCopy(r, userKey(u.Id))
	if err != nil {
		return false, err
	}

	var used, cappedSeries, cappedTimes int
	for _, s := range h.GetSeries() {
		times := withinLastDay(s.Times, int64(r.Now()))
		count := len(times)
		if s.Category == plan.Category && s.Channel == channel && slices.Contains(times, countedAt) {
			count--
		}

		seriesRule := capFor(u, s.Category, s.Channel)
		if seriesRule == nil || count == 0 {
			continue
		}

		cappedSeries++
		cappedTimes += count
		if seriesRule == rule {
			used += count
		}
	}

	isFull := cappedSeries >= maxCappedSeries || cappedTimes >= maxCappedTimes
	return isFull || used >= int(rule.Settings.FrequencyCap), nil
}

// isCapped reports whether the members' message would exceed its frequency cap.
func (m members) isCapped(u *state.User) (bool, error) {
	n, d := m.first()
	if d.CountedAt != 0 && m.tx.Level() < DigestKeyLevel {
		return false, nil
	}
	return isCapped(m.tx, u, n.Plan, m.channel, m.countedAt())
}

// countedAt returns when an earlier attempt of the same message was counted toward the caps, or 0. A digest that has lost or gained
// members is a different message, which can arrive in addition to the earlier one.
func (m members) countedAt() int64 {
	_, first := m.first()
	for _, n := range m.list {
		if d := DeliveryOf(n, m.channel); d.Attempt != first.Attempt || int(d.OtherMembers) != len(m.list)-1 {
			return 0
		}
	}
	return first.CountedAt
}

// countTowardCaps records an attempt of the members' message in the user's history. It returns the new value of Delivery.CountedAt.
func (m members) countTowardCaps(u *state.User) (int64, error) {
	n, d := m.first()
	if n.Plan.Mandatory || (d.CountedAt != 0 && m.tx.Level() < DigestKeyLevel) {
		return d.CountedAt, nil
	}

	// A retry may be the attempt that arrives, so the message's 24 hours start again.
	if earlier := m.countedAt(); earlier != 0 {
		if err := refundCap(m.tx, u.Id, n.Plan.Category, m.channel, earlier); err != nil {
			return 0, err
		}
	}
	return int64(m.tx.Now()), recordSendForCaps(m.tx, u, n.Plan.Category, m.channel)
}

// withinLastDay returns the suffix of times that lies within 24 hours of now. times must be sorted in ascending order.
func withinLastDay(times []int64, now int64) []int64 {
	first, _ := slices.BinarySearch(times, now-Day+1)
	return times[first:]
}

// The limits on the series that no cap applies to. They are kept in case a cap is set later, and the excess is evicted.
const (
	maxUncappedTimes = 100    // send times per series
	maxSeries        = 200    // series per user
	maxTimes         = 10_000 // send times per user, not counting the series that was used last
)

// The limits per user on the series that a cap applies to. These series are never evicted, so further messages are skipped as capped.
const (
	maxCappedSeries = 2000
	maxCappedTimes  = 20_000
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
	for _, s := range h.Series {
		s.Times = withinLastDay(s.Times, now)
		if s.Category == category && s.Channel == channel {
			current = s
		} else if len(s.Times) > 0 {
			others = append(others, s)
		}
	}

	limit := max(maxUncappedTimes, int(capFor(u, category, channel).GetSettings().GetFrequencyCap()))
	current.Times = append(current.Times[max(0, len(current.Times)+1-limit):], now)

	mayEvict := func(s *state.Series) bool {
		return tx.Level() < DigestKeyLevel || capFor(u, s.Category, s.Channel) == nil
	}
	h.Series = append(evictSeries(others, mayEvict), current)
	h.KeepUntil = now + Day
	histories.PutNoCopy(tx, key, h)
	return nil
}

// evictSeries removes the least recently used series for which mayEvict returns true, until the rest of those fit the limits with room
// for one more series.
func evictSeries(all []*state.Series, mayEvict func(*state.Series) bool) []*state.Series {
	var kept []*state.Series
	var series, times int
	for _, s := range slices.Backward(all) {
		if mayEvict(s) {
			series++
			times += len(s.Times)
			if series >= maxSeries || times > maxTimes {
				continue
			}
		}
		kept = append(kept, s)
	}

	slices.Reverse(kept)
	return kept
}

// refundCap undoes recordSendForCaps.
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
