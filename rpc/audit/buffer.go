package audit

import (
	"context"
	"log/slog"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/rpc/pb/audit"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	flushInterval = time.Second
	// In each window, a source gets maxDetailed records, and one more that counts its other calls.
	window      = time.Minute
	maxDetailed = 60
	maxSources  = 1000
	// maxQueued is the length of the queue from which calls are only counted. Outcomes of changes may double it.
	maxQueued  = 2000
	batchBytes = 128 << 10
)

// buffer collects records for which no caller waits: reads, denials, and some outcomes of changes.
type buffer struct {
	node serve.Node
	log  *slog.Logger
	stop func()

	mu      sync.Mutex
	queue   []*pb.AuditRecord
	sources map[source]tally
}

type source struct{ kind, principal, person, area, operation string }

type tally struct{ detailed, counted uint32 }

func startBuffer(n serve.Node, log *slog.Logger) *buffer {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	b := &buffer{node: n, log: log, sources: make(map[source]tally), stop: func() {
		cancel()
		running.Wait()
	}}
	running.Go(func() {
		for age := flushInterval; serve.Sleep(ctx, flushInterval) == nil; age += flushInterval {
			b.flush(ctx, age%window == 0)
		}
	})
	return b
}

// admit reports whether a call gets a record of its own. Otherwise it counts the call.
func (b *buffer) admit(s source) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if _, known := b.sources[s]; !known && len(b.sources) >= maxSources {
		s.principal, s.person = "(others)", ""
	}
	t := b.sources[s]
	detailed := t.detailed < maxDetailed && len(b.queue) < maxQueued
	if detailed {
		t.detailed++
	} else {
		t.counted++
	}
	b.sources[s] = t
	return detailed
}

// hasRoom reports whether the queue can take an outcome and still has room for reads and denials.
func (b *buffer) hasRoom() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.queue) < maxQueued/2
}

func (b *buffer) add(records ...*pb.AuditRecord) {
	b.mu.Lock()
	kept := min(len(records), max(2*maxQueued-len(b.queue), 0))
	b.queue = append(b.queue, records[:kept]...)
	b.mu.Unlock()
	if kept < len(records) {
		b.log.Error("audit records were lost because the catalog is unavailable", "records", len(records)-kept)
	}
}

func (b *buffer) take(endWindow bool) (records []*pb.AuditRecord) {
	b.mu.Lock()
	defer b.mu.Unlock()
	records, b.queue = b.queue, nil
	if !endWindow || len(records) >= maxQueued { // counts need no room while they wait
		return records
	}
	for s, t := range b.sources {
		if t.counted > 0 {
			r := s.record()
			r.Count = t.counted
			records = append(records, r)
		}
	}
	clear(b.sources)
	return records
}

func (s source) record() *pb.AuditRecord {
	return &pb.AuditRecord{Kind: s.kind, Principal: clean(s.principal), Person: clean(s.person), Area: s.area, Operation: s.operation}
}

// flush stores the queued records. It keeps those whose write fails, so a record may be stored twice.
func (b *buffer) flush(ctx context.Context, endWindow bool) {
	for records := b.take(endWindow); len(records) > 0; {
		n := 0
		for size := 0; n < len(records) && size < batchBytes; n++ {
			size += records[n].SizeVT()
		}
		ctx, cancel := context.WithTimeout(ctx, shortWait)
		_, err := write(ctx, b.node, records[:n]...)
		cancel()
		if err != nil {
			b.add(records...)
			return
		}
		records = records[n:]
	}
}
