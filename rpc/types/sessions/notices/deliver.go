package notices

import (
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
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// checkInterval is how often a node checks for leadership and settings changes.
	checkInterval = time.Second
	// The retry backoff doubles from minBackoff to maxBackoff.
	minBackoff = time.Second
	maxBackoff = time.Minute
	// maxInFlight is the maximum number of requests in flight for one queue of an outbox (first attempts or retries).
	maxInFlight = 8
)

// signal wakes a goroutine. It must have capacity 1, so that notifications coalesce and never block.
type signal chan struct{}

func (s signal) notify() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// supervise delivers the notices of the shards that this node leads.
func (s *service) supervise(ctx context.Context) {
	s.awaitSettings(ctx)
	if sleep.For(ctx, checkInterval) != nil { // no hurry: PutReceiver itself sends the first receiver to the shards
		return
	}

	leaderjob.WhileLeading(ctx, s.Node, leaderjob.Options{Interval: checkInterval}, func(ctx context.Context, shard uint32, replica serve.Replica) {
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

// awaitSettings waits until the catalog has receiver settings, so that a cluster that never had a receiver does not poll. It
// reads the catalog itself, because s.settings may learn of a change later.
func (s *service) awaitSettings(ctx context.Context) {
	changed := make(signal, 1)
	defer s.Node.WatchCatalog(changed.notify)()

	for {
		view := s.Node.CatalogView()
		revision, err := catalog.SettingsRevision(catalog.View(view), Settings.Name)
		_ = view.Close()
		if err != nil || revision != 0 {
			return
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// deliverShard updates the shard's subscriptions, then delivers its notices until ctx is canceled.
func (s *service) deliverShard(ctx context.Context, shard uint32, replica serve.Replica, all *pb.NoticeSettings) {
	for s.subscribe(ctx, shard, all) != nil {
		if sleep.For(ctx, minBackoff) != nil {
			return
		}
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

		c := &deliveryWorker{service: s, shard: shard, version: all.Version, receiver: r, failed: make(signal, 1), dropBefore: dropBefore}
		if c.send = s.webhookSender(r); r.Receiver.Protocol == protocolOIDC {
			c.send = s.tokenSender(r.Receiver, all.SealedKey)
		}

		running.Go(func() { c.deliverFresh(ctx, replica) })
		running.Go(func() { c.deliverRetries(ctx) })
	}
	running.Wait()
}

// sender sends a notice in the protocol of its receiver.
type sender func(ctx context.Context, id string, at time.Time, e Ended) error

func (s *service) webhookSender(r *pb.StoredReceiver) sender {
	return func(ctx context.Context, id string, at time.Time, e Ended) error {
		key, err := s.Cipher.Decrypt(r.SealedSecret, secretContext(r.Receiver.Name))
		if err != nil {
			return fmt.Errorf("read the secret: %w", err)
		}

		body, err := json.Marshal(map[string]any{"type": "session.ended", "timestamp": at, "data": e})
		if err != nil {
			return err
		}
		return s.client.Send(ctx, r.Receiver.Url, key, id, body)
	}
}

// deliveryWorker delivers the notices of one outbox, that is, from one shard to one receiver.
type deliveryWorker struct {
	*service
	shard    uint32
	version  uint64 // version of the settings that the worker was started with
	receiver *pb.StoredReceiver
	send     sender
	failed   signal // wakes deliverRetries after a failed first attempt

	dropBefore fsm.Time // older notices are discarded; see serve.AwaitDeliveries
}

// deliverFresh makes the first attempt for each notice.
func (c *deliveryWorker) deliverFresh(ctx context.Context, replica serve.Replica) {
	ended := make(signal, 1)
	defer replica.Watch(func(_ uint64, _ fsm.Time, events []fsm.Event) {
		if len(events) == 0 || slices.ContainsFunc(events, sessions.IsEnd) {
			ended.notify()
		}
	})()

	for ctx.Err() == nil {
		switch attempts, err := c.attempt(ctx, false); {
		case err != nil:
			waitForSignal(ctx, nil, minBackoff)
		case len(attempts.Outcomes) == 0:
			waitForSignal(ctx, ended, maxBackoff)
		case attempts.Error != "":
			c.failed.notify()
		}
	}
}

// deliverRetries retries failed notices, with exponential backoff while none of them succeeds.
func (c *deliveryWorker) deliverRetries(ctx context.Context) {
	for backoff := minBackoff; sleep.For(ctx, backoff) == nil; {
		switch attempts, err := c.attempt(ctx, true); {
		case err != nil:
			backoff = max(backoff, minBackoff)
		case len(attempts.Outcomes) == 0:
			waitForSignal(ctx, c.failed, maxBackoff) // also poll, because failures under a former leader are not signaled
			backoff = minBackoff
		case attempts.Error == "" || slices.Contains(attempts.Outcomes, pb.Attempts_DELIVERED):
			backoff = 0
		default:
			if backoff < maxBackoff && 2*backoff >= maxBackoff { // log once per outage, when the backoff reaches its maximum
				c.Log.Warn("cannot deliver back-channel logouts; see holdfast session receiver list", "receiver", c.receiver.Receiver.Name, "shard", c.shard)
			}
			backoff = min(max(2*backoff, minBackoff), maxBackoff)
		}
	}
}

// waitForSignal blocks until wake fires, timeout passes or ctx is canceled. wake may be nil.
func waitForSignal(ctx context.Context, wake signal, timeout time.Duration) {
	select {
	case <-wake:
	case <-time.After(timeout):
	case <-ctx.Done():
	}
}

var errOutdated = errors.New("the receivers have changed")

// attempt sends one batch from the head of the fresh or retry queue, and records the outcomes in the shard. If recording fails, the
// notices stay queued and are sent again.
func (c *deliveryWorker) attempt(ctx context.Context, retries bool) (*pb.Attempts, error) {
	attempts := &pb.Attempts{Queue: &pb.QueueName{Receiver: c.receiver.Id, Retries: retries}}
	batch := &pb.NoticeBatch{}
	if err := c.call(ctx, c.shard, sessions.OpNotices, attempts.Queue, batch); err != nil || len(batch.Notices) == 0 {
		return attempts, err
	}
	if c.current().GetVersion() != c.version {
		return nil, errOutdated
	}

	attempts.First = batch.First
	attempts.Outcomes = make([]pb.Attempts_Outcome, len(batch.Notices))
	var requests errgroup.Group
	requests.SetLimit(maxInFlight)

	for i, n := range batch.Notices {
		requests.Go(func() (err error) {
			attempts.Outcomes[i], err = c.deliver(ctx, n)
			return err
		})
	}

	if err := requests.Wait(); err != nil {
		attempts.Error = strings.ToValidUTF8(fmt.Sprintf("%.200s", err), "?")
	}
	if err := ctx.Err(); err != nil {
		return nil, err // canceled: do not record this as a failure of the receiver
	}
	return attempts, c.call(ctx, c.shard, sessions.OpAttempts, attempts, &pb.None{})
}

func (c *deliveryWorker) deliver(ctx context.Context, n *pb.Notice) (pb.Attempts_Outcome, error) {
	if n.AtMs < int64(c.dropBefore) {
		return pb.Attempts_FILTERED, nil
	}

	e, err := c.describe(n)
	if err != nil {
		return pb.Attempts_FAILED, fmt.Errorf("read the session: %w", err)
	}
	if wantService := c.receiver.Receiver.Service; e.SessionID == "" || (wantService != "" && wantService != e.Service) { // filtered here, because the service name is encrypted in the shard
		return pb.Attempts_FILTERED, nil
	}
	// A session ends only once, so its id identifies the notice.
	if err := c.send(ctx, "end_"+e.SessionID, time.UnixMilli(n.AtMs).UTC(), e); err != nil {
		return pb.Attempts_FAILED, err
	}
	return pb.Attempts_DELIVERED, nil
}
