package notifications

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// routed is the id of a template that sends digests by SMS, and falls back to the inbox. Its digest key is postOf.
const routed = "routed"

// Keys of models.CheckResult.Examined.
const (
	coverageFallbacks      = "deliveries that fell back to the inbox"
	coverageStoppedRevival = "fallbacks that were stopped before a late bounce"
)

// postOf returns the digest key of a send.
func postOf(number int64) int64 { return number % 2 }

// prepareFallback stores the provider and the template of fallBack.
func (l *load) prepareFallback(ctx context.Context, api *sdk.Service, sinkURL string) error {
	_, err := api.PutTemplate(ctx, routed, sdk.TemplateConfig{
		Channels: []sdk.Channel{sdk.SMS, sdk.InApp}, Route: sdk.RouteFirst, DigestWindow: templateDelay, DigestKey: "post",
		Content: []sdk.Content{{Body: digestBody}},
	})
	if errors.Is(err, client.ErrInvalid) { // an upgrade test starts with a release that has no digest keys
		return nil
	}
	if err != nil {
		return err
	}

	l.hasFallback = true
	_, err = api.PutProvider(ctx, &pb.Provider{Name: "texts", Kind: "twilio", Url: sinkURL, From: "+15005550006", Secret: "AC1:token"})
	return err
}

// fallBack sends digests to a new user, and reports a bounce of the SMS after it was sent. Before the bounce, it may cancel the first
// job or opt out of the fallback channel.
func (l *load) fallBack(proc *models.Process) error {
	if !l.hasFallback {
		return l.deliver(proc)
	}

	u := l.newUsers(1)[0]
	u.routed = true
	if proc.Rand.IntN(4) == 0 {
		// Without a phone, the digests of both posts fall back at once, and compete for a cap.
		if err := putPreference(proc, u, sdk.Preference{Category: sdk.Any, Channel: sdk.InApp, FrequencyCap: 1}); err != nil {
			return err
		}
		u.capped = true
		return l.sendDigests(proc, u)
	}

	api := proc.Client.Notifications()
	u.phone = "+49151" + u.id[1:]
	err := proc.Do(call{"profile", u.id}, func(ctx context.Context) (any, error) {
		_, err := api.PutProfile(ctx, u.id, sdk.ProfileConfig{Phone: u.phone})
		return nil, err
	})
	if err != nil {
		return err
	}

	if err := l.sendDigests(proc, u); err != nil {
		return err
	}
	time.Sleep(templateDelay + time.Duration(proc.Rand.IntN(300))*time.Millisecond)

	job := u.sends[0].job
	if err := stopFallback(proc, u, job); err != nil {
		return err
	}

	u.mayHaveBounced = true
	return proc.Do(call{"bounce", u.id}, func(ctx context.Context) (any, error) {
		err := api.RecordEvent(ctx, job, u.id, sdk.SMS, sdk.EventBounced)
		if errors.Is(err, client.ErrConflict) { // the SMS has not been sent
			return "too early", nil
		}
		return "recorded", err
	})
}

func (l *load) sendDigests(proc *models.Process, u *user) error {
	return proc.Concurrently(3, func(proc *models.Process, _ int) error {
		_, err := l.send(proc, routed, u)
		return err
	})
}

// stopFallback cancels a job, opts out of the inbox, or does nothing.
func stopFallback(proc *models.Process, u *user, job string) (err error) {
	switch proc.Rand.IntN(3) {
	case 0:
		return nil
	case 1:
		u.mayBeStopped = true
		err = cancelJob(proc, u, job)
	default:
		u.mayBeStopped = true
		err = putPreference(proc, u, sdk.Preference{Category: sdk.Any, Channel: sdk.InApp, Enabled: new(false)})
	}

	if err != nil {
		return err
	}
	return recordLogAtStop(proc, u)
}

// checkFallback checks a user of the step fallBack.
func (v *userChecker) checkFallback() {
	for _, s := range v.sends {
		v.checkRoute(s)
	}

	for _, a := range slices.Concat(v.got[sdk.SMS], v.got[sdk.InApp]) {
		posts := make(map[int64]bool)
		for _, text := range a.numbers {
			number, _ := strconv.ParseInt(text, 10, 64)
			posts[postOf(number)] = true
		}
		if len(posts) != 1 {
			v.addViolation(Lost, "the digest %v does not have exactly one key", a.numbers)
		}
	}

	for _, text := range v.got[sdk.SMS] {
		if items := v.messagesWith(sdk.InApp, text.numbers...); items > 1 {
			v.addViolation(Twice, "the digest %v fell back as %d messages", text.numbers, items)
		}
	}

	if items := len(v.got[sdk.InApp]); v.capped && items > 1 {
		v.addViolation(Forbidden, "%d inbox items arrived, and the cap is 1", items)
	}

	if v.logAtStop == nil {
		return
	}

	if first := v.sends[0]; attemptsOf(v.logAtStop, first.job, sdk.InApp) == 0 {
		v.Examined[coverageStoppedRevival]++
		if v.messagesWith(sdk.InApp, fmt.Sprint(first.number)) > 0 {
			v.addViolation(Forbidden, "send %d fell back after it was stopped", first.number)
		}
	}
}

// checkRoute checks that a send arrived once, or twice only if its SMS bounced or was in doubt.
func (v *userChecker) checkRoute(s *send) {
	texts := v.messagesWith(sdk.SMS, fmt.Sprint(s.number))
	items := v.messagesWith(sdk.InApp, fmt.Sprint(s.number))
	if texts > 1 || items > 1 || (s.failed && texts+items > 0) {
		v.addViolation(Twice, "send %d arrived in %d texts and %d inbox items", s.number, texts, items)
	}

	sms := deliveryOf(v.log, s.job, sdk.SMS)
	inbox := deliveryOf(v.log, s.job, sdk.InApp)
	if sms == nil || inbox == nil {
		return
	}

	v.Examined[coverageDeliveries]++
	if items > 0 {
		v.Examined[coverageFallbacks]++
	}

	textSent := sms.State == sdk.DeliverySent
	textMayHaveArrived := textSent || sms.State == sdk.DeliveryUnknown || (sms.Reason == "bounced" && v.mayHaveBounced)
	isCapped := inbox.Reason == "capped" && v.capped && len(v.got[sdk.InApp]) > 0
	switch {
	case (textSent && texts == 0) || (texts > 0 && !textMayHaveArrived):
		v.addViolation(Lost, "send %d is %s by SMS, but arrived %d times", s.number, sms.State, texts)
	case (inbox.State == sdk.DeliveryDelivered) != (items > 0):
		v.addViolation(Lost, "send %d is %s in the inbox, but arrived %d times", s.number, inbox.State, items)
	case textSent && items > 0 && sms.UpdatedAt.Before(inbox.UpdatedAt): // a deposed leader may report a success after the fallback
		v.addViolation(Twice, "send %d fell back after its SMS was sent", s.number)
	case !textSent && items == 0 && !isCapped && !v.mayBeStopped:
		v.addViolation(Lost, "send %d is %s by SMS, and did not fall back", s.number, sms.State)
	}
}

// messagesWith returns the number of messages on a channel that have any of the given send numbers.
func (v *userChecker) messagesWith(channel sdk.Channel, numbers ...string) (count int) {
	for _, a := range v.got[channel] {
		if slices.ContainsFunc(a.numbers, func(number string) bool { return slices.Contains(numbers, number) }) {
			count++
		}
	}
	return count
}
