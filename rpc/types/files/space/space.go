// Package space manages file spaces. A space is a named container for files, with settings such as a quota, allowed content types,
// processing steps and a webhook. Spaces are stored in the catalog.
package space

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
)

// Settings is the kind of catalog setting that stores the spaces, keyed by name.
var Settings = serve.SettingKind[pb.StoredFileSpace, *pb.StoredFileSpace]{
	Name: "space", Validate: func(s *pb.StoredFileSpace) bool { return s.Space != nil },
	CallsExternal: func(s *pb.StoredFileSpace) bool { return s.Space.GetWebhookUrl() != "" },
}

// epochSize is the length of a space's epoch: a random string that distinguishes it from an earlier space of the same name.
const epochSize = 8

// Set is this node's view of all spaces. It is safe for concurrent use.
type Set struct {
	// Webhooks sends the events of all spaces.
	Webhooks *webhook.Sender

	env        serve.Env
	settings   *serve.Settings[pb.StoredFileSpace, *pb.StoredFileSpace]
	containers container.Set[pb.StoredFileSpace, *pb.StoredFileSpace, *pb.FileSpace]
	signer     *secret.Signer
	hasBucket  bool
}

// Open watches the spaces in the catalog.
func Open(env serve.Env, signer *secret.Signer, hasBucket bool) (*Set, error) {
	settings, err := Settings.Open(env)
	s := &Set{Webhooks: webhook.NewSender(env, "files"), env: env, settings: settings, signer: signer, hasBucket: hasBucket}

	s.containers = container.Set[pb.StoredFileSpace, *pb.StoredFileSpace, *pb.FileSpace]{
		Settings: settings, Noun: "space", CreateCommand: "holdfast file space put",
		Area: secret.Area, CreateRole: serve.Admin, CheckName: CheckName, Show: s.show, Redact: redact,
	}
	return s, err
}

// Cap returns the cap on the number of spaces.
func (s *Set) Cap() serve.Cap { return s.settings.Cap("file_spaces", catalog.MaxSettings) }

// Names returns the sorted names of all spaces.
func (s *Set) Names(ctx context.Context) ([]string, error) { return s.settings.Names(ctx) }

// Await ensures that this node's view includes the space, if it exists.
func (s *Set) Await(ctx context.Context, name string) error { return s.settings.Await(ctx, name) }

// Find returns a space, which the caller must not change, or a NotFound error.
func (s *Set) Find(ctx context.Context, name string) (*pb.FileSpace, error) {
	stored, err := s.containers.Find(ctx, name)
	return stored.Value.GetSpace(), err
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
	stored, _ := s.settings.Get(space.Space)
	return s.effectiveQuota(space.GetQuotaBytes(), stored.Value.GetHasDefaultQuota())
}

// noQuota is the stored form of the quota 0. A stored 0 selects the default.
const noQuota = quota.MaxBytes

// effectiveQuota converts a stored quota to bytes, or to 0 for no limit.
func (s *Set) effectiveQuota(stored int64, hasDefault bool) int64 {
	switch {
	case stored == noQuota:
		return 0
	case stored != 0:
		return stored
	case s.hasBucket && !hasDefault: // the space predates default quotas, and an upgrade must not impose a limit
		return 0
	}
	return quota.Default(s.hasBucket)
}

// Ticket returns a signed ticket for the named space. The caller must have checked that the space exists.
func (s *Set) Ticket(ctx context.Context, name string, h secret.Holder, expires time.Time) (string, error) {
	stored, _ := s.settings.Get(name)
	return s.signer.Ticket(ctx, name, stored.Value.GetEpoch(), h, expires)
}

// Redeem implements serve.Service.Redeem. A new space of the same name does not accept the tickets of a deleted one.
func (s *Set) Redeem(ctx context.Context, text string) (*access.Principal, error) {
	return s.signer.Redeem(ctx, text, func(ctx context.Context, name string) (string, error) {
		err := s.Await(ctx, name)
		stored, _ := s.settings.Get(name)
		return stored.Value.GetEpoch(), err
	})
}

