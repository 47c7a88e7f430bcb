// Package hooks delivers changes of flags to webhooks, at least once and in order. The catalog's leader reads the changes from
// the history, and checkpoints the last delivered revision of each environment in the webhook's record.
package hooks

import (
	"cmp"
	"context"
	"regexp"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	maxWebhooks = 256
	maxEnvs     = 32
)

var validName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,64}$`)

// Settings is the kind of catalog setting in which webhooks are stored.
var Settings = serve.SettingKind[pb.StoredWebhook, *pb.StoredWebhook]{
	Name:          "flag webhook",
	Validate:      func(w *pb.StoredWebhook) bool { return w.Webhook != nil },
	CallsExternal: func(*pb.StoredWebhook) bool { return true },
}

// Service implements holdfast.flags.v1.FlagWebhooks, and delivers changes.
type Service struct {
	env      serve.Env
	flags    *store.Store
	settings *serve.Settings[pb.StoredWebhook, *pb.StoredWebhook]
	sender   *webhook.Sender
}

// Open starts the service, which runs until env.Table is closed.
func Open(env serve.Env, flags *store.Store) (*Service, error) {
	settings, err := Settings.Open(env)
	if err != nil {
		return nil, err
	}

	s := &Service{env: env, flags: flags, settings: settings, sender: webhook.NewSender(env, "flags")}
	env.Go(func(ctx context.Context) {
		leaderjob.WhileLeading(ctx, env.Node, leaderjob.Options{Catalog: true, Interval: pollInterval}, s.supervise)
	})
	return s, nil
}

// Ops returns the operations.
func (s *Service) Ops() []serve.Op {
	return []serve.Op{
		serve.Handled("PutWebhook", 0, serve.Admin, serve.ConfigChange, s.put).WithAuditDiffInList(pb.FlagWebhooks_ListWebhooks_FullMethodName, "webhooks"),
		serve.Handled("ListWebhooks", 0, serve.Admin, serve.Traffic, s.list),
		serve.Handled("DeleteWebhook", 0, serve.Admin, serve.ConfigChange, s.delete).WithAuditDiffInList(pb.FlagWebhooks_ListWebhooks_FullMethodName, "webhooks"),
	}
}

// secretContext returns the associated data to which package fieldcrypt binds a webhook's encrypted secret. It must not
// change.
func secretContext(w *pb.StoredWebhook) []byte {
	return []byte("flag webhook " + w.Project + "/" + w.Webhook.Name)
}

// updateRecord applies edit to a webhook's record with compare-and-set, and calls edit again after a conflict. If the webhook
// does not exist, edit gets an empty record.
func (s *Service) updateRecord(ctx context.Context, name string, edit func(*pb.StoredWebhook) error) error {
	_, err := s.settings.Update(ctx, name, func(old *pb.StoredWebhook) (*pb.StoredWebhook, error) {
		w := cmp.Or(proto.CloneOf(old), &pb.StoredWebhook{})
		return w, edit(w)
	})
	return err
}

func (s *Service) validatePut(req *pb.PutWebhookRequest) error {
	if !validName.MatchString(req.Name) {
		return serve.Invalidf("name %.64q: use 1 to 64 letters, digits, _ and -", req.Name)
	}
	if len(req.Envs) > maxEnvs || slices.Contains(req.Envs, "") {
		return serve.Invalidf("envs: name up to %d environments, or none for all", maxEnvs)
	}
	if err := webhook.CheckURL(req.Url); err != nil {
		return serve.Invalidf("%v", err)
	}

	for _, env := range append([]string{""}, req.Envs...) {
		if _, _, err := s.flags.Lookup(req.Project, env); err != nil {
			return err
		}
	}
	return nil
}

func (s *Service) put(ctx context.Context, req *pb.PutWebhookRequest) (*pb.PutWebhookResponse, error) {
	if err := s.validatePut(req); err != nil {
		return nil, err
	}

	requestID := serve.CallerOf(ctx, s.env.Node).ID
	isReplay := true
	resp := &pb.PutWebhookResponse{Name: req.Name}
	stored, err := s.settings.Update(ctx, req.Project+"/"+req.Name, func(current *pb.StoredWebhook) (*pb.StoredWebhook, error) {
		isReplay = false
		w := cmp.Or(proto.CloneOf(current), &pb.StoredWebhook{})
		old := w.Webhook
		w.Project = req.Project
		serve.WarnIfResumed(ctx, w.Webhook.GetPaused(), false)
		w.Webhook = &pb.Webhook{Name: req.Name, Url: req.Url, Envs: req.Envs, Author: serve.Author(ctx, s.env.Node)}

		if old == nil {
			if len(s.settings.All()) >= maxWebhooks {
				return nil, fsm.Errorf(fsm.Exhausted, "cannot add a webhook: the maximum is %d; delete one first", maxWebhooks)
			}
			w.Id = requestID
		}

		for _, b := range s.backlogs(w) {
			// A newly subscribed environment starts at its current revision, so past changes are not delivered.
			if old == nil || !subscribesTo(old, b.id.Env) {
				advanceCheckpoint(w, b.id.Env, b.latest)
			}
		}

		var err error
		w.SealedSecret, resp.Secret, err = webhook.EncryptSecret(s.env.Cipher, req.Secret, w.SealedSecret, secretContext(w))
		return w, err
	})

	// If an earlier attempt has created the webhook, the secret that it generated is only in the stored record.
	if isReplay && stored.GetId() == requestID && req.Secret == "" {
		var key []byte
		key, err = s.env.Cipher.Decrypt(stored.SealedSecret, secretContext(stored))
		resp.Secret = webhook.FormatSecret(key)
	}
	return resp, err
}

func (s *Service) list(ctx context.Context, req *pb.ListWebhooksRequest) (*pb.ListWebhooksResponse, error) {
	if _, _, err := s.flags.Lookup(req.Project, ""); err != nil {
		return nil, err
	}

	resp := &pb.ListWebhooksResponse{}
	statusOf := s.sender.Statuses(ctx)
	for _, stored := range s.settings.All() {
		if stored.Value.Project != req.Project {
			continue
		}

		w := proto.CloneOf(stored.Value.Webhook)
		w.Delivery = statusOf(stored.Name, w.Url)
		w.Error = cmp.Or(w.Delivery.GetError(), w.Error) // an older leader stores its error in the record
		for _, b := range s.backlogs(stored.Value) {
			w.Backlog += b.latest - b.delivered
		}
		resp.Webhooks = append(resp.Webhooks, w)
	}

	return resp, nil
}

func (s *Service) delete(ctx context.Context, req *pb.DeleteWebhookRequest) (*pb.Acknowledged, error) {
	return &pb.Acknowledged{}, s.settings.Delete(ctx, req.Project+"/"+req.Name)
}

// subscribesTo reports whether a webhook receives the changes of an environment. An empty Envs means all environments.
func subscribesTo(w *pb.Webhook, env string) bool {
	return len(w.Envs) == 0 || slices.Contains(w.Envs, env)
}

// backlog is the range of revisions of a flag set that a webhook has not received.
type backlog struct {
	id                store.ID
	delivered, latest uint32
}

// backlogs returns a webhook's backlog for each subscribed environment that has undelivered revisions.
func (s *Service) backlogs(w *pb.StoredWebhook) (list []backlog) {
	for _, id := range s.flags.IDs() {
		if id.Project != w.Project || !subscribesTo(w.Webhook, id.Env) {
			continue
		}
		set, _ := s.flags.Set(id)
		if b := (backlog{id, checkpointOf(w, id.Env).GetRevision(), set.Revision()}); b.delivered < b.latest {
			list = append(list, b)
		}
	}
	return list
}

// checkpointOf returns a webhook's checkpoint for an environment, or nil if it has none.
func checkpointOf(w *pb.StoredWebhook, env string) *pb.WebhookPosition {
	for _, p := range w.Positions {
		if p.Env == env {
			return p
		}
	}
	return nil
}

// advanceCheckpoint moves a webhook's checkpoint for an environment forward to revision. It never moves it back.
func advanceCheckpoint(w *pb.StoredWebhook, env string, revision uint32) {
	if p := checkpointOf(w, env); p != nil {
		p.Revision = max(p.Revision, revision)
	} else {
		w.Positions = append(w.Positions, &pb.WebhookPosition{Env: env, Revision: revision})
	}
}

// Cap returns the limit on the number of webhooks and its current usage, for export as metrics.
func (s *Service) Cap() serve.Cap { return s.settings.Cap("flag_webhooks", maxWebhooks) }

// Effects implements serve.Service.Effects.
func (s *Service) Effects(_ context.Context, by func(string) bool) (found []serve.Effect, _ error) {
	for _, stored := range s.settings.All() {
		if w := stored.Value.Webhook; by(w.Author) {
			found = append(found, serve.Effect{
				Area: access.Flags, Kind: "webhook", Name: stored.Name, CreatedBy: w.Author, Paused: w.Paused,
				Pause: func(ctx context.Context) error { return s.pause(ctx, stored.Name) },
			})
		}
	}
	return found, nil
}

// HeldWork implements serve.Service.PausedWork.
func (s *Service) HeldWork(context.Context) (held []serve.PausedWork, _ error) {
	for _, stored := range s.settings.All() {
		var revisions uint32
		for _, b := range s.backlogs(stored.Value) {
			revisions += b.latest - b.delivered
		}
		held = append(held, serve.PausedWork{Kind: "webhook", Name: stored.Name, Waiting: &revisions})
	}
	return held, nil
}

func (s *Service) pause(ctx context.Context, name string) error {
	return s.updateRecord(ctx, name, func(w *pb.StoredWebhook) error {
		if w.Webhook == nil {
			return fsm.Errorf(fsm.NotFound, "no webhook %q", name)
		}
		w.Webhook.Paused = true
		return nil
	})
}
