package sessions

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// activityBatcher batches session activity and risk signals, and writes them to the shards in the background. To avoid a write per
// validation, activity is written only if the stored timestamp is older than a fraction of the idle timeout. A session can
// therefore time out early by that fraction, but never late. Each shard has its own sender, so that a shard without a leader does
// not delay the others.
type activityBatcher struct {
	node     serve.Node
	log      *slog.Logger
	policies *policies

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup // running senders

	mu     sync.Mutex
	shards map[uint32]*shardBatch
	closed bool

	burst        burstDetector
	travel       travelDetector
	recent       recentSignals
	signalsTotal *prometheus.CounterVec
}

// shardBatch holds a shard's pending updates.
type shardBatch struct {
	pendingUpdates
	sending bool // whether the shard's sender goroutine is running
}

// pendingUpdates holds the updates of one batch, at most one of each kind per session: last-use times (uses), risk signals (marks) and
// profile updates (amends).
type pendingUpdates struct {
	uses   map[sessions.Key]fsm.Time
	marks  map[sessions.Key]sessions.MarkRequest
	amends map[sessions.Key]sessions.AmendRequest
}

func newPendingUpdates() pendingUpdates {
	return pendingUpdates{make(map[sessions.Key]fsm.Time), make(map[sessions.Key]sessions.MarkRequest), make(map[sessions.Key]sessions.AmendRequest)}
}

const (
	// Stored activity may lag by the idle timeout divided by lagDivisor, clamped to [minLag, maxLag] milliseconds. The lag never
	// exceeds the idle timeout divided by minLagDivisor.
	lagDivisor    = 16
	minLagDivisor = 4
	minLag        = 1000
	maxLag        = 60_000
	// flushInterval is the time between two batches.
	flushInterval = 250 * time.Millisecond
	// maxPending is the maximum number of pending updates of each kind per shard. Further updates are dropped, and queued again on
	// the session's next use.
	maxPending = 64 << 10
)

func newActivityBatcher(env serve.Env, policies *policies) *activityBatcher {
	batcher := &activityBatcher{node: env.Node, log: env.Log, policies: policies, shards: make(map[uint32]*shardBatch)}
	batcher.signalsTotal = env.NewCounterVec("holdfast_sessions_suspicious_total",
		"Risk signals for stolen sessions that this node has seen.", "sign", signalNames[sessions.NetworkChanged:]...)

	batcher.burst.hits = make(map[sessions.Key]*uint32)
	batcher.travel.tracked = make(map[sessions.Key]networkHistory)
	batcher.ctx, batcher.stop = context.WithCancel(context.Background())
	env.Node.HandleGather(topicRiskSignals, batcher.recent.report)
	if clock := serve.ClockOf(env.Node); clock != nil {
		context.AfterFunc(batcher.ctx, clock.OnWake(batcher.flushAll))
	}
	return batcher
}

// allowedLag returns how far a session's stored activity may lag, in milliseconds.
func allowedLag(idle fsm.Millis) fsm.Millis {
	return min(max(idle/lagDivisor, minLag), maxLag, idle/minLagDivisor)
}

// recordUse counts a successful validation toward burst detection and resets the session's idle timeout.
func (batcher *activityBatcher) recordUse(info *sessions.Info, now fsm.Time) {
	policy := batcher.policies.of(info.Kind)
	if batcher.burst.count(info.Session, policy, now) && !(info.Flagged && policy.onBurst == sessions.Flag) {
		batcher.mark(sessions.MarkRequest{Session: info.Session, Signal: sessions.Burst, Action: policy.onBurst})
	}
	batcher.extend(info, now)
}

// extend queues a reset of the session's idle timeout, unless its stored last use is recent enough.
func (batcher *activityBatcher) extend(info *sessions.Info, now fsm.Time) {
	if info.IdleTimeout == 0 || now < info.LastSeen+fsm.Time(allowedLag(info.IdleTimeout)) {
		return
	}

	batcher.enqueue(info.Session, func(pending *shardBatch) {
		if len(pending.uses) < maxPending && pending.uses[info.Session] < now {
			pending.uses[info.Session] = now
		}
	})
}

// mark queues a risk signal. If a session has several, it keeps the one with the strongest action. For equal actions, TwoNetworks
// replaces NetworkChanged.
func (batcher *activityBatcher) mark(req sessions.MarkRequest) {
	batcher.signalsTotal.WithLabelValues(signalNames[req.Signal]).Inc()
	batcher.recent.add(req, batcher.node.Now(serve.CatalogGroup))

	batcher.enqueue(req.Session, func(pending *shardBatch) {
		if old, queued := pending.marks[req.Session]; len(pending.marks) < maxPending &&
			(!queued || req.Action > old.Action || (req.Action == old.Action && req.Signal == sessions.TwoNetworks && old.Signal == sessions.NetworkChanged)) {
			pending.marks[req.Session] = req
		}
	})
}

// amend queues an update of a session's profile.
func (batcher *activityBatcher) amend(req sessions.AmendRequest) {
	batcher.enqueue(req.Session, func(pending *shardBatch) {
		if len(pending.amends) < maxPending {
			pending.amends[req.Session] = req
		}
	})
}

