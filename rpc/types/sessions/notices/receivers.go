package notices

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

const (
	protocolWebhook = "webhook"
	protocolOIDC    = "oidc"

	maxReceivers   = 32
	defaultBacklog = 100_000
	maxBacklog     = 10_000_000
)

// revisionLevel is the feature level that added the revisions of receivers.
const revisionLevel = 15

var receiverName = regexp.MustCompile(`^[A-Za-z0-9_-]{1,64}$`)

// secretContext returns the fieldcrypt encryption context for a receiver's secret. It must not change.
func secretContext(name string) []byte { return []byte("logout receiver " + name) }

// PutReceiver implements the service.
func (s *service) PutReceiver(ctx context.Context, req *pb.PutReceiverRequest) (*pb.PutReceiverResponse, error) {
	r := &pb.Receiver{
		Name: req.Name, Url: req.Url, Protocol: cmp.Or(req.Protocol, protocolWebhook), Reasons: slices.Compact(slices.Sorted(slices.Values(req.Reasons))),
		Service: req.Service, Issuer: req.Issuer, Audience: req.Audience, MaxBacklog: cmp.Or(req.MaxBacklog, defaultBacklog),
		Author: serve.Author(ctx, s.Node),
	}
	if err := checkReceiver(r, req.Secret); err != nil {
		return nil, err
	}
	if len(s.shards()) == 0 {
		return nil, serve.ErrNoTopology
	}

	resp := &pb.PutReceiverResponse{Name: req.Name}
	stored, err := s.updateSettings(ctx, func(all *pb.NoticeSettings) (err error) {
		i, found := findReceiver(all, req.Name)
		if !found {
			if len(all.Receivers) >= maxReceivers {
				return fsm.Errorf(fsm.Exhausted, "cannot add a receiver: the maximum is %d; delete one first", maxReceivers)
			}
			all.Receivers = slices.Insert(all.Receivers, i, &pb.StoredReceiver{Id: all.Version})
		}

		entry := all.Receivers[i]
		serve.WarnIfResumed(ctx, entry.Receiver.GetPaused(), false)
		entry.Receiver = r
		if serve.AllHaveLevel(s.Node, revisionLevel) {
			entry.Revision = all.Version
		}

		if r.Protocol == protocolWebhook {
			entry.SealedSecret, resp.Secret, err = webhook.EncryptSecret(s.Cipher, req.Secret, entry.SealedSecret, secretContext(r.Name))
			return err
		}

		entry.SealedSecret = nil
		return s.ensureKey(all)
	})
	if err != nil {
		return nil, err
	}

	// If an earlier attempt has created the receiver, the secret that it generated is only in the stored record.
	i, _ := findReceiver(stored, req.Name)
	if created := stored.Receivers[i]; created.Id == stored.Version && r.Protocol == protocolWebhook && req.Secret == "" {
		key, err := s.Cipher.Decrypt(created.SealedSecret, secretContext(req.Name))
		if err != nil {
			return nil, err
		}
		resp.Secret = webhook.FormatSecret(key)
	}

	resp.MissingShards = s.subscribeAll(ctx, stored)
	if resp.MissingShards > 0 && resp.Secret == "" { // if a secret was generated, succeed anyway: only this response has it
		return nil, fmt.Errorf("%w: the receiver is stored, but not all shards have confirmed it: repeat the request", fsm.ErrOutcomeUnknown)
	}
	return resp, nil
}

// subscribeAll sends the list of receivers to all shards, and returns how many shards did not acknowledge it.
func (s *service) subscribeAll(ctx context.Context, all *pb.NoticeSettings) uint32 {
	timeout := serve.RequestTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) / 2 // so that the client gets the response before its deadline
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var missing atomic.Uint32
	err := serve.AllShards(ctx, s.Node, func(ctx context.Context, shard uint32) error {
		err := s.subscribe(ctx, shard, all)
		if err != nil {
			missing.Add(1)
		}
		return err
	})
	if err != nil { // even if all known shards acknowledged, a split may have added another
		missing.CompareAndSwap(0, 1)
	}

	return missing.Load()
}

