// Package metrics checks time series in cluster tests. It compares each query result with the writes that were acknowledged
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

const typeName, database = "metrics", "load"

// The kinds of violations.
const (
	Lost       = "sample lost"    // a sample that was acknowledged is not in a later query
	Duplicated = "sample twice"   // a query has two samples with the same time
	Changed    = "sample changed" // a sample has a value that its first writer did not send
)

// examinedSamples is a key of models.CheckResult.Examined.
const examinedSamples = "samples found once"

// These limits on the workload keep query responses small, and bound the number of segments that compactions create.
const metricCount, seriesCount, maxSamples, maxCompactions = 3, 4, 3000, 60

// Type returns the data type.
func Type() models.Type {
	loadWith := func(callers int) func() models.Load {
		return func() models.Load { return &load{clientCount: callers} }
	}
	return models.Type{Name: typeName, ID: pb.TypeID, Machine: machine.Type, Sim: loadWith(1), Chaos: loadWith(models.ChaosCallers)}
}

// sampleKey identifies a sample. Its time is in Unix milliseconds.
type sampleKey struct {
	metric, series int
	time           int64
}

// value returns the value that the first write of a sample carries. Later writers send 0, but only after the first write was acknowledged.
func (k sampleKey) value() float64 { return float64(k.time%1000 + 1) }

func metricName(i int) string { return fmt.Sprint("load", i) }

type load struct {
	clientCount int

	mu sync.Mutex
	// firstTimeMs is the timestamp of the first sample. Each new sample is one millisecond later than the previous one.
	firstTimeMs       int64
	sent, compactions int
	acknowledged      []sampleKey
	result            models.CheckResult
}

// opInput is the Input of an operation.
type opInput struct {
	What   string `json:"what"`
	Metric int    `json:"metric"`
}

// DataType implements history.Input.
func (opInput) DataType() string { return typeName }

// Describe implements history.Input.
func (c opInput) Describe() string { return fmt.Sprint(c.What, " of metric ", c.Metric) }

func api(proc *models.Process) *sdk.Database { return proc.Client.Metrics().Database(database) }

// Prepare implements models.Preparer.
func (l *load) Prepare(ctx context.Context, proc *models.Process) error {
	l.firstTimeMs = time.Now().Add(-time.Hour).UnixMilli()
	_, err := api(proc).Push(ctx, "ready 1", nil)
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
	metric := proc.Rand.IntN(metricCount)
	switch proc.Rand.IntN(5) {
	case 0:
		return proc.Do(opInput{"query", metric}, func(ctx context.Context) (any, error) { return l.query(ctx, proc, metric) })
	case 1:
		return l.compactWhileSending(proc, metric)
	}
	return l.send(proc, metric)
}

// send writes a new sample, and also sends a conflicting value for a random acknowledged sample, which must not change.
func (l *load) send(proc *models.Process, metric int) error {
	var fresh []sampleKey
	var text string
	line := func(k sampleKey, value float64) string {
		return fmt.Sprintf("%s{s=\"%d\"} %v %d\n", metricName(k.metric), k.series, value, k.time)
	}

	l.withLock(func() {
		if l.sent < maxSamples {
			fresh = append(fresh, sampleKey{metric, proc.Rand.IntN(seriesCount), l.firstTimeMs + int64(l.sent)})
			text = line(fresh[0], fresh[0].value())
			l.sent++
		}

		if len(l.acknowledged) > 0 {
			text += line(l.acknowledged[proc.Rand.IntN(len(l.acknowledged))], 0)
		}
	})

	err := proc.Do(opInput{"samples", metric}, func(ctx context.Context) (any, error) { return api(proc).Push(ctx, text, nil) })
	if err == nil {
		l.withLock(func() { l.acknowledged = append(l.acknowledged, fresh...) })
	}
	return err
}

// compactWhileSending compacts a metric concurrently with writes to it.
func (l *load) compactWhileSending(proc *models.Process, metric int) error {
	shouldCompact := false
	l.withLock(func() { l.compactions, shouldCompact = l.compactions+1, l.compactions < maxCompactions })

	return proc.Concurrently(2, func(proc *models.Process, i int) (err error) {
		if i == 0 && shouldCompact {
			return proc.Do(opInput{"fold", metric}, func(ctx context.Context) (any, error) { return nil, compact(ctx, proc, metric) })
		}

		for n := 0; n < 6 && err == nil; n++ {
			err = l.send(proc, metric)
		}
		return err
	})
}

func compact(ctx context.Context, proc *models.Process, metric int) error {
	_, err := api(proc).Compact(ctx, metricName(metric))
	if errors.Is(err, client.ErrNotFound) { // the metric has no samples yet
		return nil
	}
	return err
}

// query reads all samples of a metric, records any violations, and returns the number of samples.
func (l *load) query(ctx context.Context, proc *models.Process, metric int) (int, error) {
	var expected []sampleKey
	l.withLock(func() { expected = slices.Clone(l.acknowledged) })
	result, err := api(proc).Query(ctx, metricName(metric)+"[1m]", &sdk.QueryOptions{Time: time.UnixMilli(l.firstTimeMs + maxSamples)})
	if err != nil {
		return 0, err
	}

	res := judge(metric, expected, result.Series)
	l.withLock(func() { l.result.Add(res) })
	return res.Examined[examinedSamples], nil
}

// Finish implements models.Finisher. It queries each metric before and after a full compaction.
func (l *load) Finish(ctx context.Context, proc *models.Process) models.CheckResult {
	for metric := range metricCount {
		_, beforeErr := l.query(ctx, proc, metric)
		compactErr := compact(ctx, proc, metric)
		_, afterErr := l.query(ctx, proc, metric)
		if err := errors.Join(beforeErr, compactErr, afterErr); err != nil {
			l.result.Violations = append(l.result.Violations, models.Violationf(Lost, "read and compact %s: %v", metricName(metric), err))
		}
	}
	return l.result
}

// judge checks the query result for one metric against the previously acknowledged samples of all metrics.
func judge(metric int, expected []sampleKey, result []sdk.Series) models.CheckResult {
	found := make(map[sampleKey]bool)
	exampleByKind := make(map[string]sampleKey)
	for _, s := range result {
		for _, sample := range s.Samples {
			k := sampleKey{metric, int(s.Labels["s"][0] - '0'), sample.Time.UnixMilli()}
			if found[k] {
				exampleByKind[Duplicated] = k
			}
			if found[k] = true; sample.Value != k.value() {
				exampleByKind[Changed] = k
			}
		}
	}

	for _, k := range expected {
		if k.metric == metric && !found[k] {
			exampleByKind[Lost] = k
		}
	}

	res := models.CheckResult{Examined: map[string]int{examinedSamples: len(found)}}
	for _, kind := range slices.Sorted(maps.Keys(exampleByKind)) {
		res.Violations = append(res.Violations, models.Violationf(kind, "for example %+v", exampleByKind[kind]))
	}
	return res
}
