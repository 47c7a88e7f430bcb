package keys

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	maxGrants      = 32
	maxSecrets     = 5 // per key, valid at the same time
	maxLabelBytes  = 255
	pageSize       = 200
	defaultOverlap = 24 * time.Hour
	maxOverlap     = 90 * 24 * time.Hour
	// quotaLevel is the feature level from which nodes apply quotas.
	quotaLevel = 5
)

// roleLevels has the feature level from which nodes can parse a role, for the roles that not all supported levels know.
var roleLevels = map[access.Role]int{access.Send: 15, access.Consume: fsm.MessagesLevel}

var keyName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._@-]{0,127}$`)

// secretPattern matches an API key secret. It keeps secrets out of fields that are stored, listed or quoted in errors.
var secretPattern = regexp.MustCompile(prefix + `[0-9A-Fa-f]{64}`)

// CreateKey implements the RPC of the same name.
func (s *service) CreateKey(ctx context.Context, req *pb.CreateKeyRequest) (*pb.Key, error) {
	caller := access.From(ctx)
	id := idOf(req.Name, req.Certificate)

	grants, err := s.newGrants(req.Grants)
	switch {
	case secretPattern.MatchString(req.Owner), slices.ContainsFunc(req.Grants, secretPattern.MatchString):
		return nil, serve.Invalidf("the owner or a grant contains the secret of an API key: remove it")
	case err != nil:
		return nil, err
	case len(grants) == 0 || len(grants) > maxGrants:
		return nil, serve.Invalidf("a key needs 1 to %d grants, such as write:flags:shop/*", maxGrants)
	case req.Owner != "" && !isLabel(req.Owner):
		return nil, serve.Invalidf("the owner must have at most %d bytes and no control characters", maxLabelBytes)
	}

	key := &pb.Key{
		Name: req.Name, Certificate: req.Certificate, Grants: grantStrings(grants), Owner: cmp.Or(req.Owner, personOf(caller)),
		CreatedBy: caller.Name, CreatedAt: timestamppb.New(s.store.now()),
	}
	if err := cmp.Or(checkName(caller, req.Name, req.Certificate), checkGrants(caller, grants), checkOwner(caller, key.Owner)); err != nil {
		return nil, err
	}

	stored := &pb.StoredKey{Key: key}
	var founderGrants []access.Grant
	if isTenant(caller) {
		founderGrants = cmp.Or(caller.FounderGrants, caller).Grants
		key.Founder = caller.AccountName()
		stored.FounderGrants = grantStrings(founderGrants)
	}

	// An older node stops loading all keys if it cannot parse one. A founder can have the role from a certificate or a token.
	for _, g := range slices.Concat(grants, founderGrants) {
		if level, ok := roleLevels[g.Role]; ok && !serve.AllHaveLevel(s.store.node, level) {
			return nil, fmt.Errorf("%w: the role %s", fsm.ErrTooNew, g.Role)
		}
	}

	var text string
	if !req.Certificate {
		text = addSecret(stored)
	}

	err = s.store.change(ctx, func(v *keySnapshot) (edit, error) {
		switch old := v.records[id]; {
		case old != nil && old.Key.RevokedAt != nil:
			return edit{}, serve.Errorf(serve.Conflict, "the name %q was revoked and cannot be used again", req.Name)
		case old != nil && !req.Certificate:
			return edit{}, serve.Errorf(serve.Conflict, "the key %q already exists: rotate it to get a new secret", req.Name)
		}

		if err := v.checkCapacity(key); err != nil {
			return edit{}, err
		}

		if creator := v.records[caller.Name]; creator != nil && !req.Certificate { // inherit the quota, or a new key would evade it
			key.RequestsPerSecond = creator.Key.RequestsPerSecond
			key.RequestsInProgress = creator.Key.RequestsInProgress
		}

		key.ExpiresAt = cmp.Or(req.ExpiresAt, v.expiryOf(caller))
		return edit{id, stored}, s.checkExpiry(key.ExpiresAt, v.expiryOf(caller))
	})

	return withSecret(key, text, err)
}

// isTenant reports whether the keys that p creates count against p's fair share of the cluster's key capacity. A principal is a tenant
// if any of its grants is restricted to a name pattern, or if a tenant created it.
func isTenant(p *access.Principal) bool {
	return p.Founder != "" || slices.ContainsFunc(p.Grants, func(g access.Grant) bool { return g.Pattern != "*" })
}

// revocationReserve is the part of the catalog's capacity for keys that is reserved for the tombstones of revoked certificates.
const revocationReserve = catalog.MaxSettings / 10

// maxKeys is the maximum number of keys in a cluster.
const maxKeys = catalog.MaxSettings - revocationReserve

// checkCapacity returns an error if there is no capacity for a new key. A tenant can create a key only while its number of keys is below
// the remaining free capacity, so one tenant can use at most half of maxKeys.
func (v *keySnapshot) checkCapacity(key *pb.Key) error {
	free := maxKeys - len(v.list)
	tenantKeys := 0
	for _, r := range v.list {
		if key.Founder != "" && r.Key.Founder == key.Founder {
			tenantKeys++
		}
	}

	if tenantKeys >= free && v.records[idOf(key.Name, key.Certificate)] == nil {
		return serve.Errorf(serve.Exhausted, "the cluster has %d keys of at most %d, and this client has used its share: revoke some", len(v.list), maxKeys)
	}
	return nil
}

// RotateKey implements the RPC of the same name.
func (s *service) RotateKey(ctx context.Context, req *pb.RotateKeyRequest) (*pb.Key, error) {
	caller := access.From(ctx)
	overlap := defaultOverlap
	if err := checkName(caller, req.Name, false); err != nil {
		return nil, err
	}

	if req.Overlap != nil {
		if valid := *req.Overlap >= 0 && *req.Overlap <= maxOverlap.Seconds(); !valid {
			return nil, serve.Invalidf("the overlap must be 0 to 90 days")
		}
		overlap = time.Duration(*req.Overlap * float64(time.Second))
	}

	var next *pb.StoredKey
	var text string
	err := s.store.change(ctx, func(v *keySnapshot) (edit, error) {
		old := v.records[idOf(req.Name, false)]
		if old == nil || old.Key.RevokedAt != nil {
			return edit{}, keyNotFound(req.Name)
		}

		next = proto.CloneOf(old.StoredKey)
		key, now := next.Key, s.store.now()

		key.ExpiresAt, key.RotatedAt = cmp.Or(req.ExpiresAt, key.ExpiresAt), timestamppb.New(now)
		if err := cmp.Or(checkGrants(caller, old.grants), checkOwner(caller, key.Owner), s.checkExpiry(key.ExpiresAt, v.expiryOf(caller))); err != nil {
			return edit{}, err
		}
		if key.ExpiresAt != nil && v.isLastAdmin(old) {
			return edit{}, serve.Errorf(serve.Conflict, "%q is the last admin key without an expiry: create another one first", req.Name)
		}

		// Extending the expiry applies only to the new secret.
		key.OverlapEndsAt = earlier(timestamppb.New(now.Add(overlap)), old.Key.ExpiresAt)
		for _, x := range next.Secrets {
			x.EndsAt = earlier(key.OverlapEndsAt, x.EndsAt)
		}

		next.Secrets = slices.DeleteFunc(next.Secrets, func(x *pb.StoredSecret) bool { return !x.EndsAt.AsTime().After(now) })
		if len(next.Secrets) >= maxSecrets {
			return edit{}, serve.Errorf(serve.Conflict, "the key %q has %d valid secrets: wait until an overlap ends, or rotate with an overlap of 0", req.Name, maxSecrets)
		}

		text = addSecret(next)
		key.AccessKeyId = ""
		if old.Key.AccessKeyId != "" {
			serve.Warnf(ctx, "the access key %s ends with the overlap: create a new one", old.Key.AccessKeyId)
		}
		return edit{old.id, next}, nil
	})

	return withSecret(next.GetKey(), text, err)
}

// SetKeyQuota implements the RPC of the same name.
func (s *service) SetKeyQuota(ctx context.Context, req *pb.SetKeyQuotaRequest) (*pb.Key, error) {
	caller := access.From(ctx)

	// Require the full admin grant, or a tenant that manages its own keys could lift its quota.
	if err := cmp.Or(checkGrants(caller, []access.Grant{fullAdmin}), checkName(caller, req.Name, false)); err != nil {
		return nil, err
	}

	// The initial value is the response if an earlier attempt has made the change.
	next := &pb.StoredKey{Key: &pb.Key{Name: req.Name, RequestsPerSecond: req.RequestsPerSecond, RequestsInProgress: req.RequestsInProgress}}
	err := s.store.change(ctx, func(v *keySnapshot) (edit, error) {
		old := v.records[idOf(req.Name, false)]
		if old == nil || old.Key.RevokedAt != nil {
			return edit{}, keyNotFound(req.Name)
		}

		next = proto.CloneOf(old.StoredKey)
		next.Key.RequestsPerSecond = req.RequestsPerSecond
		next.Key.RequestsInProgress = req.RequestsInProgress
		return edit{old.id, next}, nil
	})

	return next.GetKey(), err
}

// RevokeKey implements the RPC of the same name.
func (s *service) RevokeKey(ctx context.Context, req *pb.RevokeKeyRequest) (*pb.Key, error) {
	caller := access.From(ctx)
	id := idOf(req.Name, req.Certificate)

	stop := &pb.StopEffectsRequest{Name: req.Name, Certificate: req.Certificate, Pause: req.Pause, FreeRecords: req.FreeRecords}
	if err := cmp.Or(checkName(caller, req.Name, req.Certificate), s.checkStop(ctx, stop)); err != nil {
		return nil, err
	}

	// The initial value is the response if an earlier attempt has revoked the key, whose record may be gone.
	key := &pb.Key{Name: req.Name, Certificate: req.Certificate, RevokedAt: timestamppb.New(s.store.now())}
	err := s.store.change(ctx, func(v *keySnapshot) (edit, error) {
		old := v.records[id]
		if old == nil && !req.Certificate {
			return edit{}, keyNotFound(req.Name)
		}
		if old == nil { // certificates with embedded grants have no record
			old = &record{StoredKey: &pb.StoredKey{Key: &pb.Key{Name: req.Name, Certificate: true}}}
		}

		key = proto.CloneOf(old.Key)
		if err := checkGrants(caller, old.grants); err != nil || key.RevokedAt != nil {
			return edit{}, err
		}
		if v.isLastAdmin(old) && !req.Force {
			return edit{}, serve.Errorf(serve.Conflict, "%q is the last admin key without an expiry: create another one first, or use force", req.Name)
		}

		key.RevokedAt = timestamppb.New(s.store.now())
		if key.Certificate || old.isAdminKey() || key.CreatedBy == access.NodeName { // without a tombstone, it would be accepted or installed again
			return edit{id, &pb.StoredKey{Key: key}}, nil
		}
		return edit{id: id}, nil
	})
	if err != nil {
		return nil, err
	}

	if !req.Pause && !req.FreeRecords {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, listEffectsTimeout)
		defer cancel()
	}

	key.Effects = s.effects(ctx, stop)
	return key, nil
}

// ListKeys implements the RPC of the same name.
func (s *service) ListKeys(ctx context.Context, req *pb.ListKeysRequest) (*pb.ListKeysResponse, error) {
	v, err := s.store.freshSnapshot(ctx)
	if err != nil {
		return nil, err
	}

	caller := access.From(ctx)
	resp := new(pb.ListKeysResponse)

	hidden := unreadableBy(caller)
	var page []*record
	for _, r := range v.list {
		if r.id <= req.PageToken || !strings.HasPrefix(r.Key.Name, req.Prefix) ||
			slices.ContainsFunc(r.grants, hidden) || (len(r.grants) == 0 && hidden(fullAdmin)) {
			continue
		}

		if len(page) == pageSize {
			resp.NextPageToken = page[pageSize-1].id
			break
		}
		page = append(page, r)
	}

	uses, err := s.store.gatherLastUsed(ctx, page)
	if err != nil {
		return nil, err
	}

	for _, r := range page {
		key := proto.CloneOf(r.Key)
		if at := uses[r.id]; at != 0 {
			key.LastUsedAt = &timestamppb.Timestamp{Seconds: at}
		}
		resp.Keys = append(resp.Keys, key)
	}
	return resp, nil
}

// unreadableBy returns a predicate that reports whether a grant covers data that caller cannot read. A grant that caller holds
// itself is exempt, so that a client that can only send sees the keys that it can manage.
func unreadableBy(caller *access.Principal) func(access.Grant) bool {
	return func(g access.Grant) bool {
		return !caller.Covers(g) && !caller.Covers(access.Grant{Role: access.Read, Area: g.Area, Pattern: g.Pattern})
	}
}

func whoAmI(ctx context.Context, _ *pb.WhoAmIRequest) (*pb.Identity, error) {
	p := access.From(ctx)
	return &pb.Identity{Name: p.Name, Person: p.Person, Grants: grantStrings(p.Grants)}, nil
}

func keyNotFound(name string) error { return serve.Errorf(serve.NotFound, "no API key %q", name) }

// addSecret generates a secret, appends its hash to key and returns the secret.
func addSecret(key *pb.StoredKey) string {
	text := Generate()
	hash := sha256.Sum256([]byte(text))
	key.Secrets = append(key.Secrets, &pb.StoredSecret{Sha256: hash[:]})
	return text
}

// withSecret adds the plaintext secret to key for the response. Call it only after the key has been stored.
func withSecret(key *pb.Key, text string, err error) (*pb.Key, error) {
	if err != nil {
		return nil, err
	}
	key.Secret = text
	return key, nil
}

// checkName returns an error if a name is invalid. Managing a certificate name requires the full admin grant, because the cluster does
// not know which grants are embedded in certificates with that name.
func checkName(caller *access.Principal, name string, certificate bool) error {
	switch {
	case strings.HasPrefix(name, prefix), secretPattern.MatchString(name): // the secret would leak into errors and lists
		return serve.Invalidf("a name cannot begin with %s or contain a secret: give the name of the key, not its secret", prefix)
	case certificate && !isLabel(name):
		return serve.Invalidf("the name of a certificate must have 1 to %d bytes and no control characters", maxLabelBytes)
	case certificate:
		return checkGrants(caller, []access.Grant{fullAdmin})
	case !keyName.MatchString(name):
		return serve.Invalidf("the name of a key must have 1 to 128 letters, digits and characters of ._@-, and begin with a letter or digit")
	}
	return nil
}

// isLabel reports whether text is a valid name for a person or principal.
func isLabel(text string) bool {
	return text != "" && len(text) <= maxLabelBytes && utf8.ValidString(text) && !strings.ContainsFunc(text, unicode.IsControl)
}

func checkGrants(caller *access.Principal, grants []access.Grant) error {
	for _, g := range grants {
		if !caller.Covers(g) {
			return serve.Errorf(serve.PermissionDenied, "%s needs the grant %s to manage this key", caller.Name, g)
		}
	}
	return nil
}

// checkOwner returns an error unless caller may obtain the secret of a key that belongs to owner. With another person's key, the
// caller could approve its own changes.
func checkOwner(caller *access.Principal, owner string) error {
	if owner != personOf(caller) && !caller.Covers(fullAdmin) {
		return serve.Errorf(serve.PermissionDenied, "%s needs the grant %s for a key of another owner", caller.Name, fullAdmin)
	}
	return nil
}

func personOf(p *access.Principal) string { return cmp.Or(p.Person, p.Name) }

// expiryOf returns the expiry of the caller's own key or certificate record, or nil if there is none.
func (v *keySnapshot) expiryOf(caller *access.Principal) *timestamppb.Timestamp {
	if r := v.records[caller.Name]; r != nil {
		return r.Key.ExpiresAt
	}
	return nil
}

// checkExpiry returns an error if a key's expiry at is in the past or later than limit, the expiry of the client's own credential. For
// both arguments, nil means no expiry.
func (s *service) checkExpiry(at, limit *timestamppb.Timestamp) error {
	switch {
	case at != nil && (!at.IsValid() || s.store.isPast(at)):
		return serve.Invalidf("the key needs an expiry in the future")
	case limit != nil && (at == nil || at.AsTime().After(limit.AsTime())):
		return serve.Errorf(serve.PermissionDenied, "the key must not outlive the client's, which expires at %s", limit.AsTime().Format(time.RFC3339))
	}
	return nil
}

// earlier returns the earlier of two times. b may be nil.
func earlier(a, b *timestamppb.Timestamp) *timestamppb.Timestamp {
	if b != nil && b.AsTime().Before(a.AsTime()) {
		return b
	}
	return a
}

// newGrants parses the grants of a new key.
func (s *service) newGrants(list []string) (grants []access.Grant, _ error) {
	level := fsm.MinLevel
	if t := s.store.node.Topology(); t != nil {
		level = t.Level()
	}

	for _, text := range list {
		g, err := s.types.ParseGrant(text)
		if err != nil {
			return nil, serve.Invalidf("%v", err)
		}

		if _, err := s.types.AtLevel(level).ParseGrant(text); err != nil { // an older node could not read the key
			return nil, fmt.Errorf("%w: the area %s", fsm.ErrTooNew, g.Area)
		}
		grants = append(grants, g)
	}

	return grants, nil
}

func parseGrants(list []string) (grants []access.Grant, err error) {
	for _, text := range list {
		g, err := access.ParseGrant(text)
		if err != nil {
			return nil, err
		}
		grants = append(grants, g)
	}
	return grants, nil
}

func grantStrings(grants []access.Grant) []string {
	list := make([]string, len(grants))
	for i, g := range grants {
		list[i] = g.String()
	}
	return list
}
