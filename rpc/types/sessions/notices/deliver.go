package notices

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

const (
	// checkInterval is how often a node checks for leadership and settings changes.
	checkInterval = time.Second
	// idleInterval is how often an empty queue is read without a signal.
	idleInterval = time.Minute
	// maxInFlight is the maximum number of requests in flight for one queue of an outbox (first attempts or retries).
	maxInFlight = 8
)

// awaitSignal blocks until wakeup is signaled or ctx is canceled. It also returns after idleInterval, because failures under a former
// leader are not signaled.
func awaitSignal(ctx context.Context, wakeup sleep.Wakeup) {
	select {
	case <-wakeup:
	case <-time.After(idleInterval):
	case <-ctx.Done():
	}
}

// supervise delivers the notices of the shards that this node leads.
func (s *service) supervise(ctx context.Context) {
	if sleep.For(ctx, checkInterval) != nil { // no hurry: PutReceiver itself sends the first receiver to the shards
		return
	}

	leaderjob.WhileLeading(ctx, s.Node, leaderjob.Options{Interval: checkInterval}, func(ctx context.Context, shard uint32, replica serve.Replica) {
		leaderjob.Idle(ctx)
		for ctx.Err() == nil {
			s.deliverUntilChanged(ctx, shard, replica)
		}
	})
}

// deliverUntilChanged delivers a shard's notices until ctx is canceled or the settings change.
func (s *service) deliverUntilChanged(ctx context.Context, shard uint32, replica serve.Replica) {
	var running sync.WaitGroup
	defer running.Wait()

	ctx, stop := context.WithCancel(ctx)
	defer stop()

	all := s.current()
	if all != nil {
		running.Go(func() { s.deliverShard(ctx, shard, replica, all) })
	}

	for sleep.For(ctx, checkInterval) == nil {
		if s.current().GetVersion() != all.GetVersion() {
			return
		}
	}
}

// deliverShard updates the shard's subscriptions, then delivers its notices until ctx is canceled.
func (s *service) deliverShard(ctx context.Context, shard uint32, replica serve.Replica, all *pb.NoticeSettings) {
	if sleep.Until(ctx, checkInterval, func() bool { return s.subscribe(ctx, shard, all) == nil }) != nil {
		return
	}

	dropBefore, err := serve.AwaitDeliveries(ctx, s.Node, sessions.TypeID)
	if err != nil {
		return
	}

	var running sync.WaitGroup
	for _, r := range all.Receivers {
		if r.Receiver.Paused { // its notices accumulate, up to its backlog limit
			continue
		}

		c := &deliveryWorker{
			service: s, shard: shard, receiver: r, encode: encodeEvent, failed: sleep.NewWakeup(), dropBefore: dropBefore,
			endpoint: webhook.Endpoint{Name: r.Receiver.Name, URL: r.Receiver.Url, Revision: max(r.Id, r.Revision)}, version: all.Version,
		}
		if r.Receiver.Protocol == protocolOIDC {
			c.encode = s.tokenEncoder(r.Receiver, all.SealedKey)
		} else {
			c.endpoint.Key = func() ([]byte, error) { return s.Cipher.Decrypt(r.SealedSecret, secretContext(r.Receiver.Name)) }
		}

		running.Go(func() { c.deliverFresh(ctx, replica) })
		running.Go(func() { c.deliverRetries(ctx) })
	}
	running.Wait()
}

// encoder encodes a notice in the protocol of its receiver. The message has no ID yet.
type encoder func(at time.Time, e Ended) (webhook.Message, error)

func encodeEvent(at time.Time, e Ended) (webhook.Message, error) {
	body, err := json.Marshal(map[string]any{"type": "session.ended", "timestamp": at, "data": e})
	return webhook.Message{Body: body}, err
}

// deliveryWorker delivers the notices of one outbox, that is, from one shard to one receiver.
type deliveryWorker struct {
	*service
	shard    uint32
	version  uint64 // of the settings that the worker was started with
	endpoint webhook.Endpoint
	receiver *pb.StoredReceiver
	encode   encoder
	failed   sleep.Wakeup // wakes deliverRetries after a failed first attempt

	dropBefore fsm.Time // older notices are discarded; see serve.AwaitDeliveries
}

