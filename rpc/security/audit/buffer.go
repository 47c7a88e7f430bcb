package audit

import (
	"context"
	"log/slog"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	state "github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	flushInterval = time.Second
	// In each summaryWindow, a source gets up to maxDetailed records (maxDetailedData for data changes), plus one summary record that
	// counts its remaining calls.
	summaryWindow   = time.Minute
	maxDetailed     = 60
	maxDetailedData = 600
	maxSources      = 1000
	// maxQueueLength is the queue length at which calls no longer get their own record and are only counted for a summary. Outcomes of
	// configuration changes can grow the queue to twice this length.
	maxQueueLength = 2000
	maxBatchBytes  = 128 << 10
)

// buffer batches the records that are written asynchronously: data changes, reads, denials, and outcomes whose first write
// failed.
type buffer struct {
	node serve.Node
	log  *slog.Logger
	// flushing serializes flushes, so that a flush also waits for the records that an earlier flush has dequeued.
	flushing  chan struct{}
	refreshes refreshes

	mu      sync.Mutex
	queue   []*pb.AuditRecord
	unsent  int // number of records that are queued or being flushed
	sources map[source]callCounts
}

// source is the key by which calls are rate-limited and summarized.
type source struct {
	kind, principal, person, area, operation string
	// noPayload gives reads that omit payloads their own limit, so that they cannot crowd out the records of reads that include
	// them.
	noPayload bool
}

// callCounts counts a source's calls in the current window: those with their own record, and those left for the summary record.
type callCounts struct{ detailed, summarized uint32 }

func startBuffer(env serve.Env) *buffer {
	b := &buffer{node: env.Node, log: env.Log, flushing: make(chan struct{}, 1), sources: make(map[source]callCounts)}
	env.Go(func(ctx context.Context) {
		for age := flushInterval; sleep.For(ctx, sleep.UntilTick(flushInterval)) == nil; age += flushInterval {
			b.flush(ctx, age%summaryWindow == 0)
		}
	})
	return b
}

// admit reports whether a call gets its own record. If not, the call is counted for the summary record.
func (b *buffer) admit(s source) bool {
	b.mu.Lock()
	defer b.mu.Unlock()

	if _, known := b.sources[s]; !known && len(b.sources) >= maxSources {
		s.principal = "(others)"
		s.person = ""
	}

	t := b.sources[s]
	limit := uint32(maxDetailed)
	if s.kind == state.Data {
		limit = maxDetailedData
	}

	detailed := t.detailed < limit && b.unsent < maxQueueLength
	if detailed {
		t.detailed++
	} else {
		t.summarized++
	}

	b.sources[s] = t
	return detailed
}

func (b *buffer) add(r *pb.AuditRecord) {
	b.mu.Lock()
	full := b.unsent >= 2*maxQueueLength
	if !full {
		b.queue = append(b.queue, r)
		b.unsent++
	}
	b.mu.Unlock()

	if full {
		b.log.Error("an audit record was lost because the catalog is unavailable")
	}
}

// finishFlush completes a flush, and puts the records that were not stored back at the front of the queue.
func (b *buffer) finishFlush(stored int, rest []*pb.AuditRecord) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.queue = append(rest, b.queue...)
	b.unsent -= stored
}

// take dequeues all records. If endWindow is true and the queue is not full, it adds the summary records and starts a new window.
func (b *buffer) take(endWindow bool) (records []*pb.AuditRecord) {
	b.mu.Lock()
	defer b.mu.Unlock()

	records = b.queue
	b.queue = nil
	if !endWindow || b.unsent >= maxQueueLength { // while the queue is full, keep counting instead of adding summaries
		return records
	}

	for s, t := range b.sources {
		if t.summarized > 0 {
			r := s.record()
			r.Count = t.summarized
			records = append(records, r)
			b.unsent++
		}
	}

	clear(b.sources)
	return records
}

func (s source) record() *pb.AuditRecord {
	return &pb.AuditRecord{Kind: s.kind, Principal: sanitize(s.principal), Person: sanitize(s.person), Area: s.area, Operation: s.operation}
}

// flush stores the queued records. Failed writes are retried by the next flush, so a record may be stored twice.
func (b *buffer) flush(ctx context.Context, endWindow bool) {
	select {
	case b.flushing <- struct{}{}:
		defer func() { <-b.flushing }()
	case <-ctx.Done():
		return
	}

	records := b.take(endWindow)
	stored := 0
	for len(records) > 0 {
		n := 0
		for size := 0; n < len(records) && size < maxBatchBytes; n++ {
			size += records[n].SizeVT()
		}

		ctx, cancel := context.WithTimeout(ctx, bestEffortTimeout)
		_, err := write(ctx, b.node, records[:n]...)
		cancel()
		if err != nil {
			break
		}

		records = records[n:]
		stored += n
	}

	b.finishFlush(stored, records)
}
