package hooks

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	// pollInterval is how often a node checks for changes to deliver.
	pollInterval = time.Second
	// batchSize is the approximate number of changes that are delivered between checkpoints.
	batchSize = 64
	// eventBytes is the approximate maximum encoded size of a webhook event. A larger revision is split into several events.
	eventBytes = 32 << 10
)

var errDeleted = errors.New("the webhook was deleted")

// supervise is a leader job that runs on the catalog's leader. It keeps one worker goroutine running per webhook.
func (s *Service) supervise(ctx context.Context, _ uint32, _ serve.Replica) {
	var running sync.WaitGroup
	defer running.Wait()

	leaderjob.Idle(ctx)
	workers := make(map[uint64]context.CancelFunc)
	for sleep.For(ctx, sleep.UntilTick(pollInterval)) == nil {
		all := s.settings.All()
		if len(all) > 0 && !s.flags.Ready() {
			all = nil
		}

		for id, stop := range workers {
			if !slices.ContainsFunc(all, func(w serve.Setting[*pb.StoredWebhook]) bool { return w.Value.Id == id }) {
				stop()
				delete(workers, id)
			}
		}

		for _, w := range all {
			if workers[w.Value.Id] == nil {
				ctx, stop := context.WithCancel(ctx)
				workers[w.Value.Id] = stop
				running.Go(func() { s.runWorker(ctx, w.Name, w.Value.Id) })
			}
		}
	}
}

// runWorker delivers changes to one webhook, with exponential backoff, until ctx is canceled or the webhook is deleted.
func (s *Service) runWorker(ctx context.Context, name string, id uint64) {
	dropBefore, err := serve.AwaitDeliveries(ctx, s.env.Node, flags.TypeID)
	if err != nil {
		return
	}

	backoff := webhook.Backoff()
	var retryAt time.Time
	var failedRevision uint64
	for {
		stored, found := s.settings.Get(name)
		if !found || stored.Value.Id != id {
			return
		}

		// Replacing a webhook ends the backoff.
		isDue := stored.Revision != failedRevision || !time.Now().Before(retryAt)
		if isDue && !stored.Value.Webhook.Paused {
			if s.deliverRound(ctx, stored, dropBefore) == nil {
				backoff.Reset()
			} else {
				retryAt = time.Now().Add(backoff.Next())
				failedRevision = stored.Revision
			}
		}

		if sleep.For(ctx, pollInterval) != nil {
			return
		}
	}
}

// deliverRound delivers one batch per environment, and then checkpoints the delivered revisions in the webhook's record.
func (s *Service) deliverRound(ctx context.Context, stored serve.Setting[*pb.StoredWebhook], dropBefore fsm.Time) (failure error) {
	w := stored.Value
	endpoint := webhook.Endpoint{
		Name: stored.Name, URL: w.Webhook.Url, Revision: stored.Revision,
		Key: func() ([]byte, error) { return s.env.Cipher.Decrypt(w.SealedSecret, secretContext(w)) },
	}

	var advanced []backlog
	for _, b := range s.backlogs(w) {
		before := b.delivered
		failure = s.deliver(ctx, endpoint, w.Id, &b, dropBefore)
		if b.delivered > before {
			advanced = append(advanced, b)
		}
		if failure != nil {
			break
		}
	}

	if len(advanced) == 0 {
		return failure
	}

	err := s.updateRecord(ctx, stored.Name, func(current *pb.StoredWebhook) error {
		if current.Id != w.Id {
			return errDeleted
		}

		for _, b := range advanced {
			advanceCheckpoint(current, b.id.Env, b.delivered)
		}
		current.Webhook.Error = "" // older nodes store and show this field
		return nil
	})
	return errors.Join(failure, err)
}

// deliver sends one batch of a backlog, and advances b.delivered past each revision that was delivered completely. It skips
// the revisions that were written before dropBefore, and stops without an error if the circuit breaker is open.
func (s *Service) deliver(ctx context.Context, endpoint webhook.Endpoint, webhookID uint64, b *backlog, dropBefore fsm.Time) error {
	changes, err := s.flags.Changes(b.id, b.delivered, batchSize)
	if err != nil {
		s.env.Log.Warn("cannot read the history for a flag webhook; will retry", "webhook", endpoint.Name, "error", err)
		return err
	}

	if len(changes) == 0 { // the undelivered revisions have been trimmed from the history
		b.delivered = b.latest
	}
	for len(changes) > 0 && changes[0].At.AsTime().UnixMilli() < int64(dropBefore) {
		b.delivered = changes[0].Revision
		changes = changes[1:]
	}

	for len(changes) > 0 && s.sender.Admit(endpoint, false) == 0 {
		event := nextEvent(b.id, changes)
		body, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(event)
		if err != nil {
			return err
		}

		// The message ID is deterministic, so that receivers can deduplicate redeliveries.
		first := changes[0]
		id := sha256.Sum256(fmt.Appendln(nil, webhookID, b.id.Env, first.Revision, first.Kind, first.Key))
		if _, err := s.sender.Send(ctx, endpoint, webhook.Message{ID: fmt.Sprintf("msg_%x", id[:16]), Body: body}); err != nil {
			return err
		}
		if !event.Data.More {
			b.delivered = first.Revision
		}
		changes = changes[len(event.Data.Changes):]
	}
	return nil
}

// nextEvent returns an event with the leading changes that share a revision. If they exceed eventBytes, it includes only a
// prefix of them and sets More.
func nextEvent(id store.ID, changes []*pb.Change) *pb.WebhookEvent {
	data := &pb.ChangedFlags{Project: id.Project, Env: id.Env, Revision: changes[0].Revision}
	size := 0
	for _, c := range changes {
		if c.Revision != data.Revision {
			break
		}
		if data.More = size >= eventBytes; data.More {
			break
		}

		data.Changes = append(data.Changes, c)
		size += proto.Size(c)
	}
	return &pb.WebhookEvent{Type: "flags.changed", Timestamp: changes[0].At, Data: data}
}