// deliverFresh makes the first attempt for each notice.
func (c *deliveryWorker) deliverFresh(ctx context.Context, replica serve.Replica) {
	ended := sleep.NewWakeup()
	defer replica.Watch(func(_ uint64, _ fsm.Time, events []fsm.Event) {
		if len(events) == 0 || slices.ContainsFunc(events, sessions.IsEnd) {
			ended.Signal()
		}
	})()

	for ctx.Err() == nil {
		switch attempts, err := c.attempt(ctx, false); {
		case err != nil:
			_ = sleep.For(ctx, checkInterval) // the loop ends with ctx
		case len(attempts.Outcomes) == 0:
			awaitSignal(ctx, ended)
		case attempts.Error != "":
			c.failed.Signal()
		}
	}
}

// deliverRetries retries failed notices, with exponential backoff while none of them succeeds.
func (c *deliveryWorker) deliverRetries(ctx context.Context) {
	backoff := webhook.Backoff()
	for delay := backoff.Next(); sleep.For(ctx, delay) == nil; {
		switch attempts, err := c.attempt(ctx, true); {
		case err != nil:
			delay = checkInterval
		case len(attempts.Outcomes) == 0:
			awaitSignal(ctx, c.failed)
			backoff.Reset()
			delay = backoff.Next()
		case attempts.Error == "" || slices.Contains(attempts.Outcomes, pb.Attempts_DELIVERED):
			backoff.Reset()
			delay = 0
		default:
			delay = backoff.Next()
		}
	}
}

var (
	errOutdated = errors.New("the receivers have changed")
	errHeld     = errors.New("the circuit breaker is open")
)

// attempt sends one batch from the head of the fresh or retry queue, and records the outcomes in the shard. If recording fails, the
// notices stay queued and are sent again. The batch ends before the first notice that the circuit breaker holds back.
func (c *deliveryWorker) attempt(ctx context.Context, retries bool) (*pb.Attempts, error) {
	attempts := &pb.Attempts{Queue: &pb.QueueName{Receiver: c.receiver.Id, Retries: retries}}
	batch, err := call[pb.NoticeBatch](ctx, c.Node, c.shard, sessions.OpNotices, attempts.Queue)
	if err != nil || len(batch.Notices) == 0 {
		return attempts, err
	}
	if c.current().GetVersion() != c.version {
		return nil, errOutdated
	}

	attempts.First = batch.First
	outcomes := make([]pb.Attempts_Outcome, len(batch.Notices))
	var requests errgroup.Group
	requests.SetLimit(maxInFlight)

	for i, n := range batch.Notices {
		e, err := c.describe(n)
		if n.AtMs < int64(c.dropBefore) || (err == nil && !c.wants(e)) {
			outcomes[i] = pb.Attempts_FILTERED
			continue
		}

		if wait := c.admit(n, !retries); wait > 0 {
			if i == 0 {
				return nil, cmp.Or(sleep.For(ctx, wait), errHeld)
			}
			outcomes = outcomes[:i]
			break
		}

		outcome := &outcomes[i]
		*outcome = pb.Attempts_FAILED
		requests.Go(func() error {
			if err != nil {
				return fmt.Errorf("read the session: %w", err)
			}
			if err := c.deliver(ctx, n, e); err != nil {
				return err
			}

			*outcome = pb.Attempts_DELIVERED
			return nil
		})
	}

	attempts.Outcomes = outcomes
	if err := requests.Wait(); err != nil {
		attempts.Error = strings.ToValidUTF8(fmt.Sprintf("%.200s", err), "?")
	}
	if err := ctx.Err(); err != nil {
		return nil, err // canceled: do not record this as a failure of the receiver
	}
	_, err = call[pb.None](ctx, c.Node, c.shard, sessions.OpAttempts, attempts)
	return attempts, err
}

// wants reports whether the receiver subscribes to a notice. The shard cannot filter by service, because the name is encrypted there.
func (c *deliveryWorker) wants(e Ended) bool {
	service := c.receiver.Receiver.Service
	return e.SessionID != "" && (service == "" || service == e.Service)
}

// admit is like webhook.Sender.Admit. A notice that is due to be dropped always gets its last attempt, so that the backlog of a dead
// receiver expires.
func (c *deliveryWorker) admit(n *pb.Notice, isFresh bool) time.Duration {
	if c.Node.Now(c.shard) >= fsm.Time(n.AtMs)+sessions.MaxNoticeAge {
		return 0
	}
	return c.sender.Admit(c.endpoint, isFresh)
}

func (c *deliveryWorker) deliver(ctx context.Context, n *pb.Notice, e Ended) error {
	m, err := c.encode(time.UnixMilli(n.AtMs).UTC(), e)
	if err != nil {
		return err
	}

	m.ID = "end_" + e.SessionID // a session ends only once
	_, err = c.sender.Send(ctx, c.endpoint, m)
	return err
}
