package notifications

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// The kinds of violations.
const (
	Lost      = "notification lost"      // a message did not arrive or has no outcome, or its outcome disagrees with the sink
	Twice     = "notification twice"     // a message was duplicated, or exists although its send definitely failed
	Forbidden = "notification forbidden" // an attempt exceeded a frequency cap, or started after an opt-out, cancellation or acknowledgement
)

// Keys of models.CheckResult.Examined.
const (
	coverageDeliveries = "deliveries compared with what their sinks received"
	coverageCapped     = "deliveries that a cap has skipped"
	coverageStopped    = "deliveries that were stopped before they began"
)

// deliveryTimeout is how long deliveries may remain unfinished once the cluster is healthy. It allows for lost attempts, backoff and open
// circuit breakers.
const deliveryTimeout = 3 * time.Minute

// outcome is a user's final delivery log, together with the messages that the sinks (the providers and the inbox) received.
type outcome struct {
	log *deliveryLog
	got map[sdk.Channel][]arrival // the messages that arrived, by channel
}

// Finish implements models.Finisher.
func (l *load) Finish(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	j.Examined = map[string]int{coverageDeliveries: 0}
	deadline := time.Now().Add(deliveryTimeout)
	var mu sync.Mutex
	var readers errgroup.Group
	readers.SetLimit(16)

	for _, u := range l.users {
		readers.Go(func() error {
			o, err := l.await(ctx, proc.Client, u, deadline)
			mu.Lock()
			defer mu.Unlock()

			if err != nil {
				j.Violations = append(j.Violations, models.Violationf(Lost, "user %s: %v", u.id, err))
			} else {
				j.Add(checkUser(u, o))
			}
			return nil
		})
	}

	_ = readers.Wait() // errors have become violations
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

// read fetches a user's outcome once. It returns an error if a job or delivery is unfinished, or if the delivery log changed during the
// read.
func (l *load) read(ctx context.Context, c *client.Client, u *user) (o outcome, err error) {
	api := c.Notifications()
	for _, s := range u.sends {
		if s.job == "" {
			continue
		}

		status, err := api.GetJob(ctx, s.job)
		if err != nil {
			return o, err
		}

		for _, d := range status.Deliveries {
			if d.Pending > 0 || !status.NextRunAt.IsZero() || d.Sent+d.Failed+d.Skipped+d.Unknown != status.Recipients {
				return o, fmt.Errorf("a job has not ended, or its counts do not add up: %+v", status)
			}
		}
	}

	if o.log, err = readLog(ctx, c, u.id); err != nil {
		return o, err
	}

	for _, n := range o.log.entries {
		isUnfinished := func(d sdk.Delivery) bool { return d.State == sdk.DeliveryPending || d.State == sdk.DeliverySending }
		if slices.ContainsFunc(n.Deliveries, isUnfinished) {
			return o, fmt.Errorf("a delivery has no outcome: %+v", n)
		}
	}

	inbox, err := client.Collect(api.ListInbox(ctx, u.id, nil))
	if err != nil {
		return o, err
	}

	o.got = map[sdk.Channel][]arrival{
		sdk.Webhook: l.sink.arrivals(target{u.id, sdk.Webhook}),
		sdk.SMS:     l.sink.arrivals(target{u.phone, sdk.SMS}),
	}
	for _, item := range inbox {
		o.got[sdk.InApp] = append(o.got[sdk.InApp], arrival{item.ID, strings.Fields(item.Body)})
	}

	// Read the delivery log again: a job whose Send response was lost was not awaited above, and may have just reached the user.
	if again, err := readLog(ctx, c, u.id); err != nil || !reflect.DeepEqual(again, o.log) {
		return o, errors.Join(err, errors.New("the log is still changing"))
	}
	return o, nil
}

// userChecker collects the check results for one user.
type userChecker struct {
	models.CheckResult
	*user
	outcome
}

// checkUser returns the violations and coverage counts for one user.
func checkUser(u *user, o outcome) models.CheckResult {
	v := &userChecker{user: u, outcome: o}
	v.Examined = make(map[string]int)

	maxNotifications := 0
	for _, s := range u.sends {
		if !s.failed {
			maxNotifications++
		}
		if s.job != "" && !u.mayBeStopped && deliveryOf(o.log, s.job, sdk.InApp) == nil {
			v.addViolation(Lost, "send %d succeeded, but is not in the log", s.number)
		}
	}

	if len(o.log.entries) > maxNotifications {
		v.addViolation(Twice, "%d sends may have had an effect", maxNotifications)
	}

	if u.routed {
		v.checkFallback()
		return v.CheckResult
	}

	for _, channel := range []sdk.Channel{sdk.InApp, sdk.Webhook} {
		v.checkArrivals(channel)
		v.checkStop(channel)
	}
	return v.CheckResult
}

func (v *userChecker) addViolation(kind, format string, args ...any) {
	v.Violations = append(v.Violations, models.Violationf(kind, "user %s: %s; the log is %+v; the sinks have %v", v.id, fmt.Sprintf(format, args...), v.log, v.got))
}

func deliveryOf(log *deliveryLog, job string, channel sdk.Channel) *sdk.Delivery {
	for _, n := range log.entries {
		if i := slices.IndexFunc(n.Deliveries, func(d sdk.Delivery) bool { return d.Channel == channel }); n.JobID == job && i >= 0 {
			return &n.Deliveries[i]
		}
	}
	return nil
}

// attemptsOf returns the number of attempts of a delivery, or 0 if the log does not have it.
func attemptsOf(log *deliveryLog, job string, channel sdk.Channel) int {
	if d := deliveryOf(log, job, channel); d != nil {
		return d.Attempts
	}
	return 0
}

// checkArrivals compares the logged outcomes on a channel with the messages that actually arrived.
func (v *userChecker) checkArrivals(channel sdk.Channel) {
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
			v.addViolation(Twice, "send %d arrived by %s as %q", s.number, channel, ids)
		}

		d := deliveryOf(v.log, s.job, channel)
		if d == nil { // the send returned no job id, or was cancelled before it reached the user
			if s.job != "" && len(ids) > 0 {
				v.addViolation(Lost, "send %d arrived, but is not in the log", s.number)
			}
			continue
		}

		v.Examined[coverageDeliveries]++
		sent := d.State == sdk.DeliverySent || d.State == sdk.DeliveryDelivered

		isCapped := d.Reason == "capped" && v.capped && channel == sdk.Webhook
		if isCapped {
			v.Examined[coverageCapped]++
		}

		switch {
		case len(ids) > d.Attempts:
			v.addViolation(Twice, "send %d arrived %d times by %s", s.number, len(ids), channel)
		case sent != (len(ids) > 0) && d.State != sdk.DeliveryUnknown:
			v.addViolation(Lost, "send %d is %s on %s, but arrived %d times", s.number, d.State, channel, len(ids))
		case !sent && !isCapped && !v.mayBeStopped:
			v.addViolation(Lost, "nothing explains that send %d is %s on %s", s.number, d.State, channel)
		}
	}

	if v.capped && channel == sdk.Webhook && arrived > frequencyCap {
		v.addViolation(Forbidden, "%d messages arrived, and the cap is %d", arrived, frequencyCap)
	}
}

// checkStop checks that no attempt started after an opt-out, a cancellation or an acknowledgement returned.
func (v *userChecker) checkStop(channel sdk.Channel) {
	if v.logAtStop == nil {
		return
	}

	job := v.sends[0].job
	before := attemptsOf(v.logAtStop, job, channel)
	after := attemptsOf(v.log, job, channel)
	if before == 0 {
		v.Examined[coverageStopped]++
	}
	if after > before || len(v.got[channel]) > before {
		v.addViolation(Forbidden, "%s had %d attempts when it was stopped", channel, before)
	}
}
