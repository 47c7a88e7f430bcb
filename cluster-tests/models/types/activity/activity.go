// Package activity checks activity events in whole clusters. At the end of a run, it compares a query's result with the writes and
// erasures that were acknowledged to clients. It does not replay the shards' logs.
package activity

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	sdk "github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
)

const name, project = "activity", "load"

// The kinds of violations.
const (
	Lost  = "event lost"      // an event that was acknowledged is not counted
	Twice = "event twice"     // an event is counted more than once
	Back  = "erased is back"  // a result includes an event of an erased person
	Split = "person is split" // the events of one person count for several
)

// What the judge counts.
const lookedEvents, lookedErased = "activity events counted once", "erased users that stayed erased"

// Bounds that keep the final result small and the number of files low.
const maxPeople, maxExports = 1500, 40

// Type returns the data type.
func Type() models.Type {
	with := func(senders int) func() models.Load {
		return func() models.Load { return &load{senders: senders} }
	}
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: with(0), Chaos: with(models.RealCallers)}
}

type load struct {
	// senders are clients that only send events, because exports and erasures block the first client for seconds.
	senders int

	mu      sync.Mutex
	people  []*person
	exports int
	// problems holds the violations that clients observed during the run.
	problems []models.Violation
}

// person is what clients know about a user with a laptop and a phone. It is guarded by the load's mutex.
type person struct {
	number int
	// acknowledged records, for each device, whether its events were acknowledged.
	acknowledged        [2]bool
	erased, mayBeErased bool
}

// eventsPerDevice are an anonymous view, the login, and an order. They are always sent together.
const eventsPerDevice = 3

func (p *person) user() string { return fmt.Sprint("user-", p.number) }

func (p *person) device(i int) string { return fmt.Sprint("device-", p.number, "-", i) }

// lines returns the events of a device. Their timestamps precede every test clock, and therefore every erasure.
func (p *person) lines(i int) []string {
	const line = `{"type":%[1]q,"event":"Order","messageId":"%[2]s-%[3]d","userId":%[4]q,"anonymousId":%[2]q,` +
		`"timestamp":"1999-12-01T10:00:0%[3]dZ","properties":{"of":%[2]q},"traits":{"of":%[2]q}}`
	var lines []string
	for n, kind := range [eventsPerDevice]string{"page", "identify", "track"} {
		user := p.user()
		if n == 0 {
			user = ""
		}
		lines = append(lines, fmt.Sprintf(line, kind, p.device(i), n, user))
	}
	return lines
}

// call is the Input of an operation.
type call struct {
	What   string `json:"what"`
	Person int    `json:"person"`
}

// DataType implements history.Input.
func (call) DataType() string { return name }

// Describe implements history.Input.
func (c call) Describe() string { return fmt.Sprint(c.What, " of person ", c.Person) }

// Prepare implements models.Preparer.
func (*load) Prepare(ctx context.Context, by *models.Process) error {
	_, err := by.Client.Activity(project).Put(ctx, &sdk.Project{Partitions: 3, RetentionDays: new(uint32(0))})
	return err
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return append([]models.Caller{{Step: l.step}}, slices.Repeat([]models.Caller{{Step: l.send}}, l.senders)...)
}

