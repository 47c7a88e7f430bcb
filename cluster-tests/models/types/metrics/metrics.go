// Package metrics checks time series in whole clusters. It compares each query result with the writes that were acknowledged
// before the query began. It does not replay the shard logs.
package metrics

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/metrics"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
)

const name, database = "metrics", "load"

// The kinds of violations.
const (
	Lost    = "sample lost"    // a sample that was acknowledged is not in a later query
	Twice   = "sample twice"   // a query has two samples with the same time
	Changed = "sample changed" // a sample has a value that its first writer did not send
)

const looked = "samples found once"

// Bounds that keep the responses short, and the segments few.
const metricCount, seriesCount, maxSamples, maxCompactions = 3, 4, 3000, 60

// Type returns the data type.
func Type() models.Type {
	with := func(callers int) func() models.Load {
		return func() models.Load { return &load{callers: callers} }
	}
	return models.Type{Name: name, ID: pb.TypeID, Machine: machine.Type, Sim: with(1), Chaos: with(models.RealCallers)}
}

// key names a sample. Its time is in milliseconds since 1970.
type key struct {
	metric, series int
	time           int64
}

// value is what the first writer of a sample sends. Later writers send 0, but only after the first write was acknowledged.
func (k key) value() float64 { return float64(k.time%1000 + 1) }

func metricName(i int) string { return fmt.Sprint("load", i) }

type load struct {
	callers int

	mu sync.Mutex
	// first is the time of the first sample, and each further one is a millisecond later.
	first             int64
	sent, compactions int
	acknowledged      []key
	judged            models.Judged
}

// call is the Input of an operation.
type call struct {
	What   string `json:"what"`
	Metric int    `json:"metric"`
}

// DataType implements history.Input.
func (call) DataType() string { return name }

// Describe implements history.Input.
func (c call) Describe() string { return fmt.Sprint(c.What, " of metric ", c.Metric) }

func api(by *models.Process) *sdk.Metrics { return by.Client.Metrics().In(database) }

// Prepare implements models.Preparer.
func (l *load) Prepare(ctx context.Context, by *models.Process) error {
	l.first = time.Now().Add(-time.Hour).UnixMilli()
	_, err := api(by).Push(ctx, "ready 1")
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
	metric := by.Rand.IntN(metricCount)
	switch by.Rand.IntN(5) {
	case 0:
		return by.Do(call{"query", metric}, func(ctx context.Context) (any, error) { return l.query(ctx, by, metric) })
	case 1:
		return l.compactWhileSending(by, metric)
	}
	return l.send(by, metric)
}

// send writes a new sample, and a conflicting value for an already stored sample of any metric.
func (l *load) send(by *models.Process, metric int) error {
	var fresh []key
	var text string
	line := func(k key, value float64) string {
		return fmt.Sprintf("%s{s=\"%d\"} %v %d\n", metricName(k.metric), k.series, value, k.time)
	}

	l.change(func() {
		if l.sent < maxSamples {
			fresh = append(fresh, key{metric, by.Rand.IntN(seriesCount), l.first + int64(l.sent)})
			text = line(fresh[0], fresh[0].value())
			l.sent++
		}

		if len(l.acknowledged) > 0 {
			text += line(l.acknowledged[by.Rand.IntN(len(l.acknowledged))], 0)
		}
	})

	err := by.Do(call{"samples", metric}, func(ctx context.Context) (any, error) { return api(by).Push(ctx, text) })
	if err == nil {
		l.change(func() { l.acknowledged = append(l.acknowledged, fresh...) })
	}
	return err
}

// compactWhileSending makes a node compact while pages arrive.
func (l *load) compactWhileSending(by *models.Process, metric int) error {
	folds := false
	l.change(func() { l.compactions, folds = l.compactions+1, l.compactions < maxCompactions })

	return by.Together(2, func(by *models.Process, i int) (err error) {
		if i == 0 && folds {
			return by.Do(call{"fold", metric}, func(ctx context.Context) (any, error) { return nil, compact(ctx, by, metric) })
		}

		for n := 0; n < 6 && err == nil; n++ {
			err = l.send(by, metric)
		}
		return err
	})
}

func compact(ctx context.Context, by *models.Process, metric int) error {
	_, err := api(by).Compact(ctx, metricName(metric))
	if errors.Is(err, client.ErrNotFound) { // it has had no sample yet
		return nil
	}
	return err
}

// query checks all samples of a metric and returns their number.
func (l *load) query(ctx context.Context, by *models.Process, metric int) (int, error) {
	var promised []key
	l.change(func() { promised = slices.Clone(l.acknowledged) })
	result, err := api(by).Query(ctx, metricName(metric)+"[1m]", time.UnixMilli(l.first+maxSamples))
	if err != nil {
		return 0, err
	}

	j := judge(metric, promised, result.Series)
	l.change(func() { l.judged.Add(j) })
	return j.Looked[looked], nil
}

// Finish implements models.Finisher. It queries each metric before and after a full compaction.
func (l *load) Finish(ctx context.Context, by *models.Process) models.Judged {
	for metric := range metricCount {
		_, before := l.query(ctx, by, metric)
		folded := compact(ctx, by, metric)
		_, after := l.query(ctx, by, metric)
		if err := errors.Join(before, folded, after); err != nil {
			l.judged.Violations = append(l.judged.Violations, models.Violationf(Lost, "read and compact %s: %v", metricName(metric), err))
		}
	}
	return l.judged
}

// judge checks the query result for one metric against the previously acknowledged samples of all metrics.
func judge(metric int, promised []key, result []*sdk.Series) models.Judged {
	found := make(map[key]bool)
	problems := make(map[string]key)
	for _, s := range result {
		for i, at := range s.Times {
			k := key{metric, int(s.Labels["s"][0] - '0'), at}
			if found[k] {
				problems[Twice] = k
			}
			if found[k] = true; s.Values[i] != k.value() {
				problems[Changed] = k
			}
		}
	}

	for _, k := range promised {
		if k.metric == metric && !found[k] {
			problems[Lost] = k
		}
	}

	j := models.Judged{Looked: map[string]int{looked: len(found)}}
	for _, kind := range slices.Sorted(maps.Keys(problems)) {
		j.Violations = append(j.Violations, models.Violationf(kind, "for example %+v", problems[kind]))
	}
	return j
}