func checkReceiver(r *pb.Receiver, secret string) error {
	switch oidc := r.Protocol == protocolOIDC; {
	case !receiverName.MatchString(r.Name):
		return serve.Invalidf("name %.64q: use 1 to 64 letters, digits, _ and -", r.Name)
	case !oidc && r.Protocol != protocolWebhook:
		return serve.Invalidf("protocol %.64q: use webhook or oidc", r.Protocol)
	case oidc && (r.Issuer == "" || r.Audience == ""):
		return serve.Invalidf("the protocol oidc needs issuer and audience, as in the receiver's ID tokens")
	case oidc && secret != "":
		return serve.Invalidf("secret is only for the protocol webhook")
	case !oidc && (r.Issuer != "" || r.Audience != ""):
		return serve.Invalidf("issuer and audience are only for the protocol oidc")
	case r.MaxBacklog > maxBacklog:
		return serve.Invalidf("max_backlog is %d, the maximum is %d", r.MaxBacklog, maxBacklog)
	}

	if err := webhook.CheckURL(r.Url); err != nil {
		return serve.Invalidf("%v", err)
	}

	_, err := reasonBits(r.Reasons)
	return cmp.Or(err, serve.CheckText("service", r.Service), serve.CheckText("issuer", r.Issuer), serve.CheckText("audience", r.Audience))
}

// reasonBits converts reason names to the bit mask in pb.Subscription.Reasons. An empty list selects all reasons.
func reasonBits(names []string) (bits uint32, err error) {
	if len(names) == 0 {
		return ^uint32(0), nil
	}

	var known []string
	for r := sessions.LoggedOut; r <= sessions.Erased; r++ {
		known = append(known, r.String())
	}

	for _, name := range names {
		i := slices.Index(known, name)
		if i < 0 {
			return 0, serve.Invalidf("reason %.64q: use %s", name, strings.Join(known, ", "))
		}
		bits |= 1 << (int(sessions.LoggedOut) + i)
	}
	return bits, nil
}

// findReceiver returns the index of the named receiver in the sorted list, or the index at which to insert it.
func findReceiver(all *pb.NoticeSettings, name string) (int, bool) {
	return slices.BinarySearchFunc(all.Receivers, name, func(r *pb.StoredReceiver, name string) int { return strings.Compare(r.Receiver.Name, name) })
}

// DeleteReceiver implements the service. Each shard's leader closes the receiver's outbox when it sees the change.
func (s *service) DeleteReceiver(ctx context.Context, req *pb.DeleteReceiverRequest) (*pb.DeleteReceiverResponse, error) {
	_, err := s.updateSettings(ctx, func(all *pb.NoticeSettings) error {
		i, found := findReceiver(all, req.Name)
		if !found {
			return fsm.Errorf(fsm.NotFound, "no receiver %.64q", req.Name)
		}
		all.Receivers = slices.Delete(all.Receivers, i, i+1)
		return nil
	})
	return &pb.DeleteReceiverResponse{}, err
}

// subscribe sends the list of receivers to a shard.
func (s *service) subscribe(ctx context.Context, shard uint32, all *pb.NoticeSettings) error {
	req := &pb.Subscriptions{Version: all.Version}
	for _, r := range all.Receivers {
		reasons, err := reasonBits(r.Receiver.Reasons)
		if err != nil {
			return err
		}
		req.List = append(req.List, &pb.Subscription{Receiver: r.Id, Reasons: reasons, MaxBacklog: r.Receiver.MaxBacklog})
	}
	_, err := call[pb.None](ctx, s.Node, shard, sessions.OpSubscribe, req)
	return err
}

// effects implements serve.Service.Effects.
func (s *service) effects(_ context.Context, by func(string) bool) (found []serve.Effect, _ error) {
	for _, stored := range s.current().GetReceivers() {
		if r := stored.Receiver; by(r.Author) {
			found = append(found, serve.Effect{
				Area: access.Sessions, Kind: "logout receiver", Name: r.Name, CreatedBy: r.Author, Paused: r.Paused,
				Pause: func(ctx context.Context) error { return s.pause(ctx, r.Name) },
			})
		}
	}
	return found, nil
}

func (s *service) pause(ctx context.Context, name string) error {
	_, err := s.updateSettings(ctx, func(all *pb.NoticeSettings) error {
		i, found := findReceiver(all, name)
		if !found {
			return fsm.Errorf(fsm.NotFound, "no receiver %q", name)
		}
		all.Receivers[i].Receiver.Paused = true
		return nil
	})
	return err
}
