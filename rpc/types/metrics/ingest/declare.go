package ingest

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/store"
)

// No more series are added to a Declare command once it reaches targetCommandBytes. No more commands are added to a frame once it
// reaches targetFrameBytes or has commandsPerFrame commands.
const targetCommandBytes, targetFrameBytes, commandsPerFrame = 48 << 10, 64 << 10, 128

// declaration is a Declare command together with the write state of the metric that it is for.
type declaration struct {
	*part
	command *state.Declare
}

// declare registers the series and metadata of the batch with their shards, skipping what this node has already declared in the
// current hour.
func (a *attempt) declare(ctx context.Context) error {
	var all []declaration
	for _, p := range a.parts {
		p.known = a.declared.metric(p.partition, machine.HourOf(a.now))
		wanted, metadata := p.known.missing(p, a.now/machine.Minute)

		if p.epoch == 0 {
			admitted, err := a.names.admit(ctx, a.database, p.name, len(p.series) == 0)
			if err != nil {
				return err
			}

			if !admitted {
				p.problem = errTooManyMetrics
				continue
			}
		}

		for len(wanted) > 0 || metadata != nil {
			req := &state.Declare{
				Partition: p.partition, Database: a.database.ID, Entry: &state.Entry{Name: p.name, Metadata: metadata}, MaxSeries: p.class.MaxSeries,
			}
			for size := 0; len(wanted) > 0 && size < targetCommandBytes; wanted = wanted[1:] {
				req.Series, size = append(req.Series, wanted[0]), size+wanted[0].SizeVT()
			}

			all = append(all, declaration{p, req})
			metadata = nil
		}
	}

	if len(all) == 0 {
		return nil
	}

	// Without this check, a node with a stale catalog could write to a deleted database. If the catalog is unreachable, OnlyIfUsed
	// restricts the write to metrics that already have series. That is safe because the metrics of a deleted database have none.
	isConfirmed, err := a.databases.CheckExists(ctx, a.database)
	if err != nil {
		return err
	}

	for _, d := range all {
		d.command.OnlyIfUsed = !isConfirmed
	}
	return serve.BySlot(ctx, a.node, all, func(d declaration) uint16 { return pages.SlotOf(d.partition) }, a.send)
}

// send sends declarations to a shard, one frame at a time.
func (a *attempt) send(ctx context.Context, shard uint32, list []declaration) error {
	for len(list) > 0 {
		var frame []fsm.Call
		for size := 0; len(frame) < min(len(list), commandsPerFrame) && size < targetFrameBytes; {
			call := store.Call(machine.OpDeclare, list[len(frame)].command)
			frame = append(frame, call)
			size += len(call.Body)
		}

		out, err := a.node.Do(ctx, shard, frame)
		if err := cmp.Or(err, out.Err()); err != nil {
			return err
		}

		for i, result := range out.Results {
			if err := a.applyResult(list[i], result); err != nil {
				return err
			}
		}
		list = list[len(frame):]
	}

	return nil
}

// applyResult records the result of a declaration in its part and in the cache. It returns an error only if the whole attempt
// must fail.
func (a *attempt) applyResult(d declaration, result fsm.Result) error {
	resp, err := calls.Decode[state.Declared](result.Body, result.Err())
	if result.Code == fsm.Invalid {
		d.problem = err.Error()
		return nil
	}

	if result.Code == fsm.NotFound {
		return serve.Errorf(serve.Unavailable, "cannot create the metric because the catalog is unavailable: try again")
	}
	if err != nil {
		return err
	}
	if d.rejected == nil {
		d.rejected = make(map[uint64]string)
	}

	limitReason := fmt.Sprintf("the metric has %d active series already: drop a label, or raise max_series of its class", d.class.MaxSeries)
	for _, id := range resp.Refused {
		d.rejected[id] = limitReason
	}

	for _, id := range resp.Taken {
		d.rejected[id] = "other labels have the same hash"
	}

	// Send the samples with the earliest epoch of all declarations, so that the shard rejects them if any declaration is stale.
	d.epoch = min(cmp.Or(d.epoch, resp.Epoch), resp.Epoch)
	a.declared.grow(d.known.add(d.command, resp.Epoch, d.rejected))
	return nil
}

// OverrideMetadata sets metadata that takes precedence over the metadata sent with samples. Empty metadata removes the override.
func (w *Writer) OverrideMetadata(ctx context.Context, d database.Database, name string, metadata *state.Metadata) error {
	admitted, err := w.names.admit(ctx, d, name, false)
	if err != nil || !admitted {
		return cmp.Or(err, serve.Invalidf(errTooManyMetrics))
	}

	req := &state.Declare{Partition: d.Partition(name), Database: d.ID, Entry: &state.Entry{Name: name, Metadata: metadata, Overridden: true}}
	_, err = calls.DoOnce[state.Declared](ctx, w.node, serve.CallerOf(ctx, w.node), 1, pages.SlotOf(req.Partition), store.Call(machine.OpDeclare, req))
	return err
}

