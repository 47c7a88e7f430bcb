package provider

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
)

// Limits on the number of providers and on the size of their fields.
const (
	maxProviders = 32
	maxName      = 64
	maxHosts     = 32
	maxSecret    = 16 << 10
)

// Put implements PutProvider.
func (s *Set) Put(ctx context.Context, req *pb.Provider) (*pb.Provider, error) {
	if err := checkFields(req); err != nil {
		return nil, err
	}
	if err := s.Await(ctx, req.Name); err != nil {
		return nil, err
	}

	old := s.Named(req.Name)
	if old == nil && len(s.All()) >= maxProviders {
		return nil, fsm.Errorf(fsm.Exhausted, "the cluster has %d providers, the maximum: delete one first", maxProviders)
	}

	p := &pb.Provider{Name: req.Name, Kind: req.Kind, Url: req.Url, From: req.From, Secret: req.Secret, RatePolicy: req.RatePolicy, Hosts: req.Hosts}
	if p.Secret == "" && old != nil && canKeepSecret(old.Config, p) {
		if old.Transport == nil {
			return nil, serve.Invalidf("this node cannot read the stored secret: send the secret again")
		}
		p.Secret = old.Config.Secret
	}

	isGenerated := wrapperspb.Bool(p.Secret == "")
	if isGenerated.Value {
		p.Secret = channel.NewSecret(p.Kind)
	}

	transport, err := channel.Open(p, nil, s.webhooks)
	if err != nil {
		return nil, serve.Invalidf("%v", err)
	}
	transport.Close()

	if p.RatePolicy != "" {
		if err := checkPolicy(ctx, s.limits, p); err != nil {
			return nil, err
		}
	}

	p.PublicKey = channel.PublicKey(p)

	// To a retry, the secret that the first attempt generated looks like one that it must keep, and not disclose.
	if err := calls.Remember(ctx, s.env.Node, serve.CatalogGroup, "generated secret", isGenerated); err != nil {
		return nil, err
	}

	// Store the provider even if it is unchanged, because that resets its circuit breaker on all nodes.
	stored, err := s.store(ctx, p, req.Paused)
	if err != nil {
		return nil, err
	}
	if (p.Kind == channel.SMTP || p.Kind == channel.Twilio) && !s.env.Web.PublicURLGiven {
		serve.Warnf(ctx, "links and callbacks will lead to %s: start all nodes with --public-url if the internet cannot reach that", s.env.Web.PublicURL)
	}
	if p.Kind == channel.WebPush && !channel.IsPublicContact(p.From) {
		serve.Warnf(ctx, "Apple's push service rejects the contact %q with BadJwtToken: set from to an address at a public domain", p.From)
	}
	if p.Kind != channel.Webhook || !isGenerated.Value {
		return stored.Provider, nil
	}

	// The receiver needs the secret to verify signatures.
	secret, err := s.env.Cipher.Decrypt(stored.SealedSecret, secretAAD(p.Name))
	stored.Provider.Secret = string(secret)
	return stored.Provider, err
}

// WithoutSecret redacts a PutProvider request for serve.Op.WithRedactedFingerprint. The secret is hashed with the idempotency key,
// which is not stored.
func WithoutSecret(req proto.Message, key string) proto.Message {
	p := proto.CloneOf(req.(*pb.Provider))
	p.Secret = fmt.Sprintf("%x", sha256.Sum256([]byte(key+"\x00"+p.Secret)))
	return p
}

func checkFields(req *pb.Provider) error {
	var c check.Fields
	c.Add(check.Name("name", req.Name, maxName))
	c.Add(serve.CheckLongText("url", req.Url, 1024))
	c.Add(serve.CheckLongText("secret", req.Secret, maxSecret))
	c.Text("rate_policy", req.RatePolicy)
	c.Text("public_key", req.PublicKey)

	if req.From != "" {
		c.Add(check.Name("from", req.From, serve.MaxFieldBytes))
	}

	c.AtMost("hosts", len(req.Hosts), maxHosts, "entries")
	for _, host := range req.Hosts {
		c.Text("hosts", host)
	}
	return c.Err
}

// canKeepSecret reports whether an update that omits the secret keeps the stored one. Changing the URL discards it, so that a stored
// password is never sent to a different server. Webhooks are exempt, because their secret only signs requests.
func canKeepSecret(old, next *pb.Provider) bool {
	return old.Kind == next.Kind && (old.Url == next.Url || next.Kind == channel.Webhook)
}

// store encrypts the secret of p and stores p. In a retry, the result is what the earlier attempt stored. If keepPause is true,
// a paused provider with the same URL keeps its pause and its author.
func (s *Set) store(ctx context.Context, p *pb.Provider, keepPause bool) (*pb.StoredProvider, error) {
	if err := s.settings.CatchUp(ctx); err != nil { // this node may not know of the pause yet
		return nil, err
	}

	encrypted, err := s.env.Cipher.Encrypt([]byte(p.Secret), secretAAD(p.Name))
	if err != nil {
		return nil, err
	}

	stored := &pb.StoredProvider{Provider: proto.CloneOf(p), SealedSecret: encrypted, Author: serve.Author(ctx, s.env.Node)}
	stored.Provider.Secret = ""

	old, _ := s.settings.Get(p.Name)
	stored.Sequence = s.nextSequence()
	if old.Value.GetProvider().GetKind() == p.Kind {
		stored.Sequence = old.Value.Sequence
	}

	wasPaused := old.Value.GetProvider().GetPaused()
	if keepPause && wasPaused && p.Url == old.Value.Provider.Url {
		stored.Provider.Paused = true
		stored.Author = old.Value.Author
	}
	serve.WarnIfResumed(ctx, wasPaused, stored.Provider.Paused)

	setting, err := s.settings.Put(ctx, p.Name, stored, serve.AnyRevision)
	return setting.Value, err
}

