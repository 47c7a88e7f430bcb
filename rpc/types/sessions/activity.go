package sessions

import (
	"context"
	"log/slog"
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
	work sync.WaitGroup

	mu     sync.Mutex
	shards map[uint32]*shardBatch
	closed bool

	burst        bursts
	travel       travelDetector
	recent       recentSignals
	signalsTotal *prometheus.CounterVec
}

// shardBatch holds a shard's pending updates.
type shardBatch struct {
	pendingUpdates
	sending bool
}

// pendingUpdates holds the updates of one batch, at most one of each kind per session.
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

func newActivityBatcher(n serve.Node, policies *policies, log *slog.Logger) *activityBatcher {
	u := &activityBatcher{node: n, log: log, policies: policies, shards: make(map[uint32]*shardBatch)}
	u.signalsTotal = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_sessions_suspicious_total", Help: "Risk signals for stolen sessions that this node has seen.",
	}, []string{"sign"})
	for _, name := range signalNames {
		if name != "" {
			u.signalsTotal.WithLabelValues(name)
		}
	}

	u.burst.hits = make(map[sessions.Key]*uint32)
	u.travel.tracked = make(map[sessions.Key]networkHistory)
	u.ctx, u.stop = context.WithCancel(context.Background())
	n.HandleGather(topicRiskSignals, u.recent.report)
	return u
}

// allowedLag returns how far a session's stored activity may lag, in milliseconds.
func allowedLag(idle fsm.Millis) fsm.Millis {
	return min(max(idle/lagDivisor, minLag), maxLag, idle/minLagDivisor)
}

// recordUse records that a session was used.
func (u *activityBatcher) recordUse(i *sessions.Info, now fsm.Time) {
	policy := u.policies.of(i.Kind)
	if u.burst.count(i.Session, policy, now) && !(i.Flagged && policy.onBurst == sessions.Flag) {
		u.mark(sessions.MarkRequest{Session: i.Session, Signal: sessions.Burst, Action: policy.onBurst})
	}
	u.extend(i, now)
}

// extend restarts the idle timeout of a session.
func (u *activityBatcher) extend(i *sessions.Info, now fsm.Time) {
	if i.Idle == 0 || now < i.Seen+fsm.Time(allowedLag(i.Idle)) {
		return
	}

	u.enqueue(i.Session, func(w *shardBatch) {
		if len(w.uses) < maxPending && w.uses[i.Session] < now {
			w.uses[i.Session] = now
		}
	})
}

// mark queues a risk signal. If a session has several, it keeps the one with the strongest action. For equal actions, TwoNetworks
// replaces NetworkChanged.
func (u *activityBatcher) mark(req sessions.MarkRequest) {
	u.signalsTotal.WithLabelValues(signalNames[req.Signal]).Inc()
	u.recent.add(req, u.node.Now(serve.CatalogGroup))

	u.enqueue(req.Session, func(w *shardBatch) {
		if old, waits := w.marks[req.Session]; len(w.marks) < maxPending &&
			(!waits || req.Action > old.Action || (req.Action == old.Action && req.Signal == sessions.TwoNetworks && old.Signal == sessions.NetworkChanged)) {
			w.marks[req.Session] = req
		}
	})
}

// amend records a change of a session's profile.
func (u *activityBatcher) amend(req sessions.AmendRequest) {
	u.enqueue(req.Session, func(w *shardBatch) {
		if len(w.amends) < maxPending {
			w.amends[req.Session] = req
		}
	})
}

// enqueue calls put with the pending updates of the session's shard, and starts the shard's sender if needed.
func (u *activityBatcher) enqueue(k sessions.Key, put func(*shardBatch)) {
	group, err := serve.ShardAt(u.node, k.User.Slot())
	if err != nil {
		return
	}

	u.mu.Lock()
	defer u.mu.Unlock()

	if u.closed {
		return
	}

	w := u.shards[group]
	if w == nil {
		w = &shardBatch{pendingUpdates: newPendingUpdates()}
		u.shards[group] = w
	}

	put(w)
	if !w.sending {
		w.sending = true
		u.work.Go(func() { u.send(group, w) })
	}
}

// send flushes a shard's pending updates until none are left. Lost updates are queued again on the session's next use.
func (u *activityBatcher) send(group uint32, w *shardBatch) {
	for {
		if sleep.For(u.ctx, flushInterval) != nil {
			return
		}

		u.mu.Lock()
		noted := w.pendingUpdates
		w.pendingUpdates = newPendingUpdates()
		if w.sending = len(noted.uses)+len(noted.marks)+len(noted.amends) > 0; !w.sending {
			u.mu.Unlock()
			return
		}

		u.mu.Unlock()

		if err := u.store(group, noted); err != nil {
			u.log.Debug("failed to store uses of sessions", "group", group, "error", err)
		}
	}
}

// maxUseCalls is the maximum number of calls in a batch, so that it is not larger than a frame may be.
const maxUseCalls = 2

// store writes a batch to its shard, which may have split since the batch was collected. Marks come after amendments, because the
// profile in a mark must win.
func (u *activityBatcher) store(group uint32, n pendingUpdates) error {
	var calls []fsm.Call
	for _, req := range n.amends {
		calls = append(calls, call(sessions.OpAmend, &req))
	}

	for _, req := range n.marks {
		calls = append(calls, call(sessions.OpMark, &req))
	}

	for batch := range slices.Chunk(calls, maxUseCalls) {
		if _, err := u.do(u.ctx, group, batch...); err != nil {
			return err
		}
	}

	list := make([]sessions.Use, 0, len(n.uses))
	for k, at := range n.uses {
		list = append(list, sessions.Use{Session: k, At: at})
	}
	return serve.BySlot(u.ctx, u.node, list, sessions.Use.Slot, u.touch)
}

// touch stores uses in a shard. It is idempotent.
func (u *activityBatcher) touch(ctx context.Context, shard uint32, list []sessions.Use) error {
	for batch := range slices.Chunk(list, sessions.MaxTouch) {
		out, err := u.do(ctx, shard, call(sessions.OpTouch, &sessions.TouchRequest{Uses: batch}))
		if err != nil {
			return err
		}
		if _, err := serve.Only(out); err != nil {
			return err
		}
	}
	return nil
}

func (u *activityBatcher) do(ctx context.Context, shard uint32, calls ...fsm.Call) (fsm.FrameOutcome, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return u.node.Do(ctx, shard, calls)
}

func (u *activityBatcher) close() {
	u.mu.Lock()
	u.closed = true
	u.mu.Unlock()
	u.stop()
	u.work.Wait()
}

// bursts counts the validations of each session.
type bursts struct {
	mu    sync.Mutex
	begin fsm.Time
	hits  map[sessions.Key]*uint32 // since begin; pointers avoid a second lookup for each validation
}

const (
	// burstWindow is the length of the window in which validations are counted, in milliseconds. maxHits is the maximum
	// number of sessions that are counted.
	burstWindow = 10_000
	maxHits     = 64 << 10
)

// count counts a validation. It returns true only for the first validation in a window that exceeds the policy's limit.
func (b *bursts) count(k sessions.Key, policy *policy, now fsm.Time) bool {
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
		if len(b.hits) >= maxHits {
			return false
		}
		n = new(uint32)
		b.hits[k] = n
	}

	before := *n
	*n = before + 1
	return before == policy.Burst
}
