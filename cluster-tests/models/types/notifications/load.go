// Package notifications tests notifications in cluster tests. A checker compares the acknowledged sends with the messages that
// a webhook, an SMS provider and the inboxes received, and with the users' delivery logs. It does not replay the shards' Raft logs.
package notifications

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
)

const name = "notifications"

// Type returns the data type.
func Type() models.Type {
	newLoad := func(groups int) func() models.Load {
		return func() models.Load { return &load{groups: groups, sink: &sink{got: make(map[target][]arrival)}} }
	}
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: newLoad(1), Chaos: newLoad(models.ChaosCallers / 3)}
}

// The ids of the templates. The body of each message lists the send.number of every send that it delivers.
const (
	plain    = "plain"
	digested = "digested"
	delayed  = "delayed"
	critical = "critical"
)

const (
	// templateDelay is the digest window, the variant delay and the escalation interval of the templates.
	templateDelay = 500 * time.Millisecond
	digestBody    = "{{range .items}}{{.number}} {{end}}"
)

// frequencyCap is the maximum number of webhook messages for a capped user.
const frequencyCap = 2

// load is the workload. Each step creates its own users, so that the checker knows every operation that could affect them.
type load struct {
	groups         int  // the number of client groups; each has one client for each of deliver, stop and fallBack
	hasFallback    bool // the template of fallBack exists
	sink           *sink
	lastSendNumber atomic.Int64

	mu    sync.Mutex
	users []*user
}

// user records the operations that test clients performed for one recipient.
type user struct {
	id     string
	sends  []*send
	capped bool // the user has a frequency cap
	// logAtStop is the user's delivery log just after a successful opt-out, cancellation or acknowledgement, or nil if it could not be
	// read.
	logAtStop *deliveryLog
	// mayBeStopped is true if an opt-out, cancellation or acknowledgement may have taken effect.
	mayBeStopped bool

	// These fields are set by fallBack.
	routed         bool
	phone          string
	mayHaveBounced bool
}

// send records one call of the SDK's Send method.
type send struct {
	number int64  // unique; appears in the message body
	job    string // empty unless the call succeeded
	failed bool   // the call definitely had no effect
}

// call is the Input of an operation.
type call struct {
	What string `json:"what"`
	User string `json:"user"`
}

// DataType implements history.Input.
func (call) DataType() string { return name }

// Describe implements history.Input.
func (c call) Describe() string { return c.What + " for " + c.User }

// Prepare implements models.Preparer.
func (l *load) Prepare(ctx context.Context, proc *models.Process) error {
	url, err := proc.Serve(l.sink)
	if err != nil {
		return err
	}

	api := proc.Client.Notifications()
	if _, err := api.PutProvider(ctx, &pb.Provider{Name: "sink", Kind: "webhook", Url: url}); err != nil {
		return err
	}

	channels := []sdk.Channel{sdk.InApp, sdk.Webhook}
	content := []sdk.Content{{Body: "{{.number}}"}}
	digest := []sdk.Content{{Body: digestBody}}
	for _, t := range []struct {
		id     string
		config sdk.TemplateConfig
	}{
		{plain, sdk.TemplateConfig{Channels: channels, Content: content}},
		{digested, sdk.TemplateConfig{Channels: channels, Content: digest, DigestWindow: templateDelay}},
		{delayed, sdk.TemplateConfig{Channels: channels, Content: content, Variants: []sdk.Variant{{Name: "later", Delay: templateDelay}}}},
		{critical, sdk.TemplateConfig{Channels: channels, Content: content, Priority: 5, EscalateAfter: templateDelay}},
	} {
		if _, err := api.PutTemplate(ctx, t.id, t.config); err != nil {
			return err
		}
	}

	return l.prepareFallback(ctx, api, url)
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.deliver}, {Step: l.stop}, {Step: l.fallBack}}, l.groups)
}

func (l *load) newUsers(n int) (users []*user) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for range n {
		u := &user{id: fmt.Sprint("u", len(l.users))}
		users, l.users = append(users, u), append(l.users, u)
	}
	return users
}

func (l *load) send(proc *models.Process, template string, to ...*user) (*send, error) {
	s := &send{number: l.lastSendNumber.Add(1)}
	var ids []string

	l.mu.Lock()
	for _, u := range to {
		ids, u.sends = append(ids, u.id), append(u.sends, s)
	}
	l.mu.Unlock()

	err := proc.Do(call{fmt.Sprint("send ", s.number, " of ", template), ids[0]}, func(ctx context.Context) (any, error) {
		variables := map[string]int64{"number": s.number, "post": postOf(s.number)}
		sent, err := proc.Client.Notifications().Send(ctx, template, ids, &sdk.SendOptions{Variables: variables})
		if err == nil {
			s.job = sent.JobID
		}
		return s.job, err
	})

	s.failed = err != nil && !errors.Is(err, client.ErrOutcomeUnknown)
	return s, err
}

func putPreference(proc *models.Process, u *user, p sdk.Preference) error {
	return proc.Do(call{"preference", u.id}, func(ctx context.Context) (any, error) {
		return nil, proc.Client.Notifications().PutPreferences(ctx, u.id, p)
	})
}