// declarationCache caches the series that this node has declared in the current hour. It is safe for concurrent use.
type declarationCache struct {
	maxBytes int

	mu      sync.Mutex
	hour    int32
	size    int                     // bytes
	metrics map[string]*knownMetric // by partition
}

// metric returns the cache entry of a metric. The whole cache is cleared every hour, and when it exceeds its memory limit.
func (d *declarationCache) metric(partition []byte, hour int32) *knownMetric {
	const metricCost = 300
	d.mu.Lock()
	defer d.mu.Unlock()

	isNewHour := hour != d.hour && hour != d.hour-1 // a request may be from the hour that has just ended
	if isNewHour || d.size > d.maxBytes {
		d.hour = hour
		d.size = 0
		d.metrics = make(map[string]*knownMetric)
	}

	m := d.metrics[string(partition)]
	if m == nil {
		m = &knownMetric{series: make(map[uint64]knownSeries)}
		d.metrics[string(partition)], d.size = m, d.size+metricCost
	}
	return m
}

func (d *declarationCache) grow(bytes int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.size += bytes
}

func (d *declarationCache) forget(parts []*part) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, p := range parts {
		delete(d.metrics, string(p.partition))
	}
}

// knownMetric caches the declarations of a metric in one epoch. The epoch changes when the metric is deleted or restored. It is safe
// for concurrent use.
type knownMetric struct {
	mu     sync.Mutex
	epoch  uint64 // 0 before the first response
	series map[uint64]knownSeries
	// metadata is the last metadata that this node declared, and metadataUpdates counts such declarations in the current minute.
	metadata        *state.Metadata
	metadataUpdates int
	minute          int64
}

type knownSeries struct {
	firstHour, lastHour int32
	// lastKeptAt is the timestamp of the last sample that was kept during load shedding.
	lastKeptAt int64
}

// missing returns the series and metadata of p that still have to be declared, and sets p.epoch to the cached epoch.
func (m *knownMetric) missing(p *part, minute int64) (wanted []*state.Series, _ *state.Metadata) {
	m.mu.Lock()
	defer m.mu.Unlock()

	p.epoch = m.epoch
	byID := make(map[uint64]*state.Series)
	for i, one := range p.series {
		first := int32(math.MaxInt32)
		last := int32(0)
		for _, s := range p.samples[one.from:one.to] {
			first, last = min(first, machine.HourOf(s.T)), max(last, machine.HourOf(s.T))
		}

		id := p.ids[i]
		if known, ok := m.series[id]; ok && first >= known.firstHour && last <= known.lastHour {
			continue
		}

		if duplicate := byID[id]; duplicate != nil {
			duplicate.FirstHour = min(duplicate.FirstHour, first)
			duplicate.LastHour = max(duplicate.LastHour, last)
			continue
		}

		byID[id] = &state.Series{Id: id, Labels: one.labels, FirstHour: first, LastHour: last}
		wanted = append(wanted, byID[id])
	}

	// Other nodes may have changed the metadata, so it is declared again every minute. The limit keeps senders with conflicting
	// metadata from flooding the log.
	const maxPerMinute = 4
	if m.minute != minute {
		m.metadata = nil
		m.metadataUpdates = 0
		m.minute = minute
	}

	if m.metadataUpdates >= maxPerMinute || proto.Equal(m.metadata, p.metadata) {
		return wanted, nil
	}
	return wanted, p.metadata
}

// add caches the series and metadata of a successful declaration, except rejected series. It returns the cache's growth in bytes.
func (m *knownMetric) add(req *state.Declare, epoch uint64, rejected map[uint64]string) (size int) {
	const seriesCost = 56
	m.mu.Lock()
	defer m.mu.Unlock()

	if epoch != m.epoch {
		m.epoch = epoch
		m.series = make(map[uint64]knownSeries)
		m.metadata = nil
	}

	if metadata := req.Entry.Metadata; metadata != nil {
		size = metadata.SizeVT() - m.metadata.SizeVT()
		m.metadata = metadata
		m.metadataUpdates++
	}

	for _, s := range req.Series {
		if rejected[s.Id] != "" {
			continue
		}

		known, ok := m.series[s.Id]
		if !ok {
			known.firstHour = s.FirstHour
			size += seriesCost
		}

		known.firstHour = min(known.firstHour, s.FirstHour)
		known.lastHour = max(known.lastHour, s.LastHour)
		m.series[s.Id] = known
	}

	return size
}

// isFirstInMinute reports whether load shedding should keep a sample: either the series' last kept sample is from a different minute,
// or this is the same sample, sent again by a retry.
func (m *knownMetric) isFirstInMinute(id uint64, t int64) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	known, ok := m.series[id]
	if !ok || known.lastKeptAt/machine.Minute == t/machine.Minute {
		return !ok || known.lastKeptAt == t
	}

	known.lastKeptAt = t
	m.series[id] = known
	return true
}
