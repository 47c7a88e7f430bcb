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
	// poll is how often a node checks whether it has something to deliver.
	poll       = time.Second
	maxBackoff = 5 * time.Minute
	// batch is the approximate number of changes that are delivered before the position is checkpointed.
	batch = 64
	// eventBytes is the encoded size at which an event is full.
	eventBytes = 32 << 10
)

var errDeleted = errors.New("the webhook was deleted")

// supervise is the leader job of the catalog's leader. It runs one goroutine per webhook.
func (s *Service) supervise(ctx context.Context, _ uint32, _ serve.Replica) {
	workers := make(map[uint64]context.CancelFunc)
	for sleep.For(ctx, sleep.UntilTick(poll)) == nil {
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
				s.running.Go(func() { s.work(ctx, w.Name, w.Value.Id) })
			}
		}
	}
}

// work delivers to one webhook until ctx ends or the webhook is deleted.
func (s *Service) work(ctx context.Context, name string, id uint64) {
	dropBefore, err := serve.AwaitDeliveries(ctx, s.env.Node, flags.TypeID)
	if err != nil {
		return
	}

	var retryAt time.Time
	for backoff := poll; ; {
		stored, found := s.settings.Get(name)
		if !found || stored.Value.Id != id {
			return
		}

		// Replacing a webhook clears its error, which ends the backoff.
		due := stored.Value.Webhook.Error == "" || !time.Now().Before(retryAt)
		if due && !stored.Value.Webhook.Paused {
			if s.round(ctx, name, stored.Value, dropBefore) {
				backoff = poll
			} else {
				retryAt = time.Now().Add(backoff)
				backoff = min(2*backoff, maxBackoff)
			}
		}

		if sleep.For(ctx, poll) != nil {
			return
		}
	}
}

// round delivers one batch for each environment, stores the new positions and the error, and reports whether it all succeeded.
func (s *Service) round(ctx context.Context, name string, w *pb.StoredWebhook, dropBefore fsm.Time) bool {
	var moved []backlog
	var failure string
	for _, b := range s.backlogs(w) {
		before := b.delivered
		err := s.deliver(ctx, w, &b, dropBefore)
		if b.delivered > before {
			moved = append(moved, b)
		}

		if err != nil {
			failure = strings.ToValidUTF8(fmt.Sprintf("%.256s", err), "?")
			break
		}
	}

	// Write to the catalog only after progress or a change of state, so that a dead receiver causes a single write.
	unchanged := len(moved) == 0 && (failure == "") == (w.Webhook.Error == "")
	if ctx.Err() != nil || unchanged {
		return failure == ""
	}
	if failure != "" {
		s.env.Log.Warn("cannot deliver to a flag webhook; retrying", "webhook", name, "error", failure)
	}

	err := s.change(ctx, name, func(current *pb.StoredWebhook) error {
		if current.Id != w.Id {
			return errDeleted
		}

		for _, b := range moved {
			advance(current, b.id.Env, b.delivered)
		}

		if current.Webhook.Url == w.Webhook.Url {
			current.Webhook.Error = failure
		}
		return nil
	})

	return err == nil && failure == ""
}

// deliver sends a batch of a backlog, and advances b.delivered past each revision that has arrived completely.
// It skips the revisions from before dropBefore.
func (s *Service) deliver(ctx context.Context, w *pb.StoredWebhook, b *backlog, dropBefore fsm.Time) error {
	key, err := s.env.Cipher.Decrypt(w.SealedSecret, secretPlace(w))
	if err != nil {
		return fmt.Errorf("read the secret: %w", err)
	}
	changes, err := s.flags.Changes(b.id, b.delivered, batch)
	if err != nil {
		return fmt.Errorf("read the history: %w", err)
	}
	if len(changes) == 0 { // the history no longer has them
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

// nextEvent returns an event with the first revision of changes, or with the first part of it.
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
