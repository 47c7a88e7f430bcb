// Package sender runs on shard leaders. It fans jobs out into notifications, and sends the deliveries that are due. The state
// machine validates every step, so a deposed leader can do no harm.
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
	"github.com/holdfastdb/holdfast/fsm"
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

// leadershipCheck is how often the node checks which shards it leads.
const leadershipCheck = 250 * time.Millisecond

// Config is what a Sender needs from its node.
type Config struct {
	Node      serve.Node
	Log       *slog.Logger
	Templates *shards.Templates
	Providers *provider.Set
	Tickets   *tickets.Signer
	Zones     *walltime.Zones
	// InboxChanged is called when an inbox has a new item, and with "" when any inbox may have one. It must not block.
	InboxChanged func(user string)
}

// Sender sends notifications for the shards that its node leads. It starts no goroutines until notifications are first used.
type Sender struct {
	Config
	metrics   metrics
	stopWatch func()
	// leading is cancelled when the node starts to shut down. In-flight attempts continue until sending is cancelled.
	leading, sending         context.Context
	stopLeading, stopSending context.CancelFunc
	work                     sync.WaitGroup

	mu      sync.Mutex
	running map[uint64]bool // the attempts that this node has not reported yet
}

// Start returns a Sender. The caller must call Close.
func Start(c Config) *Sender {
	s := &Sender{Config: c, metrics: newMetrics(), running: make(map[uint64]bool)}
	s.sending, s.stopSending = context.WithCancel(context.Background())

	s.leading, s.stopLeading = context.WithCancel(s.sending)
	s.stopWatch = leaderjob.WhenUsed(c.Node, tickets.Settings.Name, func() {
		s.work.Go(func() {
			leaderjob.WhileLeading(s.leading, s.Node, leaderjob.Options{Interval: leadershipCheck}, s.lead)
		})
	})
	return s
}

// leaveTime is how long a node that shuts down waits for the outcomes of its attempts. The others become unknown.
const leaveTime = 3 * time.Second

// Leave stops starting new attempts, and waits up to leaveTime for those in flight.
func (s *Sender) Leave(ctx context.Context) {
	s.stopLeading()
	ctx, cancel := context.WithTimeout(ctx, leaveTime)
	defer cancel()
	for s.attempts() > 0 && sleep.For(ctx, 10*time.Millisecond) == nil {
	}
}

// Close cancels all work and waits for it to stop.
func (s *Sender) Close() {
	s.stopWatch()
	s.stopSending()
	s.work.Wait()
}

func (s *Sender) attempts() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.running)
}

func (s *Sender) isRunning(attempt uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.running[attempt]
}

// newAttempt returns a random attempt id, which counts as running until end is called.
func (s *Sender) newAttempt() (attempt uint64, end func()) {
	attempt = rand.Uint64() | 1 // 0 means none
	s.mu.Lock()
	defer s.mu.Unlock()

	s.running[attempt] = true
	return attempt, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.running, attempt)
	}
}

// term holds the sender's state for one shard, for as long as the shard's leader and slots stay the same.
type term struct {
	*Sender
	replica serve.Replica
	queue   *leaderjob.Queue // of lanes
	// knowsProviders is true once this node has applied all catalog changes from before the term.
	knowsProviders atomic.Bool
	// dropBefore is the result of serve.AwaitDeliveries.
	dropBefore atomic.Int64

	lanesMu sync.Mutex
	lanes   map[string]*lane
}

func (s *Sender) lead(ctx context.Context, _ uint32, r serve.Replica) {
	for ctx.Err() == nil {
		s.runTerm(ctx, r)
	}
}

// The keys in a term's work queue that are not lane names.
const findLanes, readCatalog = "\x00lanes", "\x00catalog"

// runTerm works until ctx ends or events are missed, as in a split.
func (s *Sender) runTerm(ctx context.Context, r serve.Replica) {
	ctx, missed := context.WithCancel(ctx)
	defer missed()

	t := &term{Sender: s, replica: r, lanes: make(map[string]*lane)}
	t.queue = leaderjob.NewQueue(ctx, t.workOn)

	stop := r.Watch(func(_ uint64, _ fsm.Time, events []fsm.Event) {
		if len(events) == 0 {
			missed()
		}

		for _, e := range events {
			if e.Type == pb.TypeID {
				t.observe(e.Body)
			}
		}
	})

	defer stop()
	s.InboxChanged("")
	t.queue.Add(findLanes)
	t.queue.Add(readCatalog)
	t.queue.Wait()
}

func (t *term) observe(event []byte) {
	if lane, due, ok := machine.LaneEvent(event); ok {
		t.wake(lane, due)
	} else if user, ok := machine.InboxEvent(event); ok {
		t.InboxChanged(user)
	}
}

func (t *term) workOn(ctx context.Context, key string) (time.Duration, error) {
	switch key {
	case findLanes:
		found, err := query[state.Lanes](ctx, t, machine.OpLanes, &state.Empty{})
		for _, lane := range found.GetLanes() {
			t.wake(lane, 0)
		}
		return leaderjob.Done, err
	case readCatalog:
		return leaderjob.Done, t.catchUpWithCatalog(ctx)
	}
	return t.serveLane(ctx, key)
}

// catchUpWithCatalog waits for the catalog, so that a node that has just started does not skip deliveries because it has not yet
// learned about their provider.
func (t *term) catchUpWithCatalog(ctx context.Context) error {
	if err := serve.AwaitCatalog(ctx, t.Node); err != nil {
		return err
	}
	t.knowsProviders.Store(true)
	return nil
}

// query runs a query on the term's replica. It fails if the replica is no longer the leader.
func query[R any, P message.Of[R]](ctx context.Context, t *term, op uint8, req proto.Message) (P, error) {
	return calls.Ask[R, P](ctx, t.replica, shards.Call(op, req))
}

func (t *term) now() int64 { return int64(t.replica.Now()) }
