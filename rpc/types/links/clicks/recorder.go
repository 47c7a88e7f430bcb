// Package clicks buffers the clicks that a node has served and sends them to the shards of their links, at most once.
//
// Record only enqueues a click. Several times per second, the queue is aggregated into per-shard batches. Each shard has
// its own backlog of batches and its own sender, so a slow shard does not delay the others. Goroutines run only while
// there are clicks.
package clicks

import (
	"cmp"
	"context"
	"crypto/rand"
	"math"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// DefaultRetention is how long daily totals are kept by default.
const DefaultRetention = 730 * day

const (
	day = 24 * time.Hour

	flushInterval = 200 * time.Millisecond // how long clicks stay in the queue; also the delay between retries
	maxQueueBytes = 32 << 20
	clickBytes    = 112             // size of a Click, excluding its strings
	maxBatches    = 64              // maximum length of one shard's backlog
	keyTimeout    = time.Second     // timeout for creating the visitor key
	closeTimeout  = 2 * time.Second // timeout for the final flush
)

// Settings is the catalog setting that holds the key for hashing visitors.
var Settings = serve.SettingKind[pb.VisitorKey, *pb.VisitorKey]{Name: "link visitor key"}

// Click is a request that was redirected.
type Click struct {
	Link *pb.Ref // shared, never changed
	At   time.Time
	Addr netip.Addr

	UserAgent, Referrer, AcceptLanguage string
	// Admitted means that links.OpAdmit has already added the click to Link.Clicks.
	Admitted bool
}

// Recorder counts each click at most once. It is safe for concurrent use.
type Recorder struct {
	node          serve.Node
	visitors      *visitor.Classifier
	keys          *serve.Settings[pb.VisitorKey, *pb.VisitorKey]
	retentionDays uint32
	recorded      prometheus.Counter
	dropped       *prometheus.CounterVec

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	queueMu    sync.Mutex // guards the fields in this block
	queue      []Click
	queueBytes int
	scheduled  bool // a goroutine will aggregate the queue
	closed     bool

	mu       sync.Mutex                 // guards backlogs; acquired before queueMu
	backlogs map[fsm.SlotRange][]*batch // unfinished batches, keyed by their shard's slot range; each backlog has one sender
}

// Open returns a Recorder. The retention is rounded up to whole days; 0 means DefaultRetention.
func Open(env serve.Env, visitors *visitor.Classifier, retention time.Duration) (*Recorder, error) {
	keys, err := Settings.Open(env)
	if err != nil {
		return nil, err
	}

	r := &Recorder{
		node: env.Node, visitors: visitors, keys: keys, backlogs: make(map[fsm.SlotRange][]*batch),
		retentionDays: uint32((cmp.Or(retention, DefaultRetention)-1)/day + 1),
	}

	r.recorded = env.NewCounter("holdfast_link_clicks_recorded_total", "Clicks that this node has committed to their shards.")
	r.dropped = env.NewCounterVec("holdfast_link_clicks_dropped_total",
		"Clicks that may be missing in the statistics, by reason.", "reason", "full", "unconfirmed", "unavailable")
	env.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "holdfast_link_clicks_waiting", Help: "Clicks that this node has not committed to their shards yet.",
	}, func() float64 { return float64(r.waiting()) }))

	r.ctx, r.cancel = context.WithCancel(context.Background())
	return r, nil
}

// waiting returns the number of clicks in the queue and in unfinished batches.
func (r *Recorder) waiting() int {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.queueMu.Lock()
	n := len(r.queue)
	r.queueMu.Unlock()

	for _, b := range r.unfinished() {
		n += b.clicks
	}
	return n
}

// drop adds lost clicks to holdfast_link_clicks_dropped_total.
func (r *Recorder) drop(reason string, clicks int) {
	r.dropped.WithLabelValues(reason).Add(float64(clicks))
}

// Record queues a click, or drops it if the queue is full. It does not wait.
func (r *Recorder) Record(c Click) {
	size := clickBytes + len(c.UserAgent) + len(c.Referrer) + len(c.AcceptLanguage)
	r.queueMu.Lock()
	defer r.queueMu.Unlock()

	switch {
	case r.closed:
		r.drop("unavailable", 1)
	case r.queueBytes+size > maxQueueBytes:
		r.drop("full", 1)
	default:
		r.queue = append(r.queue, c)
		r.queueBytes += size
		if !r.scheduled {
			r.scheduled = true
			r.wg.Go(r.run)
		}
	}
}

// run aggregates the queue at intervals until it finds it empty.
func (r *Recorder) run() {
	for sleep.For(r.ctx, flushInterval) == nil {
		r.queueMu.Lock()
		if len(r.queue) == 0 {
			r.queue = nil
			r.scheduled = false
			r.queueMu.Unlock()
			return
		}

		r.queueMu.Unlock()
		r.aggregate(r.ctx)
	}
}

