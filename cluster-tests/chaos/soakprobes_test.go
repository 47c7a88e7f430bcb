//go:build soak

package chaos

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/kv"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/metrics"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	soakName = "soak"
	// probeAge is the time between a write and its check. It is long enough that many items are written before a fault
	// and checked after it.
	probeAge = 30 * time.Second
	// retention is how long counters, key-value entries and completed tasks are kept.
	retention = 2 * time.Minute
	// soakUsers bounds the number of users that own sessions, because each user's history outlives the sessions.
	soakUsers = 200
)

// A probe continuously writes items of one data type and verifies each item after probeAge. Items are then deleted or expire,
// so the stored data does not grow.
type probe struct {
	name     string
	interval time.Duration
	write    func(ctx context.Context, id string) (verify, error)
}

// verify checks an item, and returns an error if it is lost or has changed.
type verify func(ctx context.Context) error

// run writes until ctx is done, and then checks the remaining items. It returns how many items it has checked, and how many writes had an
// unknown outcome.
func (p probe) run(ctx context.Context, t *testing.T) (checked, unknown int) {
	type item struct {
		at     time.Time
		verify verify
	}

	var pending []item
	callCtx := context.WithoutCancel(ctx)
	for n := 0; ctx.Err() == nil || len(pending) > 0; n++ {
		if sleep.For(ctx, p.interval) == nil {
			switch check, err := p.write(callCtx, fmt.Sprint("item-", n)); {
			case err == nil:
				pending = append(pending, item{time.Now(), check})
			case errors.Is(err, client.ErrOutcomeUnknown): // the SDK does not retry some settings changes
				unknown++
			default:
				t.Errorf("%s: write: %v", p.name, err)
			}
		}

		if ctx.Err() != nil {
			time.Sleep(time.Second)
		}

		for len(pending) > 0 && time.Since(pending[0].at) > probeAge {
			if err := pending[0].verify(callCtx); err != nil {
				t.Errorf("%s: the item of %s: %v", p.name, pending[0].at.Format(time.TimeOnly), err)
			}
			pending = pending[1:]
			checked++
		}
	}

	if checked == 0 {
		t.Errorf("%s: nothing was checked", p.name)
	}
	return checked, unknown
}

// checkFound returns err if it is not nil, and otherwise an error if ok is false.
func checkFound(ok bool, err error) error {
	if err == nil && !ok {
		return errors.New("it is lost or has changed")
	}
	return err
}

func errorOf[T any](_ T, err error) error { return err }

// ignoreUnknownOutcome returns err, or nil for ErrOutcomeUnknown. A deletion with an unknown outcome may leave an item behind,
// which is harmless.
func ignoreUnknownOutcome(err error) error {
	if errors.Is(err, client.ErrOutcomeUnknown) {
		return nil
	}
	return err
}

func prepareProbes(ctx context.Context, c *client.Client) error {
	return errors.Join(
		errorOf(c.Limits().CreatePolicy(ctx, soakName, limits.PolicyConfig{Algorithm: limits.SlidingLog, Limit: 2, Window: 5 * time.Minute})),
		c.Limits().Assign(ctx, soakName, []string{limits.Everyone}, nil),
		errorOf(c.Notifications().PutTemplate(ctx, soakName, notifications.TemplateConfig{
			Channels: []notifications.Channel{notifications.InApp},
			Content:  []notifications.Content{{Language: "en", Title: "Hello", Body: "Hello"}},
		})),
		errorOf(c.Queues().ConfigureQueue(ctx, soakName, queues.QueueConfig{Retention: new(retention)})),
		errorOf(c.Files().ConfigureSpace(ctx, soakName, files.SpaceConfig{}, nil)),
		errorOf(c.Activity().ConfigureProject(ctx, soakName, activity.ProjectConfig{}, nil)),
		errorOf(c.Suggest().ConfigureIndex(ctx, soakName, suggest.IndexConfig{}, nil)),
	)
}

// probes returns a probe for each data type. A probe uses the long interval if it leaves behind data that is retained for days:
// audit records of its deletions, activity events or metric samples.
func probes(c *client.Client) []probe {
	const shortInterval, longInterval = 20 * time.Millisecond, 500 * time.Millisecond
	w := writer{c}
	return []probe{
		{"rate limits", shortInterval, w.limit}, {"sessions", shortInterval, w.session}, {"links", longInterval, w.link}, {"flags", longInterval, w.flag},
		{"queues", shortInterval, w.task}, {"counters", shortInterval, w.counter}, {"notifications", longInterval, w.notification}, {"files", longInterval, w.file},
		{"activity", longInterval, w.event}, {"metrics", longInterval, w.sample}, {"autocomplete", longInterval, w.phrase},
		{"key-value entries", shortInterval, w.entry},
	}
}

// writer provides the write function of each probe. Each method writes one item and returns the function that verifies it.
type writer struct{ *client.Client }

func (w writer) limit(ctx context.Context, id string) (verify, error) {
	return func(ctx context.Context) error {
		second, err := w.Limits().Check(ctx, limits.Request{Client: id})
		return checkFound(second.Allowed && second.Remaining == 0, err)
	}, errorOf(w.Limits().Check(ctx, limits.Request{Client: id}))
}

func (w writer) session(ctx context.Context, _ string) (verify, error) {
	login, err := w.Sessions().Create(ctx, fmt.Sprint("user-", rand.IntN(soakUsers)), nil)
	return func(ctx context.Context) error {
		session, err := w.Sessions().Validate(ctx, login.Token, nil)
		return errors.Join(checkFound(session.Valid, err), errorOf(w.Sessions().Logout(ctx, login.Token, nil)))
	}, err
}

