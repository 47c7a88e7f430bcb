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

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	sdk "github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const typeName, index = "suggest", "load"

// The kinds of violations.
const (
	RemovedButShown = "removed phrase shown" // a phrase is returned after its ban or deletion should have taken effect
	Missing         = "phrase missing"       // a node lacks a phrase for longer than max_stale
	Miscounted      = "searches miscounted"  // a reported search is lost or counted twice
)

// examinedResults is a key of models.CheckResult.Examined.
const examinedResults = "responses checked for removed phrases"

// maxStale is the default of the index's max_stale setting. clockSlack allows for clock drift.
const maxStale, clockSlack = 10 * time.Second, time.Second

// Bounds that keep the catalog small. A group is a set of phrases with a common prefix, and each query matches the phrases
// of exactly one group.
const groupSize, maxGroups, maxBans = 10, 200, 60

// typicalReport is about how long a report takes in a healthy cluster.
const typicalReport = 4 * time.Millisecond

// reportedPhrase is the phrase for which clients report searches.
const reportedPhrase = "counted"

// Type returns the state machine and the workloads of the suggest data type.
func Type() models.Type {
	loadWith := func(callers int) func() models.Load {
		return func() models.Load { return &load{clientCount: callers} }
	}

	// A ban or a deletion waits for all nodes, so this workload needs more clients than those of other data types to
	// complete a comparable number of operations.
	return models.Type{Name: typeName, ID: pb.TypeID, Machine: machine.Type, Sim: loadWith(1), Chaos: loadWith(4 * models.ChaosCallers)}
}

// phrase records what the cluster has guaranteed about a phrase. A zero time means no guarantee yet.
type phrase struct {
	text string
	// A query that begins at or after shownFrom must return the phrase. One that begins at or after goneFrom must omit it.
	shownFrom, goneFrom time.Time
	// removalStarted is set before a ban or deletion is sent. From then on, results may omit the phrase.
	removalStarted bool
}

// prefixOf returns the common prefix of a group's phrases. It contains digits, which turn off typo tolerance.
func prefixOf(group int) string { return fmt.Sprintf("p%03d-", group) }

type load struct {
	clientCount int

	mu     sync.Mutex
	groups [][]phrase
	// imported holds the groups whose import was acknowledged.
	imported []int
	bans     int
	// The number of counted searches must be between reportsAcked and reportsSent.
	reportsAcked, reportsSent int
	result                    models.CheckResult
}

// opInput is the Input of an operation.
type opInput struct {
	What string `json:"what"`
	Text string `json:"text"`
}

// DataType implements history.Input.
func (opInput) DataType() string { return typeName }

// Describe implements history.Input.
func (c opInput) Describe() string { return c.What + " " + c.Text }

func api(proc *models.Process) *sdk.Index { return proc.Client.Suggest().Index(index) }

// Prepare implements models.Preparer.
func (l *load) Prepare(ctx context.Context, proc *models.Process) error {
	if _, err := proc.Client.Suggest().ConfigureIndex(ctx, index, sdk.IndexConfig{}, nil); err != nil {
		return err
	}
	_, err := api(proc).Put(ctx, sdk.Phrase{Text: reportedPhrase})
	return err
}

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return slices.Repeat([]models.Caller{{Step: l.step}}, l.clientCount)
}

