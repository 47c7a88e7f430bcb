// Package space manages file spaces. A space is a named container for files, with settings such as a quota, allowed content types,
// processing steps and a webhook. Spaces are stored in the catalog.
package space

import (
	"cmp"
	"context"
	"crypto/rand"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
)

// Settings is the kind of catalog setting that stores the spaces, keyed by name.
var Settings = serve.SettingKind[pb.StoredFileSpace, *pb.StoredFileSpace]{
	Name: "space", Validate: func(s *pb.StoredFileSpace) bool { return s.Space != nil },
	CallsExternal: func(s *pb.StoredFileSpace) bool { return s.Space.WebhookUrl != "" },
}

// epochSize is the length of a space's epoch: a random string that distinguishes it from an earlier space of the same name.
const epochSize = 8

// Set is this node's view of all spaces. It is safe for concurrent use.
type Set struct {
	env       serve.Env
	settings  *serve.Settings[pb.StoredFileSpace, *pb.StoredFileSpace]
	signer    *secret.Signer
	hasBucket bool
}

// Open watches the spaces in the catalog until Close is called.
func Open(env serve.Env, signer *secret.Signer, hasBucket bool) (*Set, error) {
	settings, err := Settings.Open(env)
	return &Set{env, settings, signer, hasBucket}, err
}

// Close stops watching the spaces.
func (s *Set) Close() { s.settings.Close() }

// Cap returns the cap on the number of spaces.
func (s *Set) Cap() serve.Cap { return s.settings.Cap("file_spaces", catalog.MaxSettings) }

// Names returns the sorted names of all spaces.
func (s *Set) Names(ctx context.Context) ([]string, error) { return s.settings.Names(ctx) }

// Await ensures that this node's view includes the space, if it exists.
func (s *Set) Await(ctx context.Context, name string) error { return s.settings.Await(ctx, name) }

// Find returns a space, which the caller must not change, or a NotFound error.
func (s *Set) Find(ctx context.Context, name string) (*pb.FileSpace, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	if err := s.Await(ctx, name); err != nil {
		return nil, err
	}

	stored, found := s.settings.Get(name)
	if !found {
		return nil, serve.Errorf(serve.NotFound, "there is no space %q: create it with holdfast file space put", name)
	}
	return stored.Value.Space, nil
}

// Of returns the named space. If this node does not know the space, Of fails closed: it returns settings that serve only scanned
// files.
func (s *Set) Of(name string) *pb.FileSpace {
	if stored, found := s.settings.Get(name); found {
		return stored.Value.Space
	}
	return &pb.FileSpace{Space: name, Steps: []string{pb.Scan}}
}

// QuotaOf returns the quota of a space in bytes, or 0 if it has none.
func (s *Set) QuotaOf(space *pb.FileSpace) int64 {
	if space.QuotaBytes != 0 {
		return space.QuotaBytes
	}

	// With a bucket, spaces created before default quotas existed remain unlimited, so that an upgrade does not impose a limit.
	if stored, _ := s.settings.Get(space.Space); s.hasBucket && !stored.Value.GetHasDefaultQuota() {
		return 0
	}
	return quota.Default(s.hasBucket)
}

// Ticket returns a signed ticket for the named space. The caller must have checked that the space exists.
func (s *Set) Ticket(name string, h secret.Holder, expires time.Time) string {
	stored, _ := s.settings.Get(name)
	return s.signer.Ticket(name, stored.Value.GetEpoch(), h, expires)
}

// Redeem implements serve.Service.Redeem. A new space of the same name does not accept the tickets of a deleted one.
func (s *Set) Redeem(ctx context.Context, text string) (*access.Principal, error) {
	return s.signer.Redeem(ctx, text, func(ctx context.Context, name string) (string, error) {
		err := s.Await(ctx, name)
		stored, _ := s.settings.Get(name)
		return stored.Value.GetEpoch(), err
	})
}

// WebhookKey returns the key that signs a space's webhook requests, or nil if the space has no webhook secret.
func (s *Set) WebhookKey(name string) ([]byte, error) {
	stored, _ := s.settings.Get(name)
	if len(stored.Value.GetSealedSecret()) == 0 {
		return nil, nil
	}

	text, err := s.env.Cipher.Decrypt(stored.Value.SealedSecret, secretAssociatedData(name))
	if err != nil {
		return nil, err
	}
	return webhook.ParseSecret(string(text))
}