// deliver sends notifications that must arrive, unless they exceed the user's frequency cap.
func (l *load) deliver(proc *models.Process) error {
	template := plain
	users := l.newUsers(1)

	switch proc.Rand.IntN(6) {
	case 0:
		template = digested
	case 1:
		capped := sdk.Preference{Category: sdk.Any, Channel: sdk.Webhook, FrequencyCap: frequencyCap}
		if err := putPreference(proc, users[0], capped); err != nil {
			return err
		}
		users[0].capped = true
	case 2:
		_, err := l.send(proc, plain, append(users, l.newUsers(2)...)...)
		return err
	default:
		_, err := l.send(proc, plain, users...)
		return err
	}

	// Send concurrently, so that the sends share a digest or exceed the cap.
	return proc.Concurrently(2*frequencyCap, func(proc *models.Process, _ int) error {
		_, err := l.send(proc, template, users...)
		return err
	})
}

// stop races an opt-out, a cancellation or an acknowledgement against the beginning of deliveries.
func (l *load) stop(proc *models.Process) error {
	const optOut, cancel, acknowledge = 0, 1, 2
	action := proc.Rand.IntN(3)
	template := delayed
	count := 1

	switch action {
	case cancel:
		count += proc.Rand.IntN(3)
	case acknowledge:
		template = critical
	}

	users := l.newUsers(count)
	s, err := l.send(proc, template, users...)
	if err != nil {
		return err
	}

	// The templates delay a delivery by 500 ms, so the stop may take effect before or after the delivery starts.
	time.Sleep(time.Duration(proc.Rand.IntN(700)) * time.Millisecond)
	api := proc.Client.Notifications()
	first := users[0]

	for _, u := range users {
		u.mayBeStopped = true
	}

	switch action {
	case optOut:
		err = putPreference(proc, first, sdk.Preference{Category: sdk.Any, Channel: sdk.Any, Enabled: new(false)})
	case cancel:
		err = cancelJob(proc, first, s.job)
	case acknowledge:
		err = proc.Do(call{"acknowledge", first.id}, func(ctx context.Context) (any, error) {
			return nil, api.RecordEvent(ctx, s.job, first.id, "", sdk.EventAcknowledged)
		})
	}

	for i := 0; i < len(users) && err == nil; i++ {
		err = recordLogAtStop(proc, users[i])
	}
	return err
}

func cancelJob(proc *models.Process, u *user, id string) error {
	return proc.Do(call{"cancel", u.id}, func(ctx context.Context) (any, error) {
		job, err := proc.Client.Notifications().CancelJob(ctx, id)
		if err != nil {
			return "", err
		}
		return string(job.State), nil
	})
}

func recordLogAtStop(proc *models.Process, u *user) error {
	return proc.Do(call{"log", u.id}, func(ctx context.Context) (_ any, err error) {
		u.logAtStop, err = readLog(ctx, proc.Client, u.id)
		return nil, err
	})
}

// deliveryLog holds the notifications of a user.
type deliveryLog struct{ entries []sdk.LogEntry }

// readLog returns the whole delivery log of a user.
func readLog(ctx context.Context, c *client.Client, user string) (*deliveryLog, error) {
	log := &deliveryLog{}
	for n, err := range c.Notifications().ListLog(ctx, user) {
		if err != nil {
			return nil, err
		}
		log.entries = append(log.entries, *n)
	}
	return log, nil
}

// target is a user on one channel. For SMS, user is the phone number.
type target struct {
	user    string
	channel sdk.Channel
}

// arrival is a message that a sink has received.
type arrival struct {
	id      string   // the Webhook-Id header, or the id of the inbox item
	numbers []string // the send numbers in the body; several for a digest
}

// sink receives webhooks, and texts as Twilio does. It rejects some requests, and aborts others without responding.
type sink struct {
	mu       sync.Mutex
	requests int
	got      map[target][]arrival
}

// ServeHTTP implements http.Handler.
func (s *sink) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	to, body, err := parseMessage(r)
	s.mu.Lock()
	defer s.mu.Unlock()

	// Reject every 23rd request, and abort every 31st after recording it. The periods are coprime, so the faults rarely coincide.
	if s.requests++; err != nil || s.requests%23 == 0 {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}

	s.got[to] = append(s.got[to], arrival{r.Header.Get("Webhook-Id"), strings.Fields(body)})
	if s.requests%31 == 0 {
		panic(http.ErrAbortHandler)
	}
}

func parseMessage(r *http.Request) (to target, body string, _ error) {
	if strings.HasSuffix(r.URL.Path, "/Messages.json") {
		err := r.ParseForm()
		return target{r.PostForm.Get("To"), sdk.SMS}, r.PostForm.Get("Body"), err
	}

	var m struct {
		User string `json:"user_id"`
		Body string `json:"body"`
	}
	err := json.NewDecoder(r.Body).Decode(&m)
	return target{m.User, sdk.Webhook}, m.Body, err
}

func (s *sink) arrivals(to target) []arrival {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.got[to])
}