func (l *load) withLock(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

func (l *load) step(proc *models.Process) error {
	group := -1
	isFull := false
	l.withLock(func() {
		if isFull = len(l.groups) == maxGroups; len(l.imported) > 0 {
			group = l.imported[proc.Rand.IntN(len(l.imported))]
		}
	})

	switch choice := proc.Rand.IntN(8); {
	case !isFull && (choice == 0 || group < 0):
		return l.importGroup(proc)
	case choice < 4 || group < 0:
		return l.reportSearch(proc)
	case choice < 7:
		if err := l.remove(proc, group, proc.Rand.IntN(groupSize)); err != nil {
			return err
		}
	}

	return proc.Concurrently(3, func(proc *models.Process, _ int) error { // the queries may reach different nodes
		return proc.Do(opInput{"query", prefixOf(group)}, func(ctx context.Context) (any, error) { return l.query(ctx, proc, group) })
	})
}

// importGroup imports a new group of phrases.
func (l *load) importGroup(proc *models.Process) error {
	var group int
	var phrases []sdk.Phrase
	l.withLock(func() {
		group, l.groups = len(l.groups), append(l.groups, make([]phrase, groupSize))
		for i := range groupSize {
			l.groups[group][i].text = fmt.Sprint(prefixOf(group), i)
			phrases = append(phrases, sdk.Phrase{Text: l.groups[group][i].text})
		}
	})

	err := proc.Do(opInput{"import", prefixOf(group)}, func(ctx context.Context) (any, error) {
		_, err := api(proc).Put(ctx, phrases...)
		return nil, err
	})
	if err == nil {
		l.withLock(func() {
			l.imported = append(l.imported, group)
			for i := range groupSize {
				l.groups[group][i].shownFrom = time.Now().Add(maxStale + clockSlack)
			}
		})
	}

	return err
}

// send calls a gRPC method with the SDK's retry logic, and reports whether any attempt has returned a warning.
func send[Q, R any](ctx context.Context, proc *models.Process, method func(pb.SuggestClient, context.Context, Q, ...grpc.CallOption) (R, error), req Q, options ...grpc.CallOption) (hasWarning bool, _ error) {
	c := proc.Client.Conn().(*conn.Conn)
	ctx, warned := models.WatchWarnings(ctx)
	_, err := method(pb.NewSuggestClient(c.Retrying()), ctx, req, options...)
	return warned.Load(), err
}

// remove bans or deletes phrase i of a group, and records when results must stop including it.
func (l *load) remove(proc *models.Process, group, i int) error {
	var p *phrase
	what := "delete"
	l.withLock(func() {
		p = &l.groups[group][i]
		if p.removalStarted = true; l.bans < maxBans && proc.Rand.IntN(2) == 0 {
			what = "ban"
			l.bans++
		}
	})

	var hasWarning bool
	err := proc.Do(opInput{what, p.text}, func(ctx context.Context) (_ any, err error) {
		if what == "ban" {
			hasWarning, err = send(ctx, proc, pb.SuggestClient.PutRule, &pb.SuggestRule{Index: index, Name: p.text, Action: pb.Ban, Words: []string{p.text}})
		} else {
			hasWarning, err = send(ctx, proc, pb.SuggestClient.DeletePhrases, &pb.DeleteSuggestPhrasesRequest{Index: index, Texts: []string{p.text}})
		}
		return hasWarning, err
	})

	// A warning means that some node has not confirmed the removal and may serve the phrase for up to maxStale.
	goneFrom := time.Now()
	if hasWarning {
		goneFrom = goneFrom.Add(maxStale + clockSlack)
	}

	l.withLock(func() {
		if err == nil && p.goneFrom.IsZero() {
			p.goneFrom = goneFrom
		}
	})
	return err
}

// reportSearch reports one search. It sometimes sends the report two or three times, with the same idempotency key.
func (l *load) reportSearch(proc *models.Process) error {
	l.withLock(func() { l.reportsSent++ })
	event := &pb.SuggestEvent{Type: pb.Searched, Text: reportedPhrase, User: fmt.Sprint("user", proc.Rand.IntN(5))}
	key := rand.Text()
	report := func(ctx context.Context) (any, error) {
		return send(ctx, proc, pb.SuggestClient.Report, &pb.SuggestEvents{Index: index, Events: []*pb.SuggestEvent{event}}, conn.WithKey(key))
	}

	// An attempt that is abandoned at the right moment is counted, but leaves no stored response. Then only the partition's
	// idempotency record keeps the retry from counting again.
	firstReport := report
	if proc.Rand.IntN(2) == 0 {
		patience := time.Duration(proc.Rand.Int64N(int64(typicalReport)))
		firstReport = func(ctx context.Context) (any, error) {
			impatient, cancel := context.WithTimeout(ctx, patience)
			defer cancel()

			_, _ = report(impatient) // the retry has the outcome
			return report(ctx)
		}
	}

	if err := proc.Do(opInput{"report", reportedPhrase}, firstReport); err != nil {
		return err
	}

	l.withLock(func() { l.reportsAcked++ })

	// Repeat half of the reports to exercise deduplication, because injected faults rarely cause a retry of a counted report.
	if proc.Rand.IntN(2) == 0 {
		return proc.Do(opInput{"report again", reportedPhrase}, report)
	}
	return nil
}

// query fetches the suggestions for a group, records any violations, and returns the number of suggestions.
func (l *load) query(ctx context.Context, proc *models.Process, group int) (int, error) {
	var before []phrase
	l.withLock(func() { before = slices.Clone(l.groups[group]) })
	began := time.Now()
	resp, err := api(proc).Complete(ctx, prefixOf(group), nil)
	if err != nil {
		return 0, err
	}

	// A removal that started during the query may already have taken effect.
	l.withLock(func() {
		for i := range before {
			before[i].removalStarted = l.groups[group][i].removalStarted
		}
		l.result.Add(judge(before, began, resp.Suggestions))
	})
	return len(resp.Suggestions), nil
}

// judge checks the result of a query against what was guaranteed when the query began.
func judge(expected []phrase, began time.Time, resp []sdk.Suggestion) models.CheckResult {
	res := models.CheckResult{Examined: map[string]int{examinedResults: 1}}
	reached := func(t time.Time) bool { return !t.IsZero() && !began.Before(t) }
	for _, p := range expected {
		switch isShown := slices.ContainsFunc(resp, func(s sdk.Suggestion) bool { return s.Text == p.text }); {
		case isShown && reached(p.goneFrom):
			res.Violations = append(res.Violations, models.Violationf(RemovedButShown, "%s is returned %v after its removal", p.text, began.Sub(p.goneFrom)))
		case !isShown && reached(p.shownFrom) && !p.removalStarted:
			res.Violations = append(res.Violations, models.Violationf(Missing, "%s is missing %v after its import", p.text, began.Sub(p.shownFrom)+maxStale+clockSlack))
		}
	}
	return res
}

// Finish implements models.Finisher.
func (l *load) Finish(ctx context.Context, proc *models.Process) models.CheckResult {
	var err error
	if len(l.imported) > 0 {
		err = sleep.For(ctx, time.Second) // in a healthy cluster, imports reach every node within this time
	}

	for _, group := range l.imported {
		for i := range groupSize {
			l.groups[group][i].shownFrom = time.Now()
		}
		_, callErr := l.query(ctx, proc, group)
		err = errors.Join(err, callErr)
	}

	stats, callErr := api(proc).GetPhraseStats(ctx, reportedPhrase)
	switch err, got := errors.Join(err, callErr), int(stats.GetSearched()); {
	case err != nil:
		l.result.Violations = append(l.result.Violations, models.Violationf(Missing, "read the index: %v", err))
	case got < l.reportsAcked || got > l.reportsSent:
		l.result.Violations = append(l.result.Violations, models.Violationf(Miscounted, "%d searches count, but %d were acknowledged and %d sent", got, l.reportsAcked, l.reportsSent))
	}
	return l.result
}
