package provider

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

// Settings stores the providers in the catalog, by name.
var Settings = serve.SettingKind[pb.StoredProvider, *pb.StoredProvider]{
	Name:          "notification provider",
	Validate:      func(s *pb.StoredProvider) bool { return s.Provider != nil },
	CallsExternal: func(*pb.StoredProvider) bool { return true },
}

// Set holds the cluster's providers. It is safe for concurrent use.
type Set struct {
	env      serve.Env
	settings *serve.Settings[pb.StoredProvider, *pb.StoredProvider]
	limits   limitspb.LimitsClient
	webhooks *webhook.Sender

	mu   sync.Mutex
	open []*Provider // sorted by name; copy-on-write
}

// Open returns a Set that watches the provider settings. The caller must call Close.
func Open(env serve.Env) (*Set, error) {
	settings, err := Settings.Open(env)
	return &Set{env: env, settings: settings, limits: limitspb.NewLimitsClient(env.API), webhooks: webhook.NewSender(env, "notifications")}, err
}

// Close closes the idle connections of all providers.
func (s *Set) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replace(nil)
}

// All returns the providers in name order. If a provider's setting has a new revision, All recreates the provider, which resets its
// circuit breaker.
func (s *Set) All() []*Provider {
	s.mu.Lock()
	defer s.mu.Unlock()

	stored := s.settings.All()
	same := func(p *Provider, setting serve.Setting[*pb.StoredProvider]) bool {
		return p.Config.Name == setting.Name && p.revision == setting.Revision
	}
	if slices.EqualFunc(s.open, stored, same) {
		return s.open
	}

	next := make([]*Provider, len(stored))
	for i, setting := range stored {
		if old := slices.IndexFunc(s.open, func(p *Provider) bool { return same(p, setting) }); old >= 0 {
			next[i] = s.open[old]
		} else {
			next[i] = s.openProvider(setting)
		}
	}

	s.replace(next)
	return next
}

// replace installs next and closes the providers that are not in it. Their in-flight attempts continue. The caller must hold
// s.mu.
func (s *Set) replace(next []*Provider) {
	for _, p := range s.open {
		if p.Transport != nil && !slices.Contains(next, p) {
			p.Transport.Close()
		}
	}
	s.open = next
}

// openProvider decrypts a stored provider's secret and opens its transport. On failure, the provider has a nil Transport.
func (s *Set) openProvider(setting serve.Setting[*pb.StoredProvider]) *Provider {
	config := proto.CloneOf(setting.Value.Provider)
	config.Name = setting.Name
	var transport channel.Transport
	secret, err := s.env.Cipher.Decrypt(setting.Value.SealedSecret, secretAAD(setting.Name))
	if err == nil {
		config.Secret = string(secret)
		transport, err = channel.Open(config, s.env.Dial, s.webhooks)
	}

	if err != nil {
		s.env.Log.Error("this node cannot use a notification provider; its messages wait", "provider", setting.Name, "error", err)
	}

	p := newProvider(config, transport, s.env.Log, s.limits, s.webhooks)
	p.sequence = setting.Value.Sequence
	p.revision = setting.Revision
	return p
}

// secretAAD returns the additional authenticated data that binds an encrypted secret to its provider's name.
func secretAAD(name string) []byte { return []byte("notification provider\x00" + name) }

// Await waits until this node knows about the named provider, if it exists.
func (s *Set) Await(ctx context.Context, name string) error { return s.settings.Await(ctx, name) }

// Named returns the provider with the given name, or nil if there is none.
func (s *Set) Named(name string) *Provider {
	for _, p := range s.All() {
		if p.Config.Name == name {
			return p
		}
	}
	return nil
}

// OfKind returns the providers of a kind, in the order in which they are tried.
func (s *Set) OfKind(kind string) (list []*Provider) {
	for _, p := range s.All() {
		if p.Config.Kind == kind {
			list = append(list, p)
		}
	}
	return list
}

// KindFor returns the provider kind for a device that was registered without an explicit provider.
func KindFor(d *state.Device) string {
	switch {
	case len(d.PublicKey) > 0:
		return channel.WebPush
	case d.Platform == "ios":
		return channel.APNs
	}
	return channel.FCM
}

// Serves reports whether the provider can send to a device.
func (p *Provider) Serves(d *state.Device) bool {
	if KindFor(d) == channel.WebPush {
		return p.Config.Kind == channel.WebPush && channel.AllowsEndpoint(p.Config, d.Address)
	}
	return p.Config.Kind == channel.FCM || p.Config.Kind == KindFor(d)
}

// ForDevice returns a device's provider, or nil. The default is the oldest provider that can serve the device, so adding a provider
// never moves a device. There is no failover, because an address is valid only for one project or key.
func (s *Set) ForDevice(d *state.Device) (oldest *Provider) {
	for _, p := range s.All() {
		isCandidate := p.Config.Name == d.Provider || (d.Provider == "" && p.Config.Kind == KindFor(d))
		if isCandidate && p.Serves(d) && (oldest == nil || p.sequence < oldest.sequence) {
			oldest = p
		}
	}
	return oldest
}