func secretAssociatedData(name string) []byte { return []byte("webhook of the space " + name) }

// show returns a copy of a space with its effective quota, and without the fields that the client may not see.
func (s *Set) show(ctx context.Context, space *pb.FileSpace) *pb.FileSpace {
	shown := proto.CloneOf(space)
	shown.QuotaBytes = s.QuotaOf(space)
	if !tenant.From(ctx, serve.Admin, secret.Area).All() { // the URL may contain a token
		shown.WebhookUrl = ""
	}
	return shown
}

// Get implements GetSpace.
func (s *Set) Get(ctx context.Context, req *pb.FileSpaceRequest) (*pb.FileSpace, error) {
	space, err := s.Find(ctx, req.Space)
	if err != nil {
		return nil, err
	}
	return s.show(ctx, space), nil
}

// List implements ListSpaces.
func (s *Set) List(ctx context.Context, req *pb.ListFileSpacesRequest) (*pb.ListFileSpacesResponse, error) {
	size, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	if err := serve.CheckText("page_token", req.PageToken); err != nil {
		return nil, err
	}

	resp := &pb.ListFileSpacesResponse{}
	bytes := 0
	readable := tenant.From(ctx, serve.Read, secret.Area)
	for _, stored := range s.settings.All() {
		if stored.Name <= req.PageToken || !readable.Has(stored.Name) {
			continue
		}

		if len(resp.Spaces) == size || bytes >= serve.MaxPageBytes {
			resp.NextPageToken = resp.Spaces[len(resp.Spaces)-1].Space
			break
		}

		resp.Spaces = append(resp.Spaces, s.show(ctx, stored.Value.Space))
		bytes += proto.Size(stored.Value)
	}

	return resp, nil
}

// Put implements PutSpace.
func (s *Set) Put(ctx context.Context, space *pb.FileSpace) (*pb.FileSpace, error) {
	if err := normalize(space); err != nil {
		return nil, err
	}

	var replaced *pb.FileSpace

	// Concurrent requests that create the same space must agree on its epoch, or one client's tickets would be invalid.
	stored, err := s.settings.Update(ctx, space.Space, func(old *pb.StoredFileSpace) (*pb.StoredFileSpace, error) {
		replaced = old.GetSpace()
		return s.buildStored(ctx, proto.CloneOf(space), old)
	})
	if err != nil {
		return nil, err
	}

	s.warn(ctx, stored.Space, replaced)
	return s.show(ctx, stored.Space), nil
}

// buildStored builds the setting to store for a PutSpace request. old is nil for a new space.
func (s *Set) buildStored(ctx context.Context, space *pb.FileSpace, old *pb.StoredFileSpace) (*pb.StoredFileSpace, error) {
	stored := &pb.StoredFileSpace{Space: space, Epoch: cmp.Or(old.GetEpoch(), rand.Text()[:epochSize])}
	stored.HasDefaultQuota = old.GetHasDefaultQuota() || (old == nil && serve.AllHaveLevel(s.env.Node, fsm.IsolationLevel))
	if err := s.setWebhook(ctx, stored, old); err != nil {
		return nil, err
	}

	// A tenant may create only its fair share of the maximum number of spaces.
	if own := tenant.From(ctx, serve.Admin, secret.Area); old == nil && !own.All() {
		if err := s.settings.CheckFairShare(func(other serve.Setting[*pb.StoredFileSpace]) bool { return own.Owns(other.Name) }); err != nil {
			return nil, err
		}
	}

	if err := s.checkSteps(ctx, space, old.GetSpace()); err != nil {
		return nil, err
	}
	return stored, s.signer.EnsureKey(ctx)
}