// aggregate moves the queued clicks into the backlogs of their shards. It returns the unfinished batches. They are listed under the
// same lock, so they include every new batch.
func (r *Recorder) aggregate(ctx context.Context) []*batch {
	r.queueMu.Lock()
	n := len(r.queue)
	r.queueMu.Unlock()

	if n == 0 {
		r.mu.Lock()
		defer r.mu.Unlock()
		return r.unfinished()
	}

	key := r.visitorKey(ctx)
	queue := make([]Click, 0, n+n/8)

	r.mu.Lock()
	defer r.mu.Unlock()

	r.queueMu.Lock()
	queue, r.queue, r.queueBytes = r.queue, queue, 0
	r.queueMu.Unlock()

	for i := range queue {
		c := &queue[i]
		if shard, err := serve.ShardIn(r.node.Topology(), routing.Slot(c.Link.FirstCode)); err != nil {
			r.drop("unavailable", 1)
		} else if b := r.openBatch(shard.Slots()); b == nil {
			r.drop("full", 1)
		} else {
			b.add(c, r.visitors, key)
		}
	}

	return r.unfinished()
}

// unfinished returns the unfinished batches. The caller holds mu.
func (r *Recorder) unfinished() (batches []*batch) {
	for _, backlog := range r.backlogs {
		batches = append(batches, backlog...)
	}
	return batches
}

// visitorKey returns the cluster's key for hashing visitors, and creates it first if necessary. It returns nil if that
// fails. Clicks are then still counted, but do not count towards unique visitors.
func (r *Recorder) visitorKey(ctx context.Context) []byte {
	const name = "default"
	s, ok := r.keys.Get(name)
	if !ok {
		ctx, cancel := context.WithTimeout(ctx, keyTimeout)
		defer cancel()
		_, _ = r.keys.Put(ctx, name, &pb.VisitorKey{Key: []byte(rand.Text())}, 0) // fails if another node created the key first
		for s, ok = r.keys.Get(name); !ok && sleep.For(ctx, keyTimeout/50) == nil; {
			s, ok = r.keys.Get(name)
		}
	}
	return s.Value.GetKey()
}

// openBatch returns a batch with room for another click, or nil if the backlog is full. It starts the sender of a new backlog. The
// caller must hold mu.
func (r *Recorder) openBatch(slots fsm.SlotRange) *batch {
	backlog := r.backlogs[slots]
	switch n := len(backlog); {
	case n == 0:
		r.wg.Go(func() { r.send(slots) })
	case backlog[n-1].canAdd():
		return backlog[n-1]
	case n == maxBatches:
		return nil
	}

	b := &batch{slots: slots, index: make(map[groupKey]*group), done: make(chan struct{})}
	r.backlogs[slots] = append(backlog, b)
	return b
}

// send commits the batches of one backlog until it is empty.
func (r *Recorder) send(slots fsm.SlotRange) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for len(r.backlogs[slots]) > 0 {
		b := r.backlogs[slots][0]
		b.sending = true
		r.mu.Unlock()
		b.err = r.deliver(b)
		r.mu.Lock()
		close(b.done)
		r.backlogs[slots] = slices.Delete(r.backlogs[slots], 0, 1)
	}

	delete(r.backlogs, slots)
}

// deliver commits a batch in the shards that currently own its links, and counts its clicks as recorded or dropped.
func (r *Recorder) deliver(b *batch) error {
	var recorded atomic.Uint32
	err := serve.BySlot(r.ctx, r.node, b.groups, (*group).slot, func(ctx context.Context, shard uint32, part []*group) error {
		if err := r.commit(ctx, shard, recordCommand(part, r.retentionDays)); err != nil {
			return err
		}

		for _, g := range part {
			recorded.Add(g.clicks)
		}
		return nil
	})

	r.recorded.Add(float64(recorded.Load()))
	r.drop("unconfirmed", b.clicks-int(recorded.Load()))
	return err
}

// commit executes a command. It retries only after errors that guarantee that the command had no effect.
func (r *Recorder) commit(ctx context.Context, shard uint32, req *pb.RecordClicks) error {
	for ctx.Err() == nil {
		err := shards.OneShot(r.node).Do(ctx, shard, links.OpRecord, req, new(pb.Outcome))
		if err == nil || serve.CodeOf(err) == fsm.Moved || !serve.KindOf(err).Retryable || sleep.For(ctx, flushInterval) != nil {
			return err
		}
	}
	return ctx.Err()
}

// Flush waits until all currently pending clicks in a range of slots have been committed.
func (r *Recorder) Flush(ctx context.Context, slots fsm.SlotRange) (err error) {
	for _, b := range r.aggregate(ctx) {
		if !shards.Overlap(b.slots, slots) {
			continue
		}

		select {
		case <-b.done:
			err = cmp.Or(err, b.err)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return err
}

// Close tries to commit the waiting clicks, and stops the recorder.
func (r *Recorder) Close() {
	r.queueMu.Lock()
	r.closed = true
	r.queueMu.Unlock()

	ctx, cancel := context.WithTimeout(r.ctx, closeTimeout)
	defer cancel()

	_ = r.Flush(ctx, fsm.SlotRange{Last: math.MaxUint16}) // the senders count lost clicks as dropped
	r.cancel()
	r.wg.Wait()
}
