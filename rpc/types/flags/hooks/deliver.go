package hooks

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	// pollInterval is how often a node checks for changes to deliver. It is also the initial backoff after a failure.
	pollInterval = time.Second
	maxBackoff   = 5 * time.Minute
	// batchSize is the approximate number of changes that are delivered between checkpoints.
	batchSize = 64
	// eventBytes is the approximate maximum encoded size of a webhook event. A larger revision is split into several events.
	eventBytes = 32 << 10
)

var errDeleted = errors.New("the webhook was deleted")

// supervise is a leader job that runs on the catalog's leader. It keeps one worker goroutine running per webhook.
func (s *Service) supervise(ctx context.Context, _ uint32, _ serve.Replica) {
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
				s.running.Go(func() { s.runWorker(ctx, w.Name, w.Value.Id) })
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

	var retryAt time.Time
	for backoff := pollInterval; ; {
		stored, found := s.settings.Get(name)
		if !found || stored.Value.Id != id {
			return
		}

		// Replacing a webhook clears its error, which ends the backoff.
		due := stored.Value.Webhook.Error == "" || !time.Now().Before(retryAt)
		if due && !stored.Value.Webhook.Paused {
			if s.deliverRound(ctx, name, stored.Value, dropBefore) {
				backoff = pollInterval
			} else {
				retryAt = time.Now().Add(backoff)
				backoff = min(2*backoff, maxBackoff)
			}
		}

		if sleep.For(ctx, pollInterval) != nil {
			return
		}
	}
}

// deliverRound delivers one batch per environment, and then checkpoints the delivered revisions and any error in the webhook's
// record. It reports whether the deliveries and the checkpoint succeeded.
func (s *Service) deliverRound(ctx context.Context, name string, w *pb.StoredWebhook, dropBefore fsm.Time) bool {
	var advanced []backlog
	var failure string
	for _, b := range s.backlogs(w) {
		before := b.delivered
		err := s.deliver(ctx, w, &b, dropBefore)
		if b.delivered > before {
			advanced = append(advanced, b)
		}

		if err != nil {
			failure = strings.ToValidUTF8(fmt.Sprintf("%.256s", err), "?")
			break
		}
	}

	// Write to the catalog only if something was delivered, or if deliveries began or stopped failing. An unreachable receiver thus
	// causes a single write instead of one per retry.
	unchanged := len(advanced) == 0 && (failure == "") == (w.Webhook.Error == "")
	if ctx.Err() != nil || unchanged {
		return failure == ""
	}
	if failure != "" {
		s.env.Log.Warn("cannot deliver to a flag webhook; retrying", "webhook", name, "error", failure)
	}

	err := s.updateRecord(ctx, name, func(current *pb.StoredWebhook) error {
		if current.Id != w.Id {
			return errDeleted
		}

		for _, b := range advanced {
			advanceCheckpoint(current, b.id.Env, b.delivered)
		}

		// If the URL was replaced during this round, the result applies to the old URL and is not recorded.
		if current.Webhook.Url == w.Webhook.Url {
			current.Webhook.Error = failure
		}
		return nil
	})

	return err == nil && failure == ""
}

// deliver sends one batch of a backlog, and advances b.delivered past each revision that was delivered completely. It skips
// the revisions that were written before dropBefore.
func (s *Service) deliver(ctx context.Context, w *pb.StoredWebhook, b *backlog, dropBefore fsm.Time) error {
	key, err := s.env.Cipher.Decrypt(w.SealedSecret, secretContext(w))
	if err != nil {
		return fmt.Errorf("read the secret: %w", err)
	}

	changes, err := s.flags.Changes(b.id, b.delivered, batchSize)
	if err != nil {
		return fmt.Errorf("read the history: %w", err)
	}

	if len(changes) == 0 { // the undelivered revisions have been trimmed from the history
		b.delivered = b.latest
	}
	for len(changes) > 0 && changes[0].At.AsTime().UnixMilli() < int64(dropBefore) {
		b.delivered = changes[0].Revision
		changes = changes[1:]
	}

	for len(changes) > 0 {
		event := nextEvent(b.id, changes)
		body, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(event)
		if err != nil {
			return err
		}

		// The message ID is deterministic, so that receivers can deduplicate redeliveries.
		first := changes[0]
		id := sha256.Sum256(fmt.Appendln(nil, w.Id, b.id.Env, first.Revision, first.Kind, first.Key))
		if err := s.client.Send(ctx, w.Webhook.Url, key, fmt.Sprintf("msg_%x", id[:16]), body); err != nil {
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
