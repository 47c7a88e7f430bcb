package links

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// A click must update the click count in its link's row, so its details are appended to the same row. When these recent
// visits grow large or old, they are rolled up into periods: one row per hour, one per day, and one for all time. Most
// clicks therefore read and write a single row.
const (
	maxRecentBytes         = 512 // size above which the recent visits are rolled up
	maxHourlyRetentionDays = 92  // maximum retention of hourly periods
	maxPurge               = 64  // maximum number of a link's periods that one sweep deletes

	hourMillis = 60 * 60 * 1000
)

// Values of Period.Hours.
const (
	allTime = 0
	oneHour = 1
	oneDay  = 24
)

var periods = message.Table[pb.Period, *pb.Period]{Prefix: prefixPeriod}

// periodKey returns the key of the period that contains hour. length is allTime, oneDay or oneHour.
func periodKey(statsID uint64, length, hour uint32) string {
	key := binary.BigEndian.AppendUint64(make([]byte, 0, 13), statsID)
	return string(binary.BigEndian.AppendUint32(append(key, byte(length)), firstHour(length, hour)))
}

// firstHour returns the start of the period of the given length that contains hour. Hours count from the Unix epoch.
func firstHour(length, hour uint32) uint32 {
	if length == allTime {
		return 0
	}
	return hour - hour%length
}

func prefixed(prefix byte, key string) []byte { return append([]byte{prefix}, key...) }

// retentionHours returns how many hours a period of the given length is retained after the end of its day.
func retentionHours(h *pb.Head, length uint32) int64 {
	days := h.GetRetentionDays()
	if length == oneHour {
		days = min(days, maxHourlyRetentionDays)
	}
	return int64(days) * oneDay
}

// expiryOf returns the expiry time of the period of the given length that contains hour.
func expiryOf(h *pb.Head, length, hour uint32) fsm.Time {
	return fsm.Time((int64(firstHour(oneDay, hour)) + oneDay + retentionHours(h, length)) * hourMillis)
}

// firstRetainedHour returns the first hour for which periods of the given length are still retained.
func firstRetainedHour(h *pb.Head, length uint32, now fsm.Time) uint32 {
	if h.GetRetentionDays() == 0 { // the retention is unknown until the next batch of clicks, so treat all periods as retained
		h = &pb.Head{RetentionDays: math.MaxUint32}
	}
	return firstHour(oneDay, uint32(max(0, int64(now)/hourMillis-retentionHours(h, length))))
}

