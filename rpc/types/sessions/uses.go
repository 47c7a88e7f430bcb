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

// uses collects uses of sessions and suspicious signs, and sends them to the shards in batches. A use is only sent if
// the last stored use is older than a part of the idle timeout, so that not every validation causes a write. Because of
// that, a session can end early by this part of its idle timeout, but never late. Each shard has its own sender, so
// that a shard without a leader does not delay the others.
type uses struct {
	node     serve.Node
	log      *slog.Logger
	policies *policies

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup

	mu     sync.Mutex
	shards map[uint32]*shardUses
	closed bool

	burst  bursts
	places places
	recent recentSigns
	signs  *prometheus.CounterVec
}

// shardUses has the notes for a shard that are not sent yet.
type shardUses struct {
	notes
	sending bool
}

// notes has the commands of a batch, at most one of each kind for a session.
type notes struct {
	uses   map[sessions.Key]fsm.Time
	marks  map[sessions.Key]sessions.MarkRequest
	amends map[sessions.Key]sessions.AmendRequest
}

func newNotes() notes {
	return notes{make(map[sessions.Key]fsm.Time), make(map[sessions.Key]sessions.MarkRequest), make(map[sessions.Key]sessions.AmendRequest)}
}

const (
	// A stored use may be idle timeout / useParts old, but at least useDueMin and at most useDueMax milliseconds. It is
	// never older than idle timeout / useLeast.
	useParts  = 16
	useLeast  = 4
	useDueMin = 1000
	useDueMax = 60_000
	// usePause is the time between two batches.
	usePause = 250 * time.Millisecond
	// maxUses is the maximum number of notes of each kind that wait for a shard. Others are dropped, and noted again
	// with the next use of the session.
	maxUses = 64 << 10
)

func newUses(n serve.Node, policies *policies, log *slog.Logger) *uses {
	u := &uses{node: n, log: log, policies: policies, shards: make(map[uint32]*shardUses)}
	u.signs = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "holdfast_sessions_suspicious_total", Help: "Risk signals for stolen sessions that this node has seen.",
	}, []string{"sign"})
	for _, name := range signNames {
		if name != "" {
			u.signs.WithLabelValues(name)
		}
	}

	u.burst.hits = make(map[sessions.Key]*uint32)
	u.places.away = make(map[sessions.Key]place)
	u.ctx, u.stop = context.WithCancel(context.Background())
	n.HandleGather(topicSigns, u.recent.report)
	return u
}

// useDue returns how old the stored use of a session may be, in milliseconds.
func useDue(idle fsm.Millis) fsm.Millis {
	return min(max(idle/useParts, useDueMin), useDueMax, idle/useLeast)
}

// note records that a session was used.
func (u *uses) note(i *sessions.Info, now fsm.Time) {
	policy := u.policies.of(i.Kind)
	if u.burst.count(i.Session, policy, now) && !(i.Flagged && policy.onBurst == sessions.Flag) {
		u.mark(sessions.MarkRequest{Session: i.Session, Sign: sessions.Burst, Act: policy.onBurst})
	}
	u.extend(i, now)
}

// extend restarts the idle timeout of a session.
func (u *uses) extend(i *sessions.Info, now fsm.Time) {
	if i.Idle == 0 || now < i.Seen+fsm.Time(useDue(i.Idle)) {
		return
	}

	u.wait(i.Session, func(w *shardUses) {
		if len(w.uses) < maxUses && w.uses[i.Session] < now {
			w.uses[i.Session] = now
		}
	})
}

// mark records a suspicious sign. If there are several for a session, it keeps the one with the strongest reaction. If
// the reactions are the same, TwoNetworks replaces NetworkChanged.
func (u *uses) mark(q sessions.MarkRequest) {
	u.signs.WithLabelValues(signNames[q.Sign]).Inc()
	u.recent.add(q, u.node.Now(serve.CatalogGroup))

	u.wait(q.Session, func(w *shardUses) {
		if old, waits := w.marks[q.Session]; len(w.marks) < maxUses &&
			(!waits || q.Act > old.Act || (q.Act == old.Act && q.Sign == sessions.TwoNetworks && old.Sign == sessions.NetworkChanged)) {
			w.marks[q.Session] = q
		}
	})
}

// amend records a change of a session's profile.
func (u *uses) amend(q sessions.AmendRequest) {
	u.wait(q.Session, func(w *shardUses) {
		if len(w.amends) < maxUses {
			w.amends[q.Session] = q
		}
	})
}

// wait calls put with the notes of the session's shard, and starts the shard's sender if needed.
func (u *uses) wait(k sessions.Key, put func(*shardUses)) {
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
		w = &shardUses{notes: newNotes()}
		u.shards[group] = w
	}

	put(w)
	if !w.sending {
		w.sending = true
		u.work.Go(func() { u.send(group, w) })
	}
}

// send sends the notes of a shard until none are left. Lost notes are recorded again with the next use of the session.
func (u *uses) send(group uint32, w *shardUses) {
	for {
		if sleep.For(u.ctx, usePause) != nil {
			return
		}

		u.mu.Lock()
		noted := w.notes
		w.notes = newNotes()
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

// store executes the commands for the notes of a shard, which may have split since they were taken. Marks come after
// amendments, because the profile in a mark must win.
func (u *uses) store(group uint32, n notes) error {
	var calls []fsm.Call
	for _, q := range n.amends {
		calls = append(calls, call(sessions.OpAmend, &q))
	}

	for _, q := range n.marks {
		calls = append(calls, call(sessions.OpMark, &q))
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
func (u *uses) touch(ctx context.Context, shard uint32, list []sessions.Use) error {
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

func (u *uses) do(ctx context.Context, shard uint32, calls ...fsm.Call) (fsm.FrameOutcome, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return u.node.Do(ctx, shard, calls)
}

func (u *uses) close() {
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

// count counts a validation. It returns true if this one exceeds the limit of the policy, so only once in a window.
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
