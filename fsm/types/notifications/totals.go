package notifications

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// dayTotalsTTL is how long daily totals are kept, in milliseconds.
const dayTotalsTTL = 367 * Day

// tally counts deliveries by state and engagement. It represents one delivery's contribution to the totals, or a change to them.
type tally struct{ pending, sent, failed, skipped, unknown, delivered, read, clicked int64 }

func tallyOf(d *state.Delivery) tally {
	oneIf := func(cond bool) int64 {
		if cond {
			return 1
		}
		return 0
	}

	return tally{
		pending: oneIf(isOpen(d)), sent: oneIf(d.State == state.State_SENT), failed: oneIf(d.State == state.State_FAILED),
		skipped: oneIf(d.State == state.State_SKIPPED), unknown: oneIf(d.State == state.State_UNKNOWN),
		delivered: oneIf(d.Engagement >= state.Engagement_DELIVERED), read: oneIf(d.Engagement >= state.Engagement_READ),
		clicked: oneIf(d.Engagement >= state.Engagement_CLICKED),
	}
}

func (t tally) minus(o tally) tally {
	return tally{
		t.pending - o.pending, t.sent - o.sent, t.failed - o.failed, t.skipped - o.skipped, t.unknown - o.unknown,
		t.delivered - o.delivered, t.read - o.read, t.clicked - o.clicked,
	}
}

// addTo adds t to the delivery counts that totals has for a variant and a channel.
func (t tally) addTo(totals *state.Totals, variant, channel string) {
	i := slices.IndexFunc(totals.Counts, func(c *state.Tally) bool { return c.Variant == variant && c.Channel == channel })
	if i < 0 {
		i = len(totals.Counts)
		totals.Counts = append(totals.Counts, &state.Tally{Variant: variant, Channel: channel})
	}

	c := totals.Counts[i]
	c.Pending += t.pending
	c.Sent += t.sent
	c.Failed += t.failed
	c.Skipped += t.skipped
	c.Unknown += t.unknown
	c.Delivered += t.delivered
	c.Read += t.read
	c.Clicked += t.clicked
}

// MergeTotals adds part to sum.
func MergeTotals(sum, part *state.Totals) {
	sum.Recipients += part.GetRecipients()
	for _, c := range part.GetCounts() {
		tally{c.Pending, c.Sent, c.Failed, c.Skipped, c.Unknown, c.Delivered, c.Read, c.Clicked}.addTo(sum, c.Variant, c.Channel)
	}
}

func dayKey(template string, day uint32) string { return template + "\x00" + numberKey(uint64(day)) }

// addToTotals applies a delivery's change to the daily totals and the job totals. A single-user job has no totals row, because
// its counts are derived from its notification.
func addToTotals(tx *fsm.Tx, n *state.Notification, channel string, delta tally, newRecipient bool) error {
	if delta == (tally{}) {
		return nil
	}

	day, err := mutableTotals(tx, dayTotals, dayKey(n.Plan.Template, n.Day), n.KeepUntil-Retention+dayTotalsTTL)
	if err != nil {
		return err
	}

	day.Day = n.Day
	delta.addTo(day, n.Variant.GetName(), channel)
	if n.Single {
		return nil
	}

	job, err := mutableTotals(tx, jobTotals, string(JobOf(n.Id)), n.KeepUntil+Day)
	if err != nil {
		return err
	}

	delta.addTo(job, "", channel)
	if newRecipient {
		job.Recipients++
	}
	return nil
}

// mutableTotals returns a totals row that the command may modify in place, and extends its retention to at least until.
func mutableTotals(tx *fsm.Tx, table message.Table[state.Totals, *state.Totals], key string, until int64) (*state.Totals, error) {
	t, err := table.GetNoCopy(tx, key)
	if err != nil {
		return nil, err
	}

	if t == nil {
		t = &state.Totals{}
		expireAt(tx, table.Prefix, key, until)
	}

	t.KeepUntil = max(t.KeepUntil, until)
	table.PutNoCopy(tx, key, t)
	return t, nil
}

func readJobTotals(v *fsm.View, req *state.JobRef) (*state.Totals, error) {
	return jobTotals.GetNoCopy(v, string(req.Job))
}

func readDays(v *fsm.View, req *state.ReadDays) (*state.Days, error) {
	prefix := req.Template + "\x00"
	keys, err := keysOf(v, dayTotals.Prefix, prefix, numberKey(uint64(req.FirstDay)), dayTotalsTTL/Day+1)
	if err != nil {
		return nil, err
	}

	days := &state.Days{}
	size := 0
	for _, key := range keys {
		day, err := dayTotals.GetNoCopy(v, prefix+key)
		if err != nil {
			return nil, err
		}

		if size >= maxResultBytes {
			days.NextDay = day.Day
			break
		}

		days.Days = append(days.Days, day)
		size += day.SizeVT()
	}

	return days, nil
}
