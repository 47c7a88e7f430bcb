package flags

import (
	"cmp"
	"context"
	"iter"
	"sync"

	"google.golang.org/grpc"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client/flags/internal/detached"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const defaultEnv = "default"

// Service gives access to flag sets, and manages them and the settings of their projects. It is safe for concurrent use.
type Service struct {
	c    *conn.Conn // nil in a test double
	sets sync.Map   // of *Set, by setID
}

type setID struct{ project, env string }

// New returns the service for a connection. Applications call client.Client.Flags instead.
func New(cc grpc.ClientConnInterface) *Service {
	if feed, ok := cc.(*detached.Feed); ok {
		return newDetached(feed)
	}

	s := &Service{c: conn.Of(cc)}
	s.c.BeforeClose(s.reportUsage)
	return s
}

// newDetached returns the service of a test double. Its set has no watch, and gets its rules from feed.
func newDetached(feed *detached.Feed) *Service {
	s := &Service{}
	f := s.Set(detached.Project, nil)
	f.rules.Store(&rules{})
	f.startOnce.Do(func() {})
	feed.Apply = f.apply
	return s
}

// Set returns the flag set of a project in one environment, without calling the cluster. The first write creates the set. All calls for
// the same project and environment return the same value, so it is cheap to call Set for each evaluation.
func (s *Service) Set(project string, opts *SetOptions) *Set {
	o := orZero(opts)
	id := setID{project: project, env: cmp.Or(o.Env, defaultEnv)}
	found, ok := s.sets.Load(id)
	if !ok {
		found, _ = s.sets.LoadOrStore(id, newSet(s.c, id))
	}

	f := found.(*Set)
	if f.rules.Load() == nil {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.options.merge(o)
	}
	return f
}

// ListSetsOptions filters the result of [Service.ListSets].
type ListSetsOptions struct {
	// Project selects the environments of one project. By default, the sets of all projects are listed.
	Project string
	// Text selects the sets that contain it in their name (PROJECT/ENV) or in the key of a flag or segment.
	Text string
}

// ListSets lists the sets that have a flag or a segment, by project and environment. See [flagspb.FlagSet].
func (s *Service) ListSets(ctx context.Context, opts *ListSetsOptions) iter.Seq2[*flagspb.FlagSet, error] {
	o := orZero(opts)
	return conn.Pages("", func(token string) ([]*flagspb.FlagSet, string, error) {
		resp, err := s.api().ListSets(ctx, &flagspb.ListSetsRequest{Project: o.Project, Text: o.Text, PageToken: token})
		return resp.GetSets(), resp.GetNextPageToken(), err
	})
}

// DeleteSetOptions are the options of [Service.DeleteSet].
type DeleteSetOptions struct {
	// LiftKill allows deleting killed flags, after which clients use the default in their code. Without it, a killed flag causes
	// client.ErrConflict.
	LiftKill bool
	// Reason is recorded in the history.
	Reason string
}

// DeleteSet deletes all flags and segments of a set in one revision. env must not be empty, even for the environment "default". It
// returns client.ErrNotFound if the set has no flags or segments. [Set.Revert] can restore each flag.
func (s *Service) DeleteSet(ctx context.Context, project, env string, opts *DeleteSetOptions) error {
	o := orZero(opts)
	resp, err := s.api().DeleteSet(ctx, &flagspb.DeleteSetRequest{Project: project, Env: env, Lift: o.LiftKill, Reason: o.Reason})
	if err != nil {
		return err
	}

	s.awaitWrite(ctx, setID{project: project, env: env}, resp.Revision)
	return nil
}

// PromoteOptions are the options of [Service.Promote].
type PromoteOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the flag has this revision in the target environment. 0 means that
	// it must not exist there.
	IfRevision *uint32
	// DryRun only reports what would change.
	DryRun bool
	// Reason is recorded in the history.
	Reason string
}