// Webhook returns the endpoint of a space's webhook. Its URL is empty if the space has none.
func (s *Set) Webhook(name string) webhook.Endpoint {
	stored, _ := s.settings.Get(name)
	key := func() ([]byte, error) {
		if len(stored.Value.GetSealedSecret()) == 0 {
			return nil, nil
		}

		text, err := s.env.Cipher.Decrypt(stored.Value.SealedSecret, secretAssociatedData(name))
		if err != nil {
			return nil, err
		}
		return webhook.ParseSecret(string(text))
	}
	return webhook.Endpoint{Name: name, URL: stored.Value.GetSpace().GetWebhookUrl(), Revision: stored.Revision, Key: key}
}

// addDeliveryStatus sets the status of the webhooks in results of show, if the client may see them.
func (s *Set) addDeliveryStatus(ctx context.Context, shown ...*pb.FileSpace) {
	statusOf := s.Webhooks.Statuses(ctx)
	for _, space := range shown {
		if space.GetWebhookUrl() != "" {
			space.WebhookDelivery = statusOf(space.Space, space.GetWebhookUrl())
		}
	}
}

func secretAssociatedData(name string) []byte { return []byte("webhook of the space " + name) }

// show returns a copy of a space with its effective quota.
func (s *Set) show(stored serve.Setting[*pb.StoredFileSpace]) *pb.FileSpace {
	shown := proto.CloneOf(stored.Value.Space)
	shown.QuotaBytes = new(s.effectiveQuota(shown.GetQuotaBytes(), stored.Value.HasDefaultQuota))
	return shown
}

// redact removes the fields that the client may not see.
func redact(ctx context.Context, shown *pb.FileSpace) {
	if !tenant.From(ctx, serve.Admin, secret.Area).All() { // the URL may contain a token
		shown.WebhookUrl = nil
	}
}

// Get implements GetSpace.
func (s *Set) Get(ctx context.Context, req *pb.FileSpaceRequest) (*pb.FileSpace, error) {
	shown, err := s.containers.Get(ctx, req.Space)
	if err != nil {
		return nil, err
	}

	s.addDeliveryStatus(ctx, shown)
	return shown, nil
}

// List implements ListSpaces.
func (s *Set) List(ctx context.Context, req *pb.ListFileSpacesRequest) (*pb.ListFileSpacesResponse, error) {
	page, next, err := s.containers.List(ctx, req.PageSize, req.PageToken)
	if err != nil {
		return nil, err
	}

	s.addDeliveryStatus(ctx, page...)
	return &pb.ListFileSpacesResponse{Spaces: page, NextPageToken: next}, nil
}

// Put implements PutSpace.
func (s *Set) Put(ctx context.Context, req *pb.FileSpace) (*pb.FileSpace, error) {
	// Only an admin of all spaces may set a webhook, which prevents server-side request forgery. Older nodes show a tenant an empty
	// webhook_url, so sending that back is not a change.
	if area := tenant.From(ctx, serve.Admin, secret.Area); !area.All() {
		if req.GetWebhookUrl() != "" || req.WebhookSecret != "" {
			return nil, area.Allow("*")
		}
		req.WebhookUrl = nil
	}

	// An older node would serve files without waiting for their required steps.
	if len(req.RequiredSteps) > 0 && !serve.AllHaveLevel(s.env.Node, fsm.FileReviewLevel) {
		return nil, fsm.ErrTooNew
	}
	if req.GetOwnerQuotaBytes() != 0 && !serve.AllHaveLevel(s.env.Node, machine.OwnersLevel) {
		return nil, fmt.Errorf("%w: owner_quota_bytes", fsm.ErrTooNew)
	}

	old, space, err := s.containers.Put(ctx, req.Space, req.Revision, func(old *pb.StoredFileSpace) (*pb.StoredFileSpace, error) {
		return s.applyRequest(ctx, req, old)
	})
	if err != nil {
		return nil, err
	}

	if old != nil {
		warnAboutChanges(ctx, old.Space, space)
		warnAboutRequiredSteps(ctx, old.Space, space)
		warnAboutExistingFiles(ctx, old.Space, space)
		s.warnAboutQuotas(ctx, old, space)
	}
	if old.GetSpace().GetWebhookUrl() != "" && req.WebhookUrl != nil && *req.WebhookUrl == "" {
		serve.Warnf(ctx, "the webhook is removed, and the events that it has not received yet are dropped")
	}
	s.warnAboutUnused(ctx, space)
	return space, nil
}

