// Package suggest checks autocomplete in whole clusters. It compares each result with the changes that were acknowledged before the
// query began. It does not replay the shards' logs.
package suggest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	sdk "github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/warning"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const name, index = "suggest", "load"

// The kinds of violations.
const (
	Shown      = "removed phrase shown" // a phrase is returned after its ban or deletion should have taken effect
	Missing    = "phrase missing"       // a node lacks a phrase for longer than max_stale
	Miscounted = "searches miscounted"  // a report is lost, or counts twice
)

const looked = "responses checked for removed phrases"

// maxStale is the default. slack is for clocks that run at different speeds.
const maxStale, slack = 10 * time.Second, time.Second

// Bounds that keep the catalog small. A query finds one group.
const groupSize, maxGroups, maxBans = 10, 200, 60

// counted is the phrase that all reports are for.
const counted = "counted"

// Type returns the data type.
func Type() models.Type {
	with := func(callers int) func() models.Load {
		return func() models.Load { return &load{callers: callers} }
	}

	// A ban or a deletion waits for all nodes, so this load needs more clients than others to reach its share of the operations.
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: with(1), Chaos: with(4 * models.RealCallers)}
}

// phrase records what the cluster has guaranteed about a phrase. A zero time means no guarantee yet.
type phrase struct {
	text string
	// Every result must include the phrase from the first time on, and none may from the second.
	shownFrom, goneFrom time.Time
	// isDoomed is set before it is banned or deleted.
	isDoomed bool
}

// With a digit, a query has no typos.
func prefixOf(group int) string { return fmt.Sprintf("p%03d-", group) }

type load struct {
	callers int

	mu     sync.Mutex
	groups [][]phrase
	// imported holds the groups whose import was acknowledged.
	imported []int
	bans     int
	// The number of counted searches must be between reported and sent.
	reported, sent int
	judged         models.Judged
}

// call is the Input of an operation.
type call struct {
	What string `json:"what"`
	Text string `json:"text"`
}

// DataType implements history.Input.
func (call) DataType() string { return name }

// Describe implements history.Input.
func (c call) Describe() string { return c.What + " " + c.Text }

func api(by *models.Process) *sdk.Index { return by.Client.Suggest(index) }

// Prepare implements models.Preparer.
func (l *load) Prepare(ctx context.Context, by *models.Process) error {
	if _, err := api(by).Put(ctx, nil); err != nil {
		return err
	}
	_, err := api(by).Import(ctx, &sdk.Phrase{Text: counted})
	return err
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.step}}, l.callers)
}

