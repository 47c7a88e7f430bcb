package notifications

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// The kinds of violations.
const (
	Lost      = "notification lost"      // it did not arrive or has no outcome, or its outcome disagrees with the sink
	Twice     = "notification twice"     // it exists or arrived twice, or although its send had no effect
	Forbidden = "notification forbidden" // it began above a cap, or after an opt-out, a cancellation or an acknowledgement
)

// The names of the checker's coverage counters.
const (
	lookedDeliveries = "deliveries compared with what their sinks received"
	lookedCapped     = "deliveries that a cap has skipped"
	lookedStopped    = "deliveries that were stopped before they began"
)

// settleTime is how long deliveries may stay open once the cluster is healthy. It allows for lost attempts, backoff and open
// circuit breakers.
const settleTime = 3 * time.Minute

// outcome is the final state of a user, as seen by the cluster and by the sinks.
type outcome struct {
	log *pb.NotificationLog
	got map[string][]arrival // by channel
}

// Finish implements models.Finisher.
func (l *load) Finish(ctx context.Context, by *models.Process) (j models.Judged) {
	j.Looked = map[string]int{lookedDeliveries: 0}
	deadline := time.Now().Add(settleTime)
	var mu sync.Mutex
	var reading errgroup.Group
	reading.SetLimit(16)

	for _, u := range l.users {
		reading.Go(func() error {
			o, err := l.await(ctx, by.Client, u, deadline)
			mu.Lock()
			defer mu.Unlock()

			if err != nil {
				j.Violations = append(j.Violations, models.Violationf(Lost, "user %s: %v", u.id, err))
			} else {
				j.Add(judge(u, o))
			}
			return nil
		})
	}

	_ = reading.Wait() // errors have become violations
	return j
}

// await polls until all of a user's jobs and deliveries have finished, and returns the outcome.
func (l *load) await(ctx context.Context, c *client.Client, u *user, deadline time.Time) (outcome, error) {
	for ; ; time.Sleep(500 * time.Millisecond) {
		o, err := l.read(ctx, c, u)
		if err == nil || ctx.Err() != nil || time.Now().After(deadline) {
			return o, err
		}
	}
}

func (l *load) read(ctx context.Context, c *client.Client, u *user) (o outcome, err error) {
	api := c.Notifications()
	for _, s := range u.sends {
		if s.job == "" {
			continue
		}

		status, err := api.Status(ctx, s.job)
		if err != nil {
			return o, err
		}

		for _, d := range status.Deliveries {
			if d.Pending > 0 || status.NextRunAt != nil || d.Sent+d.Failed+d.Skipped+d.Unknown != status.TotalRecipients {
				return o, fmt.Errorf("a job has not ended, or its counts do not add up: {%v}", status)
			}
		}
	}

	if o.log, err = readLog(ctx, c, u.id); err != nil {
		return o, err
	}

	for _, n := range o.log.Notifications {
		if slices.ContainsFunc(n.Deliveries, func(d *pb.LoggedDelivery) bool { return d.State == "pending" || d.State == "sending" }) {
			return o, fmt.Errorf("a delivery has no outcome: {%v}", n)
		}
	}

	inbox, err := api.Inbox(ctx, u.id, "")
	if err != nil {
		return o, err
	}

	o.got = map[string][]arrival{pb.Webhook: l.sink.arrivals(target{u.id, pb.Webhook})}
	for _, item := range inbox.Items {
		o.got[pb.InApp] = append(o.got[pb.InApp], arrival{item.Id, strings.Fields(item.Body)})
	}

	// A job whose response was lost may have reached the user just now.
	if again, err := readLog(ctx, c, u.id); err != nil || !proto.Equal(again, o.log) {
		return o, errors.Join(err, errors.New("the log is still changing"))
	}
	return o, nil
}

// verdict collects the check results for one user.
type verdict struct {
	models.Judged
	*user
	outcome
}

func judge(u *user, o outcome) models.Judged {
	v := &verdict{user: u, outcome: o}
	v.Looked = make(map[string]int)

	possible := 0
	for _, s := range u.sends {
		if !s.failed {
			possible++
		}
		if s.job != "" && !u.mayStop && deliveryOf(o.log, s.job, pb.InApp) == nil {
			v.violate(Lost, "send %d succeeded, but is not in the log", s.number)
		}
	}

	if len(o.log.Notifications) > possible {
		v.violate(Twice, "%d sends may have had an effect", possible)
	}

	for _, channel := range []string{pb.InApp, pb.Webhook} {
		v.checkArrivals(channel)
		v.checkStop(channel)
	}
	return v.Judged
}

func (v *verdict) violate(kind, format string, args ...any) {
	v.Violations = append(v.Violations, models.Violationf(kind, "user %s: %s; the log is {%v}; the sinks have %v", v.id, fmt.Sprintf(format, args...), v.log, v.got))
}

func deliveryOf(log *pb.NotificationLog, job, channel string) *pb.LoggedDelivery {
	for _, n := range log.Notifications {
		if i := slices.IndexFunc(n.Deliveries, func(d *pb.LoggedDelivery) bool { return d.Channel == channel }); n.JobId == job && i >= 0 {
			return n.Deliveries[i]
		}
	}
	return nil
}

// checkArrivals compares the outcomes on a channel with its sink.
func (v *verdict) checkArrivals(channel string) {
	arrived := 0
	for _, s := range v.sends {
		var ids []string
		for _, a := range v.got[channel] {
			if slices.Contains(a.numbers, fmt.Sprint(s.number)) {
				ids = append(ids, a.id)
			}
		}

		arrived += min(len(ids), 1)
		if len(slices.Compact(slices.Clone(ids))) > 1 || (s.failed && len(ids) > 0) {
			v.violate(Twice, "send %d arrived by %s as %q", s.number, channel, ids)
		}

		d := deliveryOf(v.log, s.job, channel)
		if d == nil { // its job is not known, or was cancelled before it reached the user
			if s.job != "" && len(ids) > 0 {
				v.violate(Lost, "send %d arrived, but is not in the log", s.number)
			}
			continue
		}

		v.Looked[lookedDeliveries]++
		sent := d.State == "sent" || d.State == "delivered"

		isCapped := d.Reason == "capped" && v.capped && channel == pb.Webhook
		if isCapped {
			v.Looked[lookedCapped]++
		}

		switch {
		case len(ids) > int(d.Attempts):
			v.violate(Twice, "send %d arrived %d times by %s", s.number, len(ids), channel)
		case sent != (len(ids) > 0) && d.State != "unknown":
			v.violate(Lost, "send %d is %s on %s, but arrived %d times", s.number, d.State, channel, len(ids))
		case !sent && !isCapped && !v.mayStop:
			v.violate(Lost, "nothing explains that send %d is %s on %s", s.number, d.State, channel)
		}
	}

	if v.capped && channel == pb.Webhook && arrived > frequencyCap {
		v.violate(Forbidden, "%d messages arrived, and the cap is %d", arrived, frequencyCap)
	}
}

// checkStop checks that no attempt started after an opt-out, a cancellation or an acknowledgement returned.
func (v *verdict) checkStop(channel string) {
	if v.stopped == nil {
		return
	}

	job := v.sends[0].job
	before := deliveryOf(v.stopped, job, channel).GetAttempts()
	after := deliveryOf(v.log, job, channel).GetAttempts()
	if before == 0 {
		v.Looked[lookedStopped]++
	}
	if after > before || len(v.got[channel]) > int(before) {
		v.violate(Forbidden, "%s had %d attempts when it was stopped", channel, before)
	}
}