func (l *load) change(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

// pick returns a new person, or one that is known already.
func (l *load) pick(by *models.Process, wantsNew bool) (p *person) {
	l.change(func() {
		if len(l.people) == 0 || (wantsNew && len(l.people) < maxPeople) {
			l.people = append(l.people, &person{number: len(l.people)})
			p = l.people[len(l.people)-1]
			return
		}
		p = l.people[by.Rand.IntN(len(l.people))]
	})
	return p
}

func (l *load) step(by *models.Process) error {
	switch by.Rand.IntN(5) {
	case 0:
		return l.erase(by, l.pick(by, false))
	case 1:
		return l.exportWhileSending(by)
	}
	return l.send(by)
}

// send sends the events of a new person, or the events of a known one, late or again.
func (l *load) send(by *models.Process) error {
	p := l.pick(by, by.Rand.IntN(2) == 0)
	device := by.Rand.IntN(2)
	err := by.Do(call{"events", p.number}, func(ctx context.Context) (any, error) {
		_, err := by.Client.Activity(project).Import(ctx, sdk.FormatSegment, p.lines(device), 0)
		return nil, err
	})

	l.change(func() { p.acknowledged[device] = p.acknowledged[device] || err == nil })
	return err
}

// exportWhileSending makes the leaders flush while pages arrive.
func (l *load) exportWhileSending(by *models.Process) error {
	exports := false
	l.change(func() { l.exports, exports = l.exports+1, l.exports < maxExports })

	return by.Together(2, func(by *models.Process, i int) (err error) {
		if i == 0 && exports {
			return by.Do(call{What: "export"}, func(ctx context.Context) (any, error) {
				files, err := by.Client.Activity(project).Export(ctx, time.Time{}, time.Time{})
				return len(files), err
			})
		}

		for n := 0; n < 6 && err == nil; n++ {
			err = l.send(by)
		}
		return err
	})
}

func (l *load) erase(by *models.Process, p *person) error {
	api := by.Client.Activity(project)
	l.change(func() { p.mayBeErased = true })
	if err := by.Do(call{"deletion", p.number}, func(ctx context.Context) (any, error) { return nil, api.Erase(ctx, p.user()) }); err != nil {
		return err
	}

	l.change(func() { p.erased = true })
	return by.Do(call{"timeline", p.number}, func(ctx context.Context) (any, error) {
		timeline, err := api.Person(ctx, p.user(), time.Time{}, time.Time{})
		left := len(timeline.GetEvents()) + len(timeline.GetAnonymousIds())
		if left > 0 {
			l.change(func() {
				l.problems = append(l.problems, models.Violationf(Back, "the timeline of %s is {%v}", p.user(), timeline))
			})
		}
		return left, err
	})
}

// Finish implements models.Finisher. It queries both before and after everything is flushed to Parquet.
func (l *load) Finish(ctx context.Context, by *models.Process) models.Judged {
	j := models.Judged{Violations: l.problems, Looked: map[string]int{lookedEvents: 0}}
	api := by.Client.Activity(project)
	for _, flushes := range []bool{false, true} {
		var err error
		if flushes {
			_, err = api.Export(ctx, time.Time{}, time.Time{})
		}

		var resp *sdk.Result
		if err == nil {
			resp, err = api.Query(ctx, &sdk.Query{Kind: sdk.Trend, GroupBy: "properties.of"})
		}

		if err != nil {
			j.Violations = append(j.Violations, models.Violationf(Lost, "count the events: %v", err))
			break
		}
		j.Add(judge(l.people, resp.Trend))
	}

	return j
}

// judge checks the final result, which has a row for each device with events.
func judge(people []*person, rows []*pb.ActivityTrendRow) (j models.Judged) {
	j.Looked = make(map[string]int)
	byDevice := make(map[string]*pb.ActivityTrendRow)
	for _, row := range rows {
		byDevice[row.Group] = row
	}

	for _, p := range people {
		if p.erased {
			j.Looked[lookedErased]++
		}

		for i, isAcknowledged := range p.acknowledged {
			row := byDevice[p.device(i)]
			kind := ""

			switch {
			case p.erased && row != nil:
				kind = Back
			case row.GetEvents() > eventsPerDevice:
				kind = Twice
			case row.GetPeople() > 1:
				kind = Split
			case isAcknowledged && !p.mayBeErased && row.GetEvents() < eventsPerDevice:
				kind = Lost
			}

			if j.Looked[lookedEvents] += int(row.GetEvents()); kind != "" {
				j.Violations = append(j.Violations, models.Violationf(kind, "%s: got {%v} for %+v", p.device(i), row, *p))
			}
		}
	}

	return j
}