// record appends a batch of clicks to their links. It skips links that no longer exist.
func record(tx *fsm.Tx, req *pb.RecordClicks) (*pb.Outcome, error) {
	head, err := changeHead(tx, func(h *pb.Head) { h.RetentionDays = req.RetentionDays })
	if err != nil {
		return nil, err
	}

	for _, c := range req.Links {
		err := updateClicksByRef(tx, c.Ref, func(l *pb.Link) error {
			l.Clicks = SaturatingAdd(l.Clicks, c.Uncounted)
			p := l.Private
			p.RecentVisits = append(p.RecentVisits, c.Visits...)
			if len(p.RecentVisits) > maxRecentBytes {
				return rollUp(tx, head, l)
			}

			// Schedule a rollup, so that the visits of a rarely clicked link do not outlive the retention.
			if !p.FoldScheduled {
				p.FoldScheduled = true
				tx.ExpireAt(prefixed(prefixRollup, refKey(c.Ref)), tx.Now()+fsm.Time(retentionHours(head, oneHour)*hourMillis))
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}

	return &pb.Outcome{}, nil
}

// updateClicksByRef calls change to update a link's click data in place, without advancing the revision. It does nothing if the
// link does not exist. The link passed to change always has a private part.
func updateClicksByRef(tx *fsm.Tx, ref *pb.Ref, change func(*pb.Link) error) error {
	key, l, err := byRefNoCopy(tx, ref)
	if err != nil || l == nil {
		return err
	}

	if l.Private == nil {
		l = editable(l)
		if err := reindex(tx, nil, l); err != nil {
			return err
		}
	}

	rows.PutNoCopy(tx, key, l)
	return change(l)
}

// recentVisits decodes the visits that have not been rolled up yet. p may be nil.
func recentVisits(p *pb.Private) ([]*pb.Visit, error) {
	var recent pb.Visits
	if err := recent.UnmarshalVT(p.GetRecentVisits()); err != nil {
		return nil, fmt.Errorf("%w: visits of a link: %w", fsm.ErrCorrupt, err)
	}
	return recent.Visits, nil
}

// rollUp moves the recent visits of a link into its hourly, daily and all-time periods.
func rollUp(tx *fsm.Tx, head *pb.Head, l *pb.Link) error {
	p := l.Private
	visits, err := recentVisits(p)
	if err != nil {
		return err
	}
	if len(visits) == 0 {
		return nil
	}

	p.RecentVisits = nil
	if p.StatsId == 0 {
		if p.StatsId, err = newStatsID(tx, l); err != nil {
			return err
		}
	}

	for _, length := range []uint32{allTime, oneDay, oneHour} {
		var period *pb.Period
		for _, v := range visits {
			if period == nil || period.FirstHour != firstHour(length, v.Hour) {
				if period, err = openPeriod(tx, head, p.StatsId, length, v.Hour); err != nil {
					return err
				}
			}
			addVisit(period, v)
		}
	}

	return nil
}

// newStatsID returns an unused stats id for a link. The stats id is the key prefix of the link's periods.
func newStatsID(tx *fsm.Tx, l *pb.Link) (uint64, error) {
	for {
		head, err := changeHead(tx, func(h *pb.Head) { h.LastId++ })
		if err != nil {
			return 0, err
		}

		id := statsIDIn(homeSlot(l), head.LastId) // the high bits of LastId are dropped, so the id may already be in use
		if used, err := periods.GetNoCopy(tx, periodKey(id, allTime, 0)); used == nil {
			return id, err
		}
	}
}

// openPeriod returns a stored period that the operation may change in place. It creates the period if necessary.
func openPeriod(tx *fsm.Tx, head *pb.Head, statsID uint64, length, hour uint32) (*pb.Period, error) {
	key := periodKey(statsID, length, hour)
	p, err := periods.GetNoCopy(tx, key)
	if err != nil {
		return nil, err
	}

	if p == nil {
		p = &pb.Period{FirstHour: firstHour(length, hour), Hours: length}
		if length != allTime {
			tx.ExpireAt(prefixed(prefixPeriod, key), expiryOf(head, length, hour))
		}
	}

	periods.PutNoCopy(tx, key, p)
	return p, nil
}

// deleteStats deletes the statistics of a link. It also resets the click counter, unless the link has a click limit,
// because a reset would then allow further clicks.
func deleteStats(tx *fsm.Tx, a *pb.Address) (*pb.Outcome, error) {
	return withLink(tx, a, func(l *pb.Link) (*pb.Outcome, error) {
		dropPeriods(tx, l)
		if l.Private != nil {
			l.Private.StatsId = 0
			l.Private.RecentVisits = nil
		}

		if l.MaxClicks == nil {
			l.Clicks = 0
		}

		links.Put(tx, rowKey(l), l)
		return outcome(l, tx.Now()), nil
	})
}

// dropPeriods schedules the deletion of a link's periods, which sweeps carry out in the background.
func dropPeriods(tx *fsm.Tx, l *pb.Link) {
	if id := l.Private.GetStatsId(); id != 0 {
		tx.ExpireAt(prefixed(prefixPurge, periodKey(id, allTime, 0)), tx.Now())
	}
}

// purge deletes up to maxPurge periods of a link, starting at the key from, and schedules the deletion of the rest.
func purge(tx *fsm.Tx, from string) error {
	end := periodKey(binary.BigEndian.Uint64([]byte(from))+1, allTime, 0)
	var keys []string
	err := message.EachRaw(tx, prefixed(prefixPeriod, from), prefixed(prefixPeriod, end), func(key, _ []byte) (bool, error) {
		keys = append(keys, string(key[1:]))
		return len(keys) < maxPurge, nil
	})

	for _, key := range keys {
		periods.Delete(tx, key)
	}

	if len(keys) == maxPurge {
		tx.ExpireAt(prefixed(prefixPurge, keys[maxPurge-1]), tx.Now())
	}
	return err
}

// sweepPeriod deletes an expired period, or reschedules it if the retention has been extended.
func sweepPeriod(tx *fsm.Tx, key string) error {
	head, headErr := heads.Get(tx, "")
	p, err := periods.GetNoCopy(tx, key)
	if err := cmp.Or(headErr, err); err != nil || p == nil {
		return err
	}

	at := expiryOf(head, p.Hours, p.FirstHour)
	if head.GetRetentionDays() == 0 { // the retention is unknown until the next batch of clicks, so check again in a day
		at = tx.Now() + oneDay*hourMillis
	}

	if at > tx.Now() {
		tx.ExpireAt(prefixed(prefixPeriod, key), at)
	} else {
		periods.Delete(tx, key)
	}
	return nil
}

// sweepRecent rolls up the recent visits of a link, so that they do not outlive the retention.
func sweepRecent(tx *fsm.Tx, key string) error {
	head, headErr := heads.Get(tx, "")
	ref, err := parseRefKey(key)
	if err := cmp.Or(headErr, err); err != nil {
		return err
	}

	return updateClicksByRef(tx, ref, func(l *pb.Link) error {
		l.Private.FoldScheduled = false
		return rollUp(tx, head, l)
	})
}