// nextSequence returns the sequence number of a new provider.
func (s *Set) nextSequence() (next uint64) {
	for _, setting := range s.settings.All() {
		next = max(next, setting.Value.Sequence)
	}
	return next + 1
}

// List implements ListProviders.
func (s *Set) List(ctx context.Context, _ *pb.ListProvidersRequest) (*pb.ListProvidersResponse, error) {
	resp := &pb.ListProvidersResponse{}
	statusOf := s.webhooks.Statuses(ctx)
	for _, setting := range s.settings.All() {
		p := proto.CloneOf(setting.Value.Provider)
		p.Delivery = statusOf(setting.Name, p.Url)
		resp.Providers = append(resp.Providers, p)
	}
	return resp, nil
}

// Delete implements DeleteProvider.
func (s *Set) Delete(ctx context.Context, req *pb.ProviderRequest) (*pb.Accepted, error) {
	if err := check.Name("name", req.Name, maxName); err != nil {
		return nil, err
	}

	successor := s.successorOf(req.Name)
	if err := s.settings.Delete(ctx, req.Name); err != nil {
		return nil, err
	}

	if successor != nil {
		serve.Warnf(ctx, "devices that were registered without a provider now use %q, which must have the same project or key", successor.Config.Name)
	}
	return &pb.Accepted{}, nil
}

// successorOf returns the provider that becomes the default for devices if the named provider is deleted, or nil if no device moves.
func (s *Set) successorOf(name string) *Provider {
	p := s.Named(name)
	if p == nil || !slices.Contains([]string{channel.FCM, channel.APNs, channel.WebPush}, p.Config.Kind) {
		return nil
	}

	byAge := s.OfKind(p.Config.Kind)
	slices.SortStableFunc(byAge, func(a, b *Provider) int { return cmp.Compare(a.sequence, b.sequence) })
	if len(byAge) < 2 || byAge[0] != p {
		return nil
	}
	return byAge[1]
}

// Cap returns the cap on the number of providers.
func (s *Set) Cap() serve.Cap { return s.settings.Cap("notification_providers", maxProviders) }

// Effects lists the providers whose author (the principal that stored them) satisfies by.
func (s *Set) Effects(by func(principal string) bool) (effects []serve.Effect) {
	for _, setting := range s.settings.All() {
		if by(setting.Value.Author) {
			effects = append(effects, serve.Effect{
				Area: tickets.Area, Kind: "notification provider", Name: setting.Name, CreatedBy: setting.Value.Author, Paused: setting.Value.Provider.Paused,
				Pause: func(ctx context.Context) error {
					return s.settings.Pause(ctx, setting.Name, func(next *pb.StoredProvider) { next.Provider.Paused = true })
				},
			})
		}
	}
	return effects
}

// HealthIssues implements serve.Service.HealthIssues.
func (s *Set) HealthIssues() (list []serve.HealthIssue) {
	for _, p := range s.All() {
		if kind, problem := p.healthIssue(); kind != "" {
			advice := fmt.Sprintf("on %s, the notification provider %q %s", serve.NodePlaceholder, p.Config.Name, problem)
			list = append(list, serve.HealthIssue{Kind: kind, Advice: advice})
		}
	}
	return list
}

// healthIssue returns why the provider does not get all its messages. Both results are empty if it is healthy.
func (p *Provider) healthIssue() (kind, problem string) {
	const unusable, failing = "notification_provider_unusable", "notification_provider_failing"
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case p.Transport == nil:
		return unusable, "cannot be used: give all nodes the same --session-keys, or store the provider again with its secret"
	case p.Config.Paused:
		return unusable, "was paused when its author's key was revoked: delete it, or store it again"
	case p.disabledFor() > 0:
		return unusable, "has lost its rate policy: create the policy again, or store the provider without it"
	}

	for _, c := range p.circuits {
		switch {
		case !c.isFailing():
		case c.lastFailure == channel.Denied:
			return unusable, "rejects its credentials: store it again with the right secret"
		default:
			return failing, "keeps failing, so its circuit breaker is open: holdfast notify provider list shows the last error"
		}
	}
	return "", ""
}

var pausedDescription = prometheus.NewDesc("holdfast_notifications_provider_paused",
	"1 while the circuit breaker of the provider is open on this node, or the node cannot use the provider; otherwise 0.", []string{"provider"}, nil)

// Describe implements prometheus.Collector.
func (*Set) Describe(to chan<- *prometheus.Desc) { to <- pausedDescription }

// Collect implements prometheus.Collector.
func (s *Set) Collect(to chan<- prometheus.Metric) {
	for _, p := range s.All() {
		paused := 0.0
		if kind, _ := p.healthIssue(); kind != "" {
			paused = 1
		}
		to <- prometheus.MustNewConstMetric(pausedDescription, prometheus.GaugeValue, paused, p.Config.Name)
	}
}
