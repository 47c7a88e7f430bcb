// Package activity checks activity events in cluster tests. At the end of a run, it compares a query's result with the writes and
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

const typeName, project = "activity", "load"

// The kinds of violations.
const (
	Lost          = "event lost"      // an event that was acknowledged is not counted
	Duplicated    = "event twice"     // an event is counted more than once
	Resurrected   = "erased is back"  // a result includes an event of an erased person
	IdentitySplit = "person is split" // the events of one person are attributed to several people
)

// Keys of models.CheckResult.Examined.
const examinedEvents, examinedErasures = "activity events counted once", "erased users that stayed erased"

// maxPeople keeps the result of the final query small. maxExports limits the number of Parquet files that exports create.
const maxPeople, maxExports = 1500, 40

// Type returns the data type.
func Type() models.Type {
	loadWith := func(senders int) func() models.Load {
		return func() models.Load { return &load{senders: senders} }
	}
	return models.Type{Name: typeName, ID: pb.TypeID, Machine: machine.Type, Sim: loadWith(0), Chaos: loadWith(models.ChaosCallers)}
}

type load struct {
	// senders is the number of additional clients that only send events. They are needed because
	// exports and erasures block the first client for seconds.
	senders int

	mu      sync.Mutex
	people  []*person
	exports int // number of calls of exportWhileSending; only the first maxExports calls run an export
	// violations holds the violations that clients observed during the run.
	violations []models.Violation
}

// person is what clients know about a user with a laptop and a phone. It is guarded by the load's mutex.
type person struct {
	number int
	// acknowledged records, for each device, whether its events were acknowledged.
	acknowledged        [2]bool
	erased, mayBeErased bool // erased: an erasure was acknowledged; mayBeErased: one was attempted
}

// eventsPerDevice is the number of events that a device sends, always in one request: an anonymous page view, a login and an order.
const eventsPerDevice = 3

func (p *person) user() string { return fmt.Sprint("user-", p.number) }

func (p *person) device(i int) string { return fmt.Sprint("device-", p.number, "-", i) }