// setWebhook sets the webhook fields of stored, which replaces old. old may be nil. A tenant cannot change the webhook, so its
// request keeps the existing one.
func (s *Set) setWebhook(ctx context.Context, stored, old *pb.StoredFileSpace) (err error) {
	space := stored.Space
	newSecret := stored.Space.WebhookSecret
	space.WebhookSecret = ""
	space.WebhookPaused = false

	if area := tenant.From(ctx, serve.Admin, secret.Area); !area.All() {
		if space.WebhookUrl != "" || newSecret != "" { // prevents server-side request forgery
			return area.Allow("*")
		}
		space.WebhookUrl = old.GetSpace().GetWebhookUrl()
		space.WebhookPaused = old.GetSpace().GetWebhookPaused()
		stored.SealedSecret, stored.Author = old.GetSealedSecret(), old.GetAuthor()
		return nil
	}

	if space.WebhookUrl == "" {
		return nil
	}

	stored.SealedSecret, stored.Author = old.GetSealedSecret(), serve.Author(ctx, s.env.Node)
	if newSecret != "" {
		stored.SealedSecret, err = s.env.Cipher.Encrypt([]byte(newSecret), secretAssociatedData(space.Space))
	}
	return err
}

// checkSteps prevents a tenant from adding custom processing steps. Their tasks would pile up in the shared queue, which the
// tenant cannot consume.
func (s *Set) checkSteps(ctx context.Context, space, old *pb.FileSpace) error {
	area := tenant.From(ctx, serve.Admin, secret.Area)
	for _, step := range space.Steps {
		if !slices.Contains(builtInSteps(), step) && !slices.Contains(old.GetSteps(), step) && !area.All() {
			return area.Allow("*")
		}
	}
	return nil
}

// warn adds warnings to the response for settings that have no effect or a surprising one. old is nil for a new space.
func (s *Set) warn(ctx context.Context, space, old *pb.FileSpace) {
	hasScan := slices.Contains(space.Steps, pb.Scan)
	if space.StorageClass != "" && !s.hasBucket {
		serve.Warnf(ctx, "storage_class has no effect until the nodes are started with --bucket")
	}
	if len(space.Images) > 0 && !slices.Contains(space.Steps, pb.Image) {
		serve.Warnf(ctx, "images has no effect without the step image")
	}
	if space.ServeUnscanned && !hasScan {
		serve.Warnf(ctx, "serve_unscanned has no effect on new files without the step scan")
	}
	if old != nil && hasScan && !slices.Contains(old.Steps, pb.Scan) && !space.ServeUnscanned {
		serve.Warnf(ctx, "files that the space has already are not scanned, and so are no longer served: set serve_unscanned to serve them")
	}

	if slices.Contains(old.GetSteps(), pb.Scan) && !hasScan {
		serve.Warnf(ctx, "new files are no longer scanned: to keep the step scan, give it again")
	}
	if len(old.GetTypes()) > 0 && len(space.Types) == 0 {
		serve.Warnf(ctx, "the space now accepts files of any type: to keep its types, give them again")
	}
	if old.GetPublic() && !space.Public {
		serve.Warnf(ctx, "caches may still serve the files from when the space was public: purge them")
	}

	customSteps := slices.DeleteFunc(slices.Clone(space.Steps), func(step string) bool { return slices.Contains(builtInSteps(), step) })
	if len(customSteps) > 0 {
		serve.Warnf(ctx, "holdfast file worker does not know the steps %s: files stay processing until a worker of yours reports them", strings.Join(customSteps, ", "))
	}
}

// Delete deletes a space.
func (s *Set) Delete(ctx context.Context, name string) error { return s.settings.Delete(ctx, name) }

// Effects implements serve.Service.Effects.
func (s *Set) Effects(_ context.Context, matchesAuthor func(principal string) bool) (effects []serve.Effect, _ error) {
	for _, stored := range s.settings.All() {
		if stored.Value.Space.WebhookUrl != "" && matchesAuthor(stored.Value.Author) {
			effects = append(effects, serve.Effect{
				Area: secret.Area, Kind: webhookKind, Name: stored.Name, CreatedBy: stored.Value.Author, Paused: stored.Value.Space.WebhookPaused,
				Pause: func(ctx context.Context) error {
					return s.settings.Pause(ctx, stored.Name, func(next *pb.StoredFileSpace) { next.Space.WebhookPaused = true })
				},
			})
		}
	}
	return effects, nil
}

const webhookKind = "webhook of a space"

// HeldWork implements serve.Service.PausedWork. It does not count pending webhook events, which would require reading all files.
func (s *Set) HeldWork(context.Context) (held []serve.PausedWork, _ error) {
	for _, stored := range s.settings.All() {
		if stored.Value.Space.WebhookUrl != "" {
			held = append(held, serve.PausedWork{Kind: webhookKind, Name: stored.Name})
		}
	}
	return held, nil
}