// Promote copies the definition of a flag to another environment of its project. The segments and prerequisites that it uses must exist
// there. The revision in the [flagspb.WriteResponse] belongs to the target environment.
func (s *Service) Promote(ctx context.Context, project, key, fromEnv, toEnv string, opts *PromoteOptions) (*flagspb.WriteResponse, error) {
	o := orZero(opts)
	resp, err := s.api().Promote(ctx, &flagspb.PromoteRequest{
		Project: project, Env: fromEnv, Key: key, ToEnv: toEnv,
		Revision: o.IfRevision, DryRun: o.DryRun, Reason: o.Reason,
	})
	if err != nil {
		return nil, err
	}

	s.awaitWrite(ctx, setID{project: project, env: toEnv}, resp.Revision)
	return resp, nil
}

// Split is a hashing scheme, which assigns users to the variants of percentage splits and rollouts.
type Split string

// The hashing schemes. Each assigns users as some versions of flagd do.
const (
	SplitFlagd019          Split = "flagd-0.19"            // the default
	SplitFlagd015          Split = "flagd-0.15"            // flagd core 0.15 to 0.18
	SplitFlagd015InProcess Split = "flagd-0.15-in-process" // the same, if the project's in-process flagd providers also use that scheme
)

// PutSplitOptions are the options of [Service.PutSplit].
type PutSplitOptions struct {
	// Reason is recorded in the history.
	Reason string
}

// PutSplit selects the hashing scheme for all environments of a project, including future ones. A change moves users between variants.
func (s *Service) PutSplit(ctx context.Context, project string, split Split, opts *PutSplitOptions) error {
	resp, err := s.api().SetSplit(ctx, &flagspb.SetSplitRequest{Project: project, Split: string(split), Reason: orZero(opts).Reason})
	if err != nil {
		return err
	}

	for _, set := range resp.Sets {
		s.awaitWrite(ctx, setID{project: project, env: set.Env}, set.Revision)
	}
	return nil
}

// WebhookConfig defines a webhook, which is notified of the changes of a project's flags and segments.
type WebhookConfig struct {
	URL string
	// Envs limits the webhook to these environments. By default, the changes of all environments are sent.
	Envs []string
	// Secret signs the requests. It is whsec_ followed by a base64 key. If it is empty, the stored secret is kept, or one is generated.
	Secret string
}

// PutWebhook creates or replaces a webhook of a project. A new webhook receives only later changes. If the cluster generates a signing
// secret, PutWebhook returns it. It cannot be read again.
func (s *Service) PutWebhook(ctx context.Context, project, name string, config WebhookConfig) (secret string, err error) {
	resp, err := s.webhooks().PutWebhook(ctx, &flagspb.PutWebhookRequest{
		Project: project, Name: name,
		Url: config.URL, Envs: config.Envs, Secret: config.Secret,
	})
	return resp.GetSecret(), err
}

// ListWebhooks lists the webhooks of a project by name, with the state of their deliveries. See [flagspb.Webhook].
func (s *Service) ListWebhooks(ctx context.Context, project string) iter.Seq2[*flagspb.Webhook, error] {
	return conn.Unpaginated(func() ([]*flagspb.Webhook, error) {
		resp, err := s.webhooks().ListWebhooks(ctx, &flagspb.ListWebhooksRequest{Project: project})
		return resp.GetWebhooks(), err
	})
}

// DeleteWebhook deletes a webhook of a project. It returns client.ErrNotFound if there is none of that name.
func (s *Service) DeleteWebhook(ctx context.Context, project, name string) error {
	_, err := s.webhooks().DeleteWebhook(ctx, &flagspb.DeleteWebhookRequest{Project: project, Name: name})
	return err
}

// awaitWrite calls Set.awaitWrite if the application uses the set.
func (s *Service) awaitWrite(ctx context.Context, id setID, revision uint32) {
	if f, ok := s.sets.Load(id); ok {
		f.(*Set).awaitWrite(ctx, revision)
	}
}

func (s *Service) api() flagspb.FlagsClient { return flagspb.NewFlagsClient(s.c.Retrying()) }

func (s *Service) webhooks() flagspb.FlagWebhooksClient {
	return flagspb.NewFlagWebhooksClient(s.c.Retrying())
}

// orZero returns a copy of the options, which may be nil.
func orZero[T any](opts *T) (o T) {
	if opts != nil {
		o = *opts
	}
	return o
}