// enqueue calls put with the pending updates of the session's shard, and starts the shard's sender if needed.
func (batcher *activityBatcher) enqueue(k sessions.Key, put func(*shardBatch)) {
	group, err := serve.ShardAt(batcher.node, k.User.Slot())
	if err != nil {
		return
	}

	batcher.mu.Lock()
	defer batcher.mu.Unlock()

	if batcher.closed {
		return
	}

	pending := batcher.shards[group]
	if pending == nil {
		pending = &shardBatch{pendingUpdates: newPendingUpdates()}
		batcher.shards[group] = pending
	}

	put(pending)
	if !pending.sending {
		pending.sending = true
		batcher.work.Go(func() { batcher.send(group, pending) })
	}
}

// send flushes a shard's pending updates until none are left. Lost updates are queued again on the session's next use.
func (batcher *activityBatcher) send(group uint32, pending *shardBatch) {
	for {
		if sleep.For(batcher.ctx, flushInterval) != nil {
			return
		}

		batcher.mu.Lock()
		hasUpdates := len(pending.uses)+len(pending.marks)+len(pending.amends) > 0
		pending.sending = hasUpdates
		batcher.mu.Unlock()

		if !hasUpdates {
			return
		}
		batcher.flush(group, pending)
	}
}

// flush writes a shard's pending updates.
func (batcher *activityBatcher) flush(group uint32, pending *shardBatch) {
	defer serve.ClockOf(batcher.node).Begin().End()

	batcher.mu.Lock()
	updates := pending.pendingUpdates
	pending.pendingUpdates = newPendingUpdates()
	batcher.mu.Unlock()

	if err := batcher.store(group, updates); err != nil {
		batcher.log.Debug("failed to store uses of sessions", "group", group, "error", err)
	}
}

// flushAll writes the pending updates of all shards. Before a test skips time, that keeps a session that was just used from timing out.
func (batcher *activityBatcher) flushAll() {
	batcher.mu.Lock()
	shards := maps.Clone(batcher.shards)
	batcher.mu.Unlock()

	for group, pending := range shards {
		batcher.flush(group, pending)
	}
}

// maxCallsPerFrame is the maximum number of mark and amend commands per frame. It keeps frames within their size limit.
const maxCallsPerFrame = 2

// store writes a batch to its shard, which may have split since the batch was collected. Risk signals are written after profile
// updates, so that the profile carried by a signal is the one that remains.
func (batcher *activityBatcher) store(group uint32, updates pendingUpdates) error {
	var calls []fsm.Call
	for _, req := range updates.amends {
		calls = append(calls, call(sessions.OpAmend, &req))
	}

	for _, req := range updates.marks {
		calls = append(calls, call(sessions.OpMark, &req))
	}

	for batch := range slices.Chunk(calls, maxCallsPerFrame) {
		if _, err := batcher.do(batcher.ctx, group, batch...); err != nil {
			return err
		}
	}

	list := make([]sessions.Use, 0, len(updates.uses))
	for k, at := range updates.uses {
		list = append(list, sessions.Use{Session: k, At: at})
	}
	return serve.BySlot(batcher.ctx, batcher.node, list, sessions.Use.Slot, batcher.touch)
}

// touch writes last-use timestamps to a shard. It is idempotent.
func (batcher *activityBatcher) touch(ctx context.Context, shard uint32, list []sessions.Use) error {
	for batch := range slices.Chunk(list, sessions.MaxTouch) {
		out, err := batcher.do(ctx, shard, call(sessions.OpTouch, &sessions.TouchRequest{Uses: batch}))
		if err != nil {
			return err
		}
		if _, err := serve.SingleResult(out); err != nil {
			return err
		}
	}
	return nil
}

func (batcher *activityBatcher) do(ctx context.Context, shard uint32, calls ...fsm.Call) (fsm.FrameOutcome, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return batcher.node.Do(ctx, shard, calls)
}

func (batcher *activityBatcher) close() {
	batcher.mu.Lock()
	batcher.closed = true
	batcher.mu.Unlock()
	batcher.stop()
	batcher.work.Wait()
}

// burstDetector detects validation bursts by counting each session's validations in fixed windows.
type burstDetector struct {
	mu    sync.Mutex
	begin fsm.Time                 // start of the current window
	hits  map[sessions.Key]*uint32 // since begin; pointers avoid a second lookup for each validation
}

const (
	// burstWindow is the length of the window in which validations are counted, in milliseconds. maxBurstSessions is the maximum number
	// of sessions tracked per window.
	burstWindow      = 10_000
	maxBurstSessions = 64 << 10
)

// count records a validation. It returns true at most once per session and window: when the session first exceeds the policy's limit.
func (b *burstDetector) count(k sessions.Key, policy *policy, now fsm.Time) bool {
	if policy.onBurst == 0 || policy.Burst == 0 {
		return false
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	if now >= b.begin+burstWindow || now+burstWindow < b.begin {
		b.begin = now
		clear(b.hits)
	}

	n := b.hits[k]
	if n == nil {
		if len(b.hits) >= maxBurstSessions {
			return false
		}
		n = new(uint32)
		b.hits[k] = n
	}

	before := *n
	*n = before + 1
	return before == policy.Burst
}
