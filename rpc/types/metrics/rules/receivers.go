package rules

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	webhookspb "github.com/holdfastdb/holdfast/api/pb/webhooks"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
)

// maxReceivers limits the receivers in the cluster, and maxReceiversPerDatabase those of one database.
const maxReceivers, maxReceiversPerDatabase = 1000, 10

// secretLevel is the feature level that added the secrets of receivers.
const secretLevel = 15

// ReceiverSettings is the catalog setting kind for receivers, keyed by receiver name. The secret field of a stored receiver holds
// the encrypted key in base64.
var ReceiverSettings = serve.SettingKind[pb.MetricReceiver, *pb.MetricReceiver]{
	Name:          "metric receiver",
	Validate:      func(r *pb.MetricReceiver) bool { return checkReceiver(r) == nil },
	CallsExternal: func(*pb.MetricReceiver) bool { return true },
}

func checkReceiver(r *pb.MetricReceiver) error {
	if err := cmp.Or(database.CheckSettingName(r.Name), database.CheckName(r.Database)); err != nil {
		return err
	}
	if r.Kind != pb.Alertmanager && r.Kind != pb.Webhook {
		return serve.Invalidf("kind %.64q: use alertmanager or webhook", r.Kind)
	}
	if _, err := webhook.ParseURL(r.Url); err != nil {
		return serve.Invalidf("%v", err)
	}

	const maxLabels = 16
	var c check.Fields
	c.AtMost("labels", len(r.Labels), maxLabels, "entries")

	for _, name := range slices.Sorted(maps.Keys(r.Labels)) {
		c.Add(check.Name("the name of a label", name, database.MaxMetricName))
		c.Add(check.Name("the value of a label", r.Labels[name], database.MaxMetricName))
	}
	return c.Err
}

// Receivers holds the receivers of all databases. It is safe for concurrent use.
type Receivers struct {
	node     serve.Node
	cipher   *fieldcrypt.Cipher
	sender   *webhook.Sender
	settings *serve.Settings[pb.MetricReceiver, *pb.MetricReceiver]
}

// OpenReceivers watches the receivers.
func OpenReceivers(env serve.Env) (*Receivers, error) {
	settings, err := ReceiverSettings.Open(env)
	return &Receivers{env.Node, env.Cipher, webhook.NewSender(env, "metrics"), settings}, err
}

// Cap returns the limit on the number of receivers.
func (r *Receivers) Cap() serve.Cap { return r.settings.Cap("metric_receivers", maxReceivers) }

// of returns the receivers of a database. The caller must not modify them.
func (r *Receivers) of(database string) (found []*pb.MetricReceiver) {
	for _, stored := range r.settings.All() {
		if stored.Value.Database == database {
			found = append(found, stored.Value)
		}
	}
	return found
}

// WarnIfNoReceiver warns if a rule file has alerting rules but its database has no receiver.
func (r *Receivers) WarnIfNoReceiver(ctx context.Context, file *pb.MetricRuleFile) {
	groups, _ := parse(file.Yaml) // validated before it was stored
	for _, g := range groups {
		for _, rule := range g.Rules {
			if rule.Alert != "" && len(r.of(file.Database)) == 0 {
				serve.Warnf(ctx, "the database has no receiver, so its alerts are shown but not sent: add one with holdfast metric receiver put")
				return
			}
		}
	}
}

// Put implements PutReceiver for a request whose database is already resolved.
func (r *Receivers) Put(ctx context.Context, req *pb.MetricReceiver) (*pb.MetricReceiver, error) {
	if err := cmp.Or(checkReceiver(req), r.settings.CatchUp(ctx)); err != nil {
		return nil, err
	}
	if err := webhook.CheckURL(req.Url); err != nil {
		return nil, serve.Invalidf("%v", err)
	}

	old, exists := r.settings.Get(req.Name)
	isFull := !exists && len(r.settings.All()) >= maxReceivers
	if isFull || (old.Value.GetDatabase() != req.Database && len(r.of(req.Database)) >= maxReceiversPerDatabase) {
		return nil, serve.Invalidf("a database has at most %d receivers, and a cluster %d: delete one first", maxReceiversPerDatabase, maxReceivers)
	}

	isAmbiguous := func(other serve.Setting[*pb.MetricReceiver]) bool {
		return other.Name != req.Name && other.Value.Database != req.Database && other.Value.Url == req.Url && maps.Equal(other.Value.Labels, req.Labels)
	}
	if slices.ContainsFunc(r.settings.All(), isAmbiguous) {
		serve.Warnf(ctx, "another database sends to the same URL, so equal alerts of the two can resolve each other: give the receivers different labels")
	}

	secret, err := r.encryptSecret(req, old.Value)
	if err != nil {
		return nil, err
	}

	next := &pb.MetricReceiver{
		Name: req.Name, Database: req.Database, Kind: req.Kind, Url: req.Url, Labels: req.Labels, Secret: secret, Author: serve.Author(ctx, r.node),
	}
	if req.Paused && old.Value.GetPaused() && req.Url == old.Value.Url { // the client sends back what it has read
		next.Paused = true
		next.Author = old.Value.Author
	}
	if _, err := r.settings.Put(ctx, req.Name, next, serve.AnyRevision); err != nil {
		return nil, err
	}

	serve.WarnIfResumed(ctx, old.Value.GetPaused(), next.Paused)
	return show(next, nil), nil
}

