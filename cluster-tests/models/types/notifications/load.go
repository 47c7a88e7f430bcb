// Package notifications tests notifications in whole clusters. A checker compares what clients were promised with what a webhook
// and the inboxes received, and with the users' delivery logs. It does not replay the shards' Raft logs.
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
	with := func(pairs int) func() models.Load {
		return func() models.Load { return &load{pairs: pairs, sink: &sink{got: make(map[target][]arrival)}} }
	}
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: with(1), Chaos: with(models.RealCallers / 2)}
}

// The templates. Each message lists the numbers of its sends.
const (
	plain    = "plain"
	digested = "digested"
	delayed  = "delayed"
	critical = "critical"
)

// frequencyCap is the cap of the users who have one.
const frequencyCap = 2

// load is the workload. Each step creates its own users, so that the checker knows every operation that could affect them.
type load struct {
	pairs  int // of clients
	sink   *sink
	serial atomic.Int64

	mu    sync.Mutex
	users []*user
}

// user is what the clients know about a user.
type user struct {
	id     string
	sends  []*send
	capped bool
	// stopped is the user's log just after a successful opt-out, cancellation or acknowledgement, if the log could be read.
	stopped *pb.NotificationLog
	// mayStop is true if an opt-out, cancellation or acknowledgement may have taken effect.
	mayStop bool
}

// send is a call of Send.
type send struct {
	number int64
	job    string // empty unless the call succeeded
	failed bool   // it certainly had no effect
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
func (l *load) Prepare(ctx context.Context, by *models.Process) error {
	url, err := by.Serve(l.sink)
	if err != nil {
		return err
	}

	api := by.Client.Notifications()
	if _, err := api.PutProvider(ctx, &sdk.Provider{Name: "sink", Kind: "webhook", Url: url}); err != nil {
		return err
	}

	both := []string{sdk.InApp, sdk.Webhook}
	one := []*sdk.Content{{Body: "{{.number}}"}}
	for _, t := range []*sdk.Template{
		{TemplateId: plain, Channels: both, Content: one},
		{TemplateId: digested, Channels: both, DigestSeconds: 0.5, Content: []*sdk.Content{{Body: "{{range .items}}{{.number}} {{end}}"}}},
		{TemplateId: delayed, Channels: both, Content: one, Variants: []*sdk.Variant{{Name: "later", DelaySeconds: 0.5}}},
		{TemplateId: critical, Channels: both, Content: one, Priority: 5, EscalateSeconds: 0.5},
	} {
		if _, err := api.PutTemplate(ctx, t); err != nil {
			return err
		}
	}

	return nil
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.deliver}, {Step: l.stop}}, l.pairs)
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

func (l *load) send(by *models.Process, template string, to ...*user) (*send, error) {
	s := &send{number: l.serial.Add(1)}
	var ids []string

	l.mu.Lock()
	for _, u := range to {
		ids, u.sends = append(ids, u.id), append(u.sends, s)
	}
	l.mu.Unlock()

	err := by.Do(call{fmt.Sprint("send ", s.number, " of ", template), ids[0]}, func(ctx context.Context) (any, error) {
		job, err := by.Client.Notifications().Send(ctx, sdk.Message{Template: template, Variables: map[string]int64{"number": s.number}}, ids...)
		s.job = job.GetJobId()
		return s.job, err
	})

	s.failed = err != nil && !errors.Is(err, client.ErrOutcomeUnknown)
	return s, err
}

func prefer(by *models.Process, u *user, p *sdk.Preference) error {
	return by.Do(call{"preference", u.id}, func(ctx context.Context) (any, error) {
		return nil, by.Client.Notifications().PutPreferences(ctx, u.id, p)
	})
}

// deliver sends notifications that must arrive, unless a cap forbids it.
func (l *load) deliver(by *models.Process) error {
	template := plain
	users := l.newUsers(1)

	switch by.Rand.IntN(6) {
	case 0:
		template = digested
	case 1:
		capped := &sdk.Preference{Category: pb.Any, Channel: sdk.Webhook, Settings: &sdk.Settings{FrequencyCap: frequencyCap}}
		if err := prefer(by, users[0], capped); err != nil {
			return err
		}
		users[0].capped = true
	case 2:
		_, err := l.send(by, plain, append(users, l.newUsers(2)...)...)
		return err
	default:
		_, err := l.send(by, plain, users...)
		return err
	}

	return by.Together(2*frequencyCap, func(by *models.Process, _ int) error {
		_, err := l.send(by, template, users...)
		return err
	})
}

// stop races an opt-out, a cancellation or an acknowledgement against the beginning of deliveries.
func (l *load) stop(by *models.Process) error {
	const optOut, cancel, acknowledge = 0, 1, 2
	how := by.Rand.IntN(3)
	template := delayed
	count := 1

	switch how {
	case cancel:
		count += by.Rand.IntN(3)
	case acknowledge:
		template = critical
	}

	users := l.newUsers(count)
	s, err := l.send(by, template, users...)
	if err != nil {
		return err
	}

	time.Sleep(time.Duration(by.Rand.IntN(700)) * time.Millisecond)
	api := by.Client.Notifications()
	first := users[0]

	for _, u := range users {
		u.mayStop = true
	}

	switch how {
	case optOut:
		err = prefer(by, first, &sdk.Preference{Category: pb.Any, Channel: pb.Any, Enabled: new(false)})
	case cancel:
		err = by.Do(call{"cancel", first.id}, func(ctx context.Context) (any, error) {
			status, err := api.Cancel(ctx, s.job)
			return status.GetStatus(), err
		})
	case acknowledge:
		err = by.Do(call{"acknowledge", first.id}, func(ctx context.Context) (any, error) {
			return nil, api.Record(ctx, &sdk.Event{JobId: s.job, UserId: first.id, Type: "acknowledged"})
		})
	}

	for i := 0; i < len(users) && err == nil; i++ {
		err = by.Do(call{"log", users[i].id}, func(ctx context.Context) (_ any, err error) {
			users[i].stopped, err = readLog(ctx, by.Client, users[i].id)
			return nil, err
		})
	}
	return err
}

// readLog returns the log of a user, which fits on a page.
func readLog(ctx context.Context, c *client.Client, user string) (*pb.NotificationLog, error) {
	log := &pb.NotificationLog{}
	for n, err := range c.Notifications().Log(ctx, user) {
		if err != nil {
			return nil, err
		}
		log.Notifications = append(log.Notifications, n)
	}
	return log, nil
}

// target is a user on one channel.
type target struct{ user, channel string }

// arrival is a message that a sink has received.
type arrival struct {
	id      string // of the webhook or the item
	numbers []string
}

// sink receives webhooks. It rejects some requests, and aborts others without responding.
type sink struct {
	mu       sync.Mutex
	requests int
	got      map[target][]arrival
}

// ServeHTTP implements http.Handler.
func (s *sink) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var m struct {
		User string `json:"user_id"`
		Body string `json:"body"`
	}

	err := json.NewDecoder(r.Body).Decode(&m)
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.requests++; err != nil || s.requests%23 == 0 {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}

	to := target{m.User, pb.Webhook}
	s.got[to] = append(s.got[to], arrival{r.Header.Get("Webhook-Id"), strings.Fields(m.Body)})
	if s.requests%31 == 0 {
		panic(http.ErrAbortHandler)
	}
}

func (s *sink) arrivals(to target) []arrival {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.got[to])
}
