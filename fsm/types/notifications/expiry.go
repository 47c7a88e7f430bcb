package notifications

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// sweeperOf returns the function that sweeps a key, or nil if the rows of its table do not expire.
func sweeperOf(key []byte) func(*fsm.Tx, []byte) error {
	withoutPrefix := func(f func(*fsm.Tx, string) error) func(*fsm.Tx, []byte) error {
		return func(tx *fsm.Tx, key []byte) error { return f(tx, string(key[1:])) }
	}

	switch key[0] {
	case notifications.Prefix:
		return withoutPrefix(sweepNotification)
	case inboxes.Prefix:
		return withoutPrefix(sweepInbox)
	case pages.Prefix:
		return withoutPrefix(sweepPage)
	case endedJobs.Prefix:
		return endedJobs.Sweep
	case histories.Prefix:
		return histories.Sweep
	case digests.Prefix:
		return digests.Sweep
	case openDigests.Prefix:
		return openDigests.Sweep
	case jobTotals.Prefix, dayTotals.Prefix:
		return jobTotals.Sweep
	case tombstones.Prefix, erasures.Prefix:
		return tombstones.Sweep
	}

	return nil
}

func sweeps(key []byte) bool { return len(key) > 0 && sweeperOf(key) != nil }

func sweep(tx *fsm.Tx, key []byte) error {
	if !sweeps(key) {
		return message.ErrUnknownKey
	}
	return sweeperOf(key)(tx, key)
}

func sweepNotification(tx *fsm.Tx, key string) error {
	n, err := notifications.GetNoCopy(tx, key)
	if err != nil || n == nil {
		return err
	}

	if n.KeepUntil > int64(tx.Now()) {
		expireAt(tx, notifications.Prefix, key, n.KeepUntil)
		return nil
	}
	return dropNotification(tx, n, ReasonExpired)
}

// cancelExpiries removes a row that is about to be erased from the expiry index, because its key contains the user's id.
func cancelExpiries(tx *fsm.Tx, table byte, key string) error {
	switch table {
	case inboxes.Prefix:
		head, err := inboxes.GetNoCopy(tx, key)
		cancelExpiry(tx, table, key, head.GetSweepAt())
		return err
	case digests.Prefix:
		digest, err := digests.GetNoCopy(tx, key)
		cancelExpiry(tx, table, key, digest.GetKeepUntil())
		return err
	case openDigests.Prefix:
		open, err := openDigests.GetNoCopy(tx, key)
		cancelExpiry(tx, table, key, openDigestExpiry(open))
		return err
	case histories.Prefix:
		// The sweep is due a day after one of the sends. If the history has dropped that send, the entry stays until it is due.
		h, err := histories.GetNoCopy(tx, key)
		for _, series := range h.GetSeries() {
			for _, sentAt := range series.Times {
				cancelExpiry(tx, table, key, sentAt+Day)
			}
		}
		return err
	}

	return nil
}

// rewind adjusts a row's timestamps when shard time is set back. It also moves the due-time queue entries of the jobs and
// deliveries that it adjusts.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return cmp.Or(
		notifications.Rewind(tx, key, func(n *state.Notification) { rewindNotification(tx, n, r) }),
		openJobs.Rewind(tx, key, func(j *state.Job) {
			before := jobEntry(j)
			fsm.RewindTimes(r.Past, &j.CreatedAt)
			fsm.RewindTimes(r.Date, &j.Due, &j.EstimatedStart, &j.Plan.Start)
			moveEntry(tx, before, jobEntry(j))
		}),
		endedJobs.Rewind(tx, key, func(j *state.Job) {
			fsm.RewindTimes(r.Past, &j.CreatedAt)
			fsm.RewindTimes(r.Date, &j.EstimatedStart)
			fsm.RewindTimes(r.Deadline, &j.KeepUntil)
		}),
		histories.Rewind(tx, key, func(h *state.History) {
			fsm.RewindTimes(r.Deadline, &h.KeepUntil)
			for _, s := range h.Series {
				for i := range s.Times {
					fsm.RewindTimes(r.Past, &s.Times[i])
				}
			}
		}),
		suppressions.Rewind(tx, key, func(e *state.Suppression) { fsm.RewindTimes(r.Past, &e.CreatedAt) }),
		inboxes.Rewind(tx, key, func(h *state.InboxHead) { fsm.RewindTimes(r.Deadline, &h.SweepAt) }),
		items.Rewind(tx, key, func(item *state.InboxEntry) { fsm.RewindTimes(r.Past, &item.CreatedAt) }),
		digests.Rewind(tx, key, func(d *state.Digest) { fsm.RewindTimes(r.Deadline, &d.KeepUntil) }),
		openDigests.Rewind(tx, key, func(d *state.OpenDigest) { fsm.RewindTimes(r.Deadline, &d.ClosesAt, &d.KeepUntil) }),
		jobTotals.Rewind(tx, key, func(t *state.Totals) { fsm.RewindTimes(r.Deadline, &t.KeepUntil) }),
		dayTotals.Rewind(tx, key, func(t *state.Totals) { fsm.RewindTimes(r.Deadline, &t.KeepUntil) }),
		tombstones.Rewind(tx, key, func(m *state.Marker) { fsm.RewindTimes(r.Deadline, &m.KeepUntil) }),
		erasures.Rewind(tx, key, func(m *state.Marker) { fsm.RewindTimes(r.Deadline, &m.KeepUntil) }),
	)
}

func rewindNotification(tx *fsm.Tx, n *state.Notification, r fsm.Rewind) {
	// A start time that the client chose is a calendar date, and so are the times derived from it.
	adjust := r.Deadline
	if n.Plan.Start > int64(r.From) {
		adjust = r.Date
	}

	fsm.RewindTimes(adjust, &n.ExpiresAt, &n.KeepUntil, &n.Plan.Start)
	fsm.RewindTimes(r.Past, &n.CreatedAt)

	key := notificationKey(n)
	for i, d := range n.Deliveries {
		before := deliveryEntry(key, n, i)
		fsm.RewindTimes(adjust, &d.Due)
		fsm.RewindTimes(r.Past, &d.CountedAt, &d.UpdatedAt)
		moveEntry(tx, before, deliveryEntry(key, n, i))
	}
}