// secretContext returns the associated data to which a receiver's encrypted key is bound. It must not change.
func secretContext(name string) []byte { return []byte("metric receiver " + name) }

// encryptSecret returns the secret field to store for req, which replaces old. old may be nil.
func (r *Receivers) encryptSecret(req, old *pb.MetricReceiver) (string, error) {
	if req.Secret == "" {
		return old.GetSecret(), nil
	}
	if !serve.AllHaveLevel(r.node, secretLevel) { // an older node would send unsigned requests
		return "", fmt.Errorf("%w: the secret of a receiver", fsm.ErrTooNew)
	}

	encrypted, _, err := webhook.EncryptSecret(r.cipher, req.Secret, nil, secretContext(req.Name))
	return base64.StdEncoding.EncodeToString(encrypted), err
}

func (r *Receivers) endpoint(stored serve.Setting[*pb.MetricReceiver]) webhook.Endpoint {
	key := func() ([]byte, error) {
		encrypted, err := base64.StdEncoding.DecodeString(stored.Value.Secret)
		if err != nil || len(encrypted) == 0 {
			return nil, err
		}
		return r.cipher.Decrypt(encrypted, secretContext(stored.Name))
	}

	return webhook.Endpoint{Name: stored.Name, URL: targetOf(stored.Value), Revision: stored.Revision, Key: key}
}

// show returns a copy of a stored receiver with a status, and without its secret.
func show(stored *pb.MetricReceiver, status *webhookspb.DeliveryStatus) *pb.MetricReceiver {
	shown := proto.CloneOf(stored)
	shown.Secret = ""
	shown.Delivery = status
	return shown
}

// Effects returns a serve.Effect for each receiver whose author satisfies the predicate by.
func (r *Receivers) Effects(by func(author string) bool) (effects []serve.Effect) {
	for _, stored := range r.settings.All() {
		if by(stored.Value.Author) {
			effects = append(effects, serve.Effect{
				Area: database.Area, Kind: receiverKind, Name: stored.Name, CreatedBy: stored.Value.Author, Paused: stored.Value.Paused,
				Pause: func(ctx context.Context) error {
					return r.settings.Pause(ctx, stored.Name, func(next *pb.MetricReceiver) { next.Paused = true })
				},
			})
		}
	}
	return effects
}

const receiverKind = "receiver of alerts"

// PausedWork implements serve.Service.PausedWork. Receivers are sent the current alert state instead of a queue of events, so they have
// no backlog to count or drop.
func (r *Receivers) PausedWork(context.Context) (held []serve.PausedWork, _ error) {
	for _, stored := range r.settings.All() {
		held = append(held, serve.PausedWork{Kind: receiverKind, Name: stored.Name})
	}
	return held, nil
}

// Get implements GetReceiver.
func (r *Receivers) Get(ctx context.Context, req *pb.MetricReceiverRequest) (*pb.MetricReceiver, error) {
	if err := cmp.Or(database.CheckSettingName(req.Name), r.settings.Await(ctx, req.Name)); err != nil {
		return nil, err
	}

	stored, exists := r.settings.Get(req.Name)
	if !exists {
		return nil, serve.Errorf(serve.NotFound, "there is no receiver %q", req.Name)
	}
	return show(stored.Value, r.sender.Statuses(ctx)(stored.Name, targetOf(stored.Value))), nil
}

// Delete implements DeleteReceiver.
func (r *Receivers) Delete(ctx context.Context, req *pb.MetricReceiverRequest) (*pb.DeletedMetricItem, error) {
	if err := database.CheckSettingName(req.Name); err != nil {
		return nil, err
	}
	return &pb.DeletedMetricItem{}, r.settings.Delete(ctx, req.Name)
}

// List implements ListReceivers.
func (r *Receivers) List(ctx context.Context, _ *pb.ListMetricReceiversRequest) (*pb.MetricReceivers, error) {
	list := &pb.MetricReceivers{}
	statusOf := r.sender.Statuses(ctx)
	for _, stored := range r.settings.All() {
		list.Receivers = append(list.Receivers, show(stored.Value, statusOf(stored.Name, targetOf(stored.Value))))
	}
	return list, nil
}