func (w writer) link(ctx context.Context, id string) (verify, error) {
	target := "https://example.com/" + id
	return func(ctx context.Context) error {
		link, err := w.Links().Get(ctx, id, nil)
		return errors.Join(checkFound(err == nil && link.LongURL == target, err), ignoreUnknownOutcome(w.Links().Delete(ctx, id, nil)))
	}, errorOf(w.Links().Create(ctx, target, &links.CreateOptions{Alias: id}))
}

func (w writer) flag(ctx context.Context, id string) (verify, error) {
	f := w.Flags().Set(soakName, nil)
	item, err := f.Put(ctx, id, flags.Config{Variants: map[string]any{"on": true}, DefaultVariant: "on"}, nil)

	var revision uint32 // stays 0 if the outcome is unknown
	if err == nil {
		revision = item.Revision
	}

	return func(ctx context.Context) error {
		err := f.WaitFor(ctx, revision)
		return errors.Join(checkFound(f.Bool(ctx, id, false, nil), err), ignoreUnknownOutcome(f.Delete(ctx, id, nil)))
	}, err
}

func (w writer) task(ctx context.Context, id string) (verify, error) {
	taskID, err := w.Queues().Enqueue(ctx, soakName, "", []byte(id), nil)
	return func(ctx context.Context) error {
		task, err := w.Queues().Get(ctx, taskID)
		return errors.Join(checkFound(err == nil && string(task.Payload) == id, err), w.completeOldest(ctx))
	}, err
}

func (w writer) completeOldest(ctx context.Context) error {
	leased, err := w.Queues().Lease(ctx, soakName, nil)
	if err := checkFound(len(leased) == 1, err); err != nil {
		return err
	}
	return errorOf(w.Queues().Complete(ctx, leased[0]))
}

func (w writer) counter(ctx context.Context, id string) (verify, error) {
	return func(ctx context.Context) error {
		counter, err := w.Counters().Get(ctx, id)
		return checkFound(err == nil && counter.Value == 1, err)
	}, errorOf(w.Counters().Add(ctx, id, 1, &counters.AddOptions{TTL: retention}))
}

func (w writer) entry(ctx context.Context, id string) (verify, error) {
	return func(ctx context.Context) error {
		entry, err := w.KV().Get(ctx, id)
		return checkFound(err == nil && string(entry.Value) == id, err)
	}, errorOf(w.KV().Set(ctx, id, []byte(id), &kv.SetOptions{TTL: retention}))
}

func (w writer) notification(ctx context.Context, id string) (verify, error) {
	return func(ctx context.Context) error {
		inbox, err := client.Collect(w.Notifications().ListInbox(ctx, id, nil))
		return errors.Join(checkFound(len(inbox) == 1, err), ignoreUnknownOutcome(w.Notifications().EraseUser(ctx, id)))
	}, errorOf(w.Notifications().Send(ctx, soakName, []string{id}, nil))
}

func (w writer) file(ctx context.Context, id string) (verify, error) {
	text := strings.Repeat(id, 5000)
	file, err := w.Files().Space(soakName).Upload(ctx, strings.NewReader(text), int64(len(text)), &files.UploadOptions{Name: id})
	return func(ctx context.Context) error {
		content, err := w.Files().Open(ctx, file.ID, nil)
		if err != nil {
			return err
		}
		defer content.Close()
		got, err := io.ReadAll(content)
		return errors.Join(checkFound(string(got) == text, err), ignoreUnknownOutcome(w.Files().Delete(ctx, file.ID)))
	}, err
}

// event tracks an activity event. Like a metric sample, the event outlives the test, because the shortest retention is a day.
func (w writer) event(ctx context.Context, id string) (verify, error) {
	project := w.Activity().Project(soakName)
	at := time.Now()
	return func(ctx context.Context) error {
		person, err := project.GetPerson(ctx, id, &activity.GetPersonOptions{From: at.Add(-time.Second), To: at.Add(time.Second)})
		return checkFound(person != nil && len(person.Events) == 1, err)
	}, project.Track(ctx, activity.Action{UserID: id, Event: "Probed", At: at})
}

func (w writer) sample(ctx context.Context, _ string) (verify, error) {
	at := time.Now().Truncate(time.Millisecond)
	return func(ctx context.Context) error {
		resp, err := w.Metrics().Database("").Query(ctx, soakName, &metrics.QueryOptions{Time: at})
		return checkFound(err == nil && len(resp.Series) == 1 && resp.Series[0].Samples[0].Value == float64(at.UnixMilli()), err)
	}, errorOf(w.Metrics().Database("").Push(ctx, fmt.Sprint(soakName, " ", at.UnixMilli()), &metrics.PushOptions{Time: at}))
}

func (w writer) phrase(ctx context.Context, id string) (verify, error) {
	index := w.Suggest().Index(soakName)
	text := id + " exactly"
	return func(ctx context.Context) error {
		result, err := index.Complete(ctx, text, nil)
		isListed := err == nil && slices.ContainsFunc(result.Suggestions, func(s suggest.Suggestion) bool { return s.Text == text })
		return errors.Join(checkFound(isListed, err), ignoreUnknownOutcome(index.Delete(ctx, text)))
	}, errorOf(index.Put(ctx, suggest.Phrase{Text: text}))
}
