// Package sender runs on shard leaders. It fans jobs out into notifications, and sends the deliveries that are due. The state machine
// validates every command from the sender, so a deposed leader can do no harm.
package sender

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/message"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/provider"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

// leadershipCheckInterval is how often the node checks which shards it leads.
const leadershipCheckInterval = 250 * time.Millisecond

// Config is what a Sender needs from its node.
type Config struct {
	Node      serve.Node
	Log       *slog.Logger
	Templates *shards.Templates
	Providers *provider.Set
	Tickets   *tickets.Signer
	Zones     *walltime.Zones
	// InboxChanged is called when an inbox has changed, and with "" when any inbox may have. It must not block.
	InboxChanged func(user string)
}

// Sender sends notifications for the shards that its node leads. It starts no goroutines until notifications are first used.
type Sender struct {
	Config
	metrics metrics
	// leadCtx is cancelled when the node starts to shut down. In-flight attempts continue until sendCtx is cancelled.
	leadCtx, sendCtx context.Context
	cancelLead       context.CancelFunc
	wg               sync.WaitGroup

	mu      sync.Mutex
	running map[uint64]bool // the attempts that this node has not reported yet
}

// Start returns a Sender, which runs until env.Table is closed.
func Start(env serve.Env, c Config) *Sender {
	s := &Sender{Config: c, metrics: newMetrics(env), running: make(map[uint64]bool)}
	sendCtx, cancelSend := context.WithCancel(context.Background())
	s.sendCtx = sendCtx
	s.leadCtx, s.cancelLead = context.WithCancel(sendCtx)

	stopJobs := leaderjob.Start(s.leadCtx, c.Node, tickets.Settings.Name, leadershipCheckInterval, s.lead)
	env.OnClose(func() {
		cancelSend()
		stopJobs()
		s.wg.Wait()
	})
	return s
}

// leaveTimeout is how long a node that shuts down waits for the outcomes of its attempts. Attempts that are still running after
// that are recorded as unknown by the next leader.
const leaveTimeout = 3 * time.Second

// Leave stops starting new attempts, and waits up to leaveTimeout for those in flight.
func (s *Sender) Leave(ctx context.Context) {
	s.cancelLead()
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	_ = sleep.Until(ctx, 10*time.Millisecond, func() bool { return s.runningCount() == 0 }) // see leaveTimeout
}

func (s *Sender) runningCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.running)
}

func (s *Sender) isRunning(attempt uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.running[attempt]
}

// newAttempt returns a random attempt id, which counts as running until release is called.
func (s *Sender) newAttempt() (attempt uint64, release func()) {
	attempt = rand.Uint64() | 1 // must be nonzero, because 0 means no attempt
	s.mu.Lock()
	defer s.mu.Unlock()

	s.running[attempt] = true
	return attempt, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.running, attempt)
	}
}

// term holds the sender's state for one shard, for as long as the shard's leader and slot range stay the same. It is not a Raft term.
type term struct {
	*Sender
	replica   serve.Replica
	workQueue *leaderjob.Queue // schedules the reads; its keys are queue names
	// catalogCaughtUp is true once this node has applied all catalog changes from before the term.
	catalogCaughtUp atomic.Bool
	// dropBefore is the cutoff time that the operator set after a restore, or 0. Deliveries that were due before it are dropped; see
	// shouldDrop.
	dropBefore atomic.Int64

	// unavailableUntil maps the id of a shard to the time.Time until which its part of the suppression list is not read.
	unavailableUntil sync.Map

	cursorsMu sync.Mutex
	cursors   map[string]*queueCursor
}

func (s *Sender) lead(ctx context.Context, _ uint32, r serve.Replica) {
	for ctx.Err() == nil {
		s.runTerm(ctx, r)
	}
}

// The keys of the two tasks that run once at the start of a term. The NUL keeps them distinct from queue names.
const listQueuesKey, awaitCatalogKey = "\x00lanes", "\x00catalog"

// runTerm processes a shard's queues until ctx is cancelled or state machine events are missed, as in a split.
func (s *Sender) runTerm(ctx context.Context, r serve.Replica) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	t := &term{Sender: s, replica: r, cursors: make(map[string]*queueCursor)}
	t.workQueue = leaderjob.NewQueue(ctx, t.processKey)

	// After missed events, the cursors must be rebuilt in a new term.
	stop := leaderjob.WatchEvents(r, pb.TypeID, cancel, t.handleEvent)
	defer stop()

	// Long polls may have missed events before the term, and must move to the next leader after it.
	s.InboxChanged("")
	defer s.InboxChanged("")

	t.workQueue.Add(listQueuesKey)
	t.workQueue.Add(awaitCatalogKey)
	t.workQueue.Wait()
}

// handleEvent handles a state machine event: a new queue entry or a change to an inbox.
func (t *term) handleEvent(event []byte) {
	if queue, due, ok := machine.ParseQueueEvent(event); ok {
		t.wake(queue, due)
	} else if user, ok := machine.ParseInboxEvent(event); ok {
		t.InboxChanged(user)
	}
}

// processKey runs the task for one key of the work queue, and returns the delay until it should run again.
func (t *term) processKey(ctx context.Context, key string) (time.Duration, error) {
	switch key {
	case listQueuesKey:
		found, err := query[state.Lanes](ctx, t, machine.OpQueues, &state.Empty{})
		for _, queue := range found.GetLanes() {
			t.wake(queue, 0)
		}
		return leaderjob.NoRequeue, err
	case awaitCatalogKey:
		return leaderjob.NoRequeue, t.catchUpWithCatalog(ctx)
	}
	return t.processQueue(ctx, key)
}

// catchUpWithCatalog waits until this node's copy of the catalog is up to date, so that a node that has just started does not skip
// deliveries because it has not yet learned about their provider.
func (t *term) catchUpWithCatalog(ctx context.Context) error {
	if err := serve.AwaitCatalog(ctx, t.Node); err != nil {
		return err
	}
	t.catalogCaughtUp.Store(true)
	return nil
}

// query runs a query on the term's replica. It fails if the replica is no longer the leader.
func query[R any, P message.Pointer[R]](ctx context.Context, t *term, op uint8, req proto.Message) (P, error) {
	return calls.QueryReplica[R, P](ctx, t.replica, shards.Call(op, req))
}

func (t *term) now() int64 { return int64(t.replica.Now()) }