// eventLines returns the events of device i as lines of JSON. Their timestamps are earlier than any time during a test,
// so every erasure applies to them.
func (p *person) eventLines(i int) []string {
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

// opInput is the Input of an operation.
type opInput struct {
	What   string `json:"what"`
	Person int    `json:"person"`
}

// DataType implements history.Input.
func (opInput) DataType() string { return typeName }

// Describe implements history.Input.
func (c opInput) Describe() string { return fmt.Sprint(c.What, " of person ", c.Person) }

// Prepare implements models.Preparer.
func (*load) Prepare(ctx context.Context, proc *models.Process) error {
	config := sdk.ProjectConfig{Partitions: new(uint32(3)), Retention: new(time.Duration(0))}
	_, err := proc.Client.Activity().ConfigureProject(ctx, project, config, nil)
	return err
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return append([]models.Caller{{Step: l.step}}, slices.Repeat([]models.Caller{{Step: l.send}}, l.senders)...)
}

func (l *load) withLock(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

// pick returns a new person if wantsNew is set and maxPeople allows it, or if there is none yet. Otherwise it returns a random
// existing person.
func (l *load) pick(proc *models.Process, wantsNew bool) (p *person) {
	l.withLock(func() {
		if len(l.people) == 0 || (wantsNew && len(l.people) < maxPeople) {
			l.people = append(l.people, &person{number: len(l.people)})
			p = l.people[len(l.people)-1]
			return
		}
		p = l.people[proc.Rand.IntN(len(l.people))]
	})
	return p
}

func (l *load) step(proc *models.Process) error {
	switch proc.Rand.IntN(5) {
	case 0:
		return l.erase(proc, l.pick(proc, false))
	case 1:
		return l.exportWhileSending(proc)
	}
	return l.send(proc)
}

// send imports the events of one device. For an existing person, they are either late arrivals or duplicates.
func (l *load) send(proc *models.Process) error {
	p := l.pick(proc, proc.Rand.IntN(2) == 0)
	device := proc.Rand.IntN(2)
	err := proc.Do(opInput{"events", p.number}, func(ctx context.Context) (any, error) {
		_, err := proc.Client.Activity().Project(project).Import(ctx, sdk.FormatSegment, p.eventLines(device), nil)
		return nil, err
	})

	l.withLock(func() { p.acknowledged[device] = p.acknowledged[device] || err == nil })
	return err
}

// exportWhileSending runs an export, which makes the leaders flush to Parquet, concurrently with imports.
func (l *load) exportWhileSending(proc *models.Process) error {
	shouldExport := false
	l.withLock(func() { l.exports, shouldExport = l.exports+1, l.exports < maxExports })

	return proc.Concurrently(2, func(proc *models.Process, i int) (err error) {
		if i == 0 && shouldExport {
			return proc.Do(opInput{What: "export"}, func(ctx context.Context) (any, error) {
				export, err := proc.Client.Activity().Project(project).Export(ctx, nil)
				return len(export.GetFiles()), err
			})
		}

		for n := 0; n < 6 && err == nil; n++ {
			err = l.send(proc)
		}
		return err
	})
}

// erase erases a person and, once that is acknowledged, checks that the person's timeline is empty.
func (l *load) erase(proc *models.Process, p *person) error {
	api := proc.Client.Activity().Project(project)
	l.withLock(func() { p.mayBeErased = true })
	if err := proc.Do(opInput{"deletion", p.number}, func(ctx context.Context) (any, error) { return nil, api.EraseUser(ctx, p.user(), nil) }); err != nil {
		return err
	}

	l.withLock(func() { p.erased = true })
	return proc.Do(opInput{"timeline", p.number}, func(ctx context.Context) (any, error) {
		timeline, err := api.GetPerson(ctx, p.user(), nil)
		if err != nil {
			return 0, err
		}

		remaining := len(timeline.Events) + len(timeline.AnonymousIDs)
		if remaining > 0 {
			l.withLock(func() {
				l.violations = append(l.violations, models.Violationf(Resurrected, "the timeline of %s is %+v", p.user(), timeline))
			})
		}
		return remaining, nil
	})
}

// Finish implements models.Finisher. It queries both before and after everything is flushed to Parquet.
func (l *load) Finish(ctx context.Context, proc *models.Process) models.CheckResult {
	res := models.CheckResult{Violations: l.violations, Examined: map[string]int{examinedEvents: 0}}
	api := proc.Client.Activity().Project(project)
	for _, flushFirst := range []bool{false, true} {
		var err error
		if flushFirst {
			_, err = api.Export(ctx, nil)
		}

		var resp *sdk.Result
		if err == nil {
			resp, err = api.Query(ctx, sdk.Query{Kind: sdk.Trend, GroupBy: "properties.of"})
		}

		if err != nil {
			res.Violations = append(res.Violations, models.Violationf(Lost, "count the events: %v", err))
			break
		}
		res.Add(judge(l.people, resp.Trend))
	}

	return res
}

// judge checks the result of the final query, which has a row for each device with events.
func judge(people []*person, rows []sdk.TrendRow) (res models.CheckResult) {
	res.Examined = make(map[string]int)
	byDevice := make(map[string]sdk.TrendRow)
	for _, row := range rows {
		byDevice[row.Group] = row
	}

	for _, p := range people {
		if p.erased {
			res.Examined[examinedErasures]++
		}

		for i, isAcknowledged := range p.acknowledged {
			row, hasRow := byDevice[p.device(i)]
			kind := ""

			switch {
			case p.erased && hasRow:
				kind = Resurrected
			case row.Events > eventsPerDevice:
				kind = Duplicated
			case row.People > 1:
				kind = IdentitySplit
			case isAcknowledged && !p.mayBeErased && row.Events < eventsPerDevice:
				kind = Lost
			}

			if res.Examined[examinedEvents] += row.Events; kind != "" {
				res.Violations = append(res.Violations, models.Violationf(kind, "%s: got %+v for %+v", p.device(i), row, *p))
			}
		}
	}

	return res
}