func (l *load) change(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

func (l *load) step(by *models.Process) error {
	group := -1
	isFull := false
	l.change(func() {
		if isFull = len(l.groups) == maxGroups; len(l.imported) > 0 {
			group = l.imported[by.Rand.IntN(len(l.imported))]
		}
	})

	switch choice := by.Rand.IntN(8); {
	case !isFull && (choice == 0 || group < 0):
		return l.add(by)
	case choice < 4 || group < 0:
		return l.report(by)
	case choice < 7:
		if err := l.remove(by, group, by.Rand.IntN(groupSize)); err != nil {
			return err
		}
	}

	return by.Together(3, func(by *models.Process, _ int) error { // they may ask different nodes
		return by.Do(call{"query", prefixOf(group)}, func(ctx context.Context) (any, error) { return l.query(ctx, by, group) })
	})
}

func (l *load) add(by *models.Process) error {
	var group int
	var phrases []*sdk.Phrase
	l.change(func() {
		group, l.groups = len(l.groups), append(l.groups, make([]phrase, groupSize))
		for i := range groupSize {
			l.groups[group][i].text = fmt.Sprint(prefixOf(group), i)
			phrases = append(phrases, &sdk.Phrase{Text: l.groups[group][i].text})
		}
	})

	err := by.Do(call{"import", prefixOf(group)}, func(ctx context.Context) (any, error) {
		_, err := api(by).Import(ctx, phrases...)
		return nil, err
	})
	if err == nil {
		l.change(func() {
			l.imported = append(l.imported, group)
			for i := range groupSize {
				l.groups[group][i].shownFrom = time.Now().Add(maxStale + slack)
			}
		})
	}

	return err
}

// send makes a call as the SDK does, and reports whether the response has a warning.
func send[Q, R any](ctx context.Context, by *models.Process, effect conn.Effect, method func(pb.SuggestClient, context.Context, Q, ...grpc.CallOption) (R, error), req Q) (warns bool, _ error) {
	c := by.Client.Conn().(*conn.Conn)
	return conn.Call(ctx, c, effect, func(ctx context.Context, req Q, options ...grpc.CallOption) (bool, error) {
		var trailer metadata.MD
		_, err := method(pb.NewSuggestClient(c), ctx, req, append(slices.Clip(options), grpc.Trailer(&trailer))...)
		return len(trailer.Get(warning.Trailer)) > 0, err
	}, req)
}

func (l *load) remove(by *models.Process, group, i int) error {
	var p *phrase
	what := "delete"
	l.change(func() {
		p = &l.groups[group][i]
		if p.isDoomed = true; l.bans < maxBans && by.Rand.IntN(2) == 0 {
			what = "ban"
			l.bans++
		}
	})

	var warns bool
	err := by.Do(call{what, p.text}, func(ctx context.Context) (_ any, err error) {
		if what == "ban" {
			warns, err = send(ctx, by, conn.Keyed, pb.SuggestClient.PutRule, &pb.SuggestRule{Index: index, Name: p.text, Action: pb.Ban, Words: []string{p.text}})
		} else {
			warns, err = send(ctx, by, conn.Keyed, pb.SuggestClient.DeletePhrases, &pb.DeleteSuggestPhrasesRequest{Index: index, Texts: []string{p.text}})
		}
		return warns, err
	})

	goneFrom := time.Now()
	if warns {
		goneFrom = goneFrom.Add(maxStale + slack)
	}

	l.change(func() {
		if err == nil && p.goneFrom.IsZero() {
			p.goneFrom = goneFrom
		}
	})
	return err
}

func (l *load) report(by *models.Process) error {
	l.change(func() { l.sent++ })
	event := &sdk.Event{Type: sdk.Searched, Text: counted, User: fmt.Sprint("user", by.Rand.IntN(5))}
	key := rand.Text()
	report := func(ctx context.Context) (any, error) {
		ctx = conn.WithHeader(ctx, "idempotency-key", key) // Keyed would draw another one
		return send(ctx, by, conn.Lasting, pb.SuggestClient.Report, &pb.SuggestEvents{Index: index, Events: []*sdk.Event{event}})
	}
	if err := by.Do(call{"report", counted}, report); err != nil {
		return err
	}

	l.change(func() { l.reported++ })

	// Faults alone cause too few retries of reports that were already counted.
	if by.Rand.IntN(2) == 0 {
		return by.Do(call{"report again", counted}, report)
	}
	return nil
}

// query judges the suggestions for a group, and returns their number.
func (l *load) query(ctx context.Context, by *models.Process, group int) (int, error) {
	var before []phrase
	l.change(func() { before = slices.Clone(l.groups[group]) })
	began := time.Now()
	resp, err := api(by).Complete(ctx, prefixOf(group))
	if err != nil {
		return 0, err
	}

	l.change(func() {
		for i := range before {
			before[i].isDoomed = l.groups[group][i].isDoomed
		}
		l.judged.Add(judge(before, began, resp))
	})
	return len(resp), nil
}

// judge checks the result of a query against what was guaranteed when the query began.
func judge(promised []phrase, began time.Time, resp []*sdk.Suggestion) models.Judged {
	j := models.Judged{Looked: map[string]int{looked: 1}}
	hasCome := func(t time.Time) bool { return !t.IsZero() && !began.Before(t) }
	for _, p := range promised {
		switch isShown := slices.ContainsFunc(resp, func(s *sdk.Suggestion) bool { return s.Text == p.text }); {
		case isShown && hasCome(p.goneFrom):
			j.Violations = append(j.Violations, models.Violationf(Shown, "%s is returned %v after its removal", p.text, began.Sub(p.goneFrom)))
		case !isShown && hasCome(p.shownFrom) && !p.isDoomed:
			j.Violations = append(j.Violations, models.Violationf(Missing, "%s is missing %v after its import", p.text, began.Sub(p.shownFrom)+maxStale+slack))
		}
	}
	return j
}

// Finish implements models.Finisher.
func (l *load) Finish(ctx context.Context, by *models.Process) models.Judged {
	var err error
	if len(l.imported) > 0 {
		err = sleep.For(ctx, time.Second) // a healthy cluster needs no longer
	}

	for _, group := range l.imported {
		for i := range groupSize {
			l.groups[group][i].shownFrom = time.Now()
		}
		_, failure := l.query(ctx, by, group)
		err = errors.Join(err, failure)
	}

	stats, failure := api(by).StatsOf(ctx, counted)
	switch err, got := errors.Join(err, failure), int(stats.GetSearched()); {
	case err != nil:
		l.judged.Violations = append(l.judged.Violations, models.Violationf(Missing, "read the index: %v", err))
	case got < l.reported || got > l.sent:
		l.judged.Violations = append(l.judged.Violations, models.Violationf(Miscounted, "%d searches count, but %d were acknowledged and %d sent", got, l.reported, l.sent))
	}
	return l.judged
}