// applyRequest returns the space that results from applying a request to old, which is nil for a new space.
func (s *Set) applyRequest(ctx context.Context, req *pb.FileSpace, old *pb.StoredFileSpace) (_ *pb.StoredFileSpace, err error) {
	stored := proto.CloneOf(old)
	if old == nil {
		stored = &pb.StoredFileSpace{
			Space: &pb.FileSpace{MaxBytes: new(int64(defaultMaxBytes))},
			Epoch: rand.Text()[:epochSize], HasDefaultQuota: serve.AllHaveLevel(s.env.Node, fsm.IsolationLevel),
		}
	}

	if stored.Space, err = container.Merge(stored.Space, req); err != nil {
		return nil, err
	}
	if err := cmp.Or(normalize(stored.Space), s.checkSteps(ctx, stored.Space, old.GetSpace())); err != nil {
		return nil, err
	}
	if err := checkImageLevel(s.env.Node, stored.Space.Images); err != nil {
		return nil, err
	}
	if req.QuotaBytes != nil {
		stored.Space.QuotaBytes = new(cmp.Or(*req.QuotaBytes, noQuota))
	}

	// Only a request that sets the URL resumes a paused webhook, and makes its client the author. One that sends back the pause with the
	// same URL does neither.
	keepsPause := req.WebhookUrl == nil || (req.WebhookPaused && req.GetWebhookUrl() == old.GetSpace().GetWebhookUrl())
	stored.Space.WebhookPaused = keepsPause && old.GetSpace().GetWebhookPaused()
	switch {
	case stored.Space.GetWebhookUrl() == "":
		stored.SealedSecret = nil
		stored.Author = ""
	case req.WebhookUrl != nil && !stored.Space.WebhookPaused:
		stored.Author = serve.Author(ctx, s.env.Node)
	}

	stored.Space.WebhookDelivery = nil
	stored.Space.WebhookSecret = ""
	if req.WebhookSecret != "" {
		if stored.SealedSecret, err = s.env.Cipher.Encrypt([]byte(req.WebhookSecret), secretAssociatedData(req.Space)); err != nil {
			return nil, err
		}
	}
	return stored, s.signer.EnsureKey(ctx)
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

// warnAboutChanges warns about changes that lose files or protection.
func warnAboutChanges(ctx context.Context, old, space *pb.FileSpace) {
	if space.GetWebhookUrl() != "" {
		serve.WarnIfResumed(ctx, old.WebhookPaused, space.WebhookPaused)
	}

	switch {
	case space.GetPublic() && !old.GetPublic():
		serve.Warnf(ctx, "the space is public now: its files, including the existing ones, are served without a credential")
	case old.GetPublic() && !space.GetPublic():
		serve.Warnf(ctx, "caches may still serve the files from when the space was public: purge them")
	}

	switch days := space.GetExpireDays(); {
	case days == 0 && old.GetExpireDays() != 0:
		serve.Warnf(ctx, "new files no longer expire")
	case days != 0 && days < cmp.Or(old.GetExpireDays(), maxDays+1):
		serve.Warnf(ctx, "new files are now deleted after %d days", days)
	}

	hadScan := slices.Contains(old.Steps, pb.Scan)
	switch hasScan := slices.Contains(space.Steps, pb.Scan); {
	case hadScan && !hasScan:
		serve.Warnf(ctx, "new files are no longer scanned")
	case hadScan && space.GetServeUnscanned() && !old.GetServeUnscanned():
		serve.Warnf(ctx, "files that the scanner could not check are served now, including the existing ones")
	case !hadScan && hasScan && !space.GetServeUnscanned():
		serve.Warnf(ctx, "files that the space has already are not scanned, and so are no longer served: scan them with holdfast file space rerun, or set serve_unscanned")
	}

	if len(old.Types) > 0 && len(space.Types) == 0 {
		serve.Warnf(ctx, "the space now accepts files of any type")
	}
}

// warnAboutRequiredSteps warns about steps that have become required, or are no longer required.
func warnAboutRequiredSteps(ctx context.Context, old, space *pb.FileSpace) {
	for _, step := range space.RequiredSteps {
		if step != pb.Scan && !slices.Contains(old.RequiredSteps, step) {
			serve.Warnf(ctx, "existing files that have not passed the step %s are no longer served: run it with holdfast file space rerun", step)
		}
	}

	for _, step := range old.RequiredSteps {
		if step != pb.Scan && !slices.Contains(space.RequiredSteps, step) {
			serve.Warnf(ctx, "new files are now served without passing the step %s", step)
		}
	}
}

// warnAboutExistingFiles warns about changes that do not reach the cached copies or the derived files of existing files.
func warnAboutExistingFiles(ctx context.Context, old, space *pb.FileSpace) {
	needsScan := func(s *pb.FileSpace) bool { return slices.Contains(s.Steps, pb.Scan) && !s.GetServeUnscanned() }
	isNewlyRequired := func(step string) bool { return step != pb.Scan && !slices.Contains(old.RequiredSteps, step) }
	holdsBackMore := slices.ContainsFunc(space.RequiredSteps, isNewlyRequired) || (needsScan(space) && !needsScan(old))
	if holdsBackMore && old.GetPublic() && space.GetPublic() {
		serve.Warnf(ctx, "caches may still serve the files that are now held back, and no event is sent for them: purge them")
	}

	for _, size := range space.Images {
		if slices.ContainsFunc(old.Images, func(was *pb.ImageSize) bool { return was.Name == size.Name && !proto.Equal(was, size) }) {
			serve.Warnf(ctx, "existing files keep their %s, even after a rerun: to convert them again, give the size a new name", size.Name)
		}
	}
}

// warnAboutQuotas warns about quotas that were removed. space is a result of show.
func (s *Set) warnAboutQuotas(ctx context.Context, old *pb.StoredFileSpace, space *pb.FileSpace) {
	if space.GetQuotaBytes() == 0 && s.effectiveQuota(old.Space.GetQuotaBytes(), old.HasDefaultQuota) != 0 {
		serve.Warnf(ctx, "the space no longer has a quota")
	}
	if space.GetOwnerQuotaBytes() == 0 && old.Space.GetOwnerQuotaBytes() != 0 {
		serve.Warnf(ctx, "owners no longer have a quota: one user can fill the space")
	}
}

// warnAboutUnused warns about settings that have no effect yet.
func (s *Set) warnAboutUnused(ctx context.Context, space *pb.FileSpace) {
	if space.GetStorageClass() != "" && !s.hasBucket {
		serve.Warnf(ctx, "storage_class has no effect until the nodes are started with --bucket")
	}
	if len(space.Images) > 0 && !slices.Contains(space.Steps, pb.Image) {
		serve.Warnf(ctx, "images has no effect without the step image")
	}
	if space.GetServeUnscanned() && !slices.Contains(space.Steps, pb.Scan) {
		serve.Warnf(ctx, "serve_unscanned has no effect on new files without the step scan")
	}

	customSteps := slices.DeleteFunc(slices.Clone(space.Steps), func(step string) bool { return slices.Contains(builtInSteps(), step) })
	if len(customSteps) > 0 {
		serve.Warnf(ctx, "holdfast file worker does not know the steps %s: files stay processing until a worker of yours reports them", strings.Join(customSteps, ", "))
	}
}

// Delete deletes a space, unless checkEmpty returns an error.
func (s *Set) Delete(ctx context.Context, req *pb.DeleteFileSpaceRequest, checkEmpty func(*pb.FileSpace) error) error {
	_, _, err := s.containers.Delete(ctx, req.Space, req.Revision, func(old *pb.StoredFileSpace) error { return checkEmpty(old.Space) })
	return err
}

// Effects implements serve.Service.Effects.
func (s *Set) Effects(_ context.Context, matchesAuthor func(principal string) bool) (effects []serve.Effect, _ error) {
	for _, stored := range s.settings.All() {
		if stored.Value.Space.GetWebhookUrl() != "" && matchesAuthor(stored.Value.Author) {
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
		if stored.Value.Space.GetWebhookUrl() != "" {
			held = append(held, serve.PausedWork{Kind: webhookKind, Name: stored.Name})
		}
	}
	return held, nil
}
