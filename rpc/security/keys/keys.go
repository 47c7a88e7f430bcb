// Package keys authenticates clients by API key, client certificate or OpenID Connect token, and manages console logins. It serves
// holdfast.keys.v1.Keys.
//
// Keys are stored in the catalog, with only the hashes of their secrets. The exception is a secret access key for SQS, which is stored
// in full, and encrypted if encryption keys are configured. Each node authenticates against an in-memory snapshot of the keys, so a
// known credential needs no network round trip. An unknown credential may be newer than the snapshot, so the node refreshes the
// snapshot before rejecting it. Refreshes are coalesced and rate-limited; see refresher.
package keys

import (
	"context"
	"crypto/sha256"
	"log/slog"
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Options configures the credentials that a node accepts.
type Options struct {
	// AdminKey is an optional API key to install with the admin grant. It is ignored if it was installed before.
	AdminKey string
	OIDC     OIDC
}

// Type returns the declaration of the service.
func Type(o Options) serve.Type {
	return serve.Type{
		Area:     access.Keys,
		Services: []protoreflect.FullName{"holdfast.keys.v1.Keys"},
		Settings: []serve.AnySettingKind{serve.SettingKind[pb.StoredKey, *pb.StoredKey]{Name: kind, Validate: isValid}},
		Open:     func(env serve.Env) (*serve.Service, error) { return open(env, o) },
	}
}

// isValid reports whether a key read from a backup is well-formed.
func isValid(stored *pb.StoredKey) bool {
	_, err := parseGrants(slices.Concat(stored.GetKey().GetGrants(), stored.FounderGrants))
	return stored.Key != nil && err == nil
}

type service struct {
	types        serve.Types
	log          *slog.Logger
	store        *store
	cipher       *fieldcrypt.Cipher
	provider     *provider // nil without OIDC
	failures     *failureLimiter
	failedLogins prometheus.Counter

	logins *Logins
	// codeFailures is separate from failures, because an address over this limit cannot redeem even valid authorization codes, whereas
	// failures never blocks a valid credential.
	codeFailures *failureLimiter

	adminKeyHash   digest        // the hash of Options.AdminKey
	adminKeyStored chan struct{} // closed when Options.AdminKey is stored
}

func open(env serve.Env, o Options) (*serve.Service, error) {
	s := &service{
		types: env.Types, log: env.Log, cipher: env.Cipher, failures: newFailureLimiter(), codeFailures: newFailureLimiter(), adminKeyStored: make(chan struct{}),
		failedLogins: env.NewCounter("holdfast_failed_logins_total", "Credentials that this node did not accept."),
	}

	var err error
	if o.AdminKey != "" {
		if err = CheckSecret(o.AdminKey); err != nil {
			return nil, err
		}
		s.adminKeyHash = sha256.Sum256([]byte(o.AdminKey))
	}

	if o.OIDC.Issuer != "" {
		if s.provider, err = newProvider(o.OIDC, env.Log); err != nil {
			return nil, err
		}
	}

	if s.store, err = openStore(env); err != nil {
		return nil, err
	}

	s.logins = newLogins(s)
	env.Go(s.store.revisionCheck.run)
	env.Go(s.store.diskSync.run)
	env.Go(s.store.saveLastUsedLoop)
	env.Go(s.logins.reloader.run)

	if s.provider != nil {
		env.Go(s.provider.fetch.run)
		env.Go(s.provider.requestKeys)
	}

	if o.AdminKey != "" {
		env.Go(s.installAdminKey)
	} else {
		close(s.adminKeyStored)
	}

	return &serve.Service{
		Ops: []serve.Op{
			serve.Handled("CreateKey", 0, serve.Admin, serve.ConfigChange, s.CreateKey).WithAuditDiffInList(pb.Keys_ListKeys_FullMethodName, "keys"),
			serve.Handled("ListKeys", 0, serve.Read, serve.Traffic, s.ListKeys),
			serve.Handled("RotateKey", 0, serve.Admin, serve.ConfigChange, s.RotateKey).WithAuditDiffInList(pb.Keys_ListKeys_FullMethodName, "keys"),
			serve.Handled("CreateAccessKey", 0, serve.Admin, serve.ConfigChange, s.CreateAccessKey).
				WithAuditDiffInList(pb.Keys_ListKeys_FullMethodName, "keys").Since(accessKeyLevel),
			serve.Handled("RotateSigningKeys", 0, serve.Admin, serve.ConfigChange, s.RotateSigningKeys).Since(fsm.IsolationLevel),
			serve.Handled("SetKeyQuota", 0, serve.Admin, serve.ConfigChange, s.SetKeyQuota).WithAuditDiffInList(pb.Keys_ListKeys_FullMethodName, "keys").Since(quotaLevel),
			serve.Handled("RevokeKey", 0, serve.Admin, serve.ConfigChange, s.RevokeKey).WithAuditDiffInList(pb.Keys_ListKeys_FullMethodName, "keys"),
			serve.Handled("ListEffects", 0, serve.Read, serve.Traffic, s.ListEffects),
			serve.Handled("StopEffects", 0, serve.Admin, serve.ConfigChange, s.StopEffects),
			serve.Handled("WhoAmI", 0, serve.Read, serve.Traffic, whoAmI).ForAnyPrincipal(),
			serve.Handled("ListLogins", 0, serve.Read, serve.Traffic, s.logins.list).ForAnyPrincipal(),
			serve.Handled("EndLogin", 0, serve.Read, serve.DataChange, s.logins.end).ForAnyPrincipal(),
		},
		Authenticate: s.authenticate,
		Engine:       s,
		Caps: []serve.Cap{
			{Name: "keys", Max: maxKeys, Used: func() int64 { return int64(len(s.store.current.Load().list)) }},
			{Name: "console_logins", Max: maxAllLogins, Used: func() int64 { return int64(len(s.logins.current.Load().list)) }},
		},
	}, nil
}

// authenticate implements access.Authenticate. Credentials from an address that has exceeded the failure limit are still checked,
// because other clients may share the address, but only against cached keys: the node does not wait for the catalog leader or the OIDC
// provider.
func (s *service) authenticate(ctx context.Context, c access.Credential) (*access.Principal, error) {
	p, cache, err := s.check(ctx, c)
	if err == nil || serve.KindOf(err) != serve.Unauthenticated {
		return p, err
	}

	if s.failures.exceeded(c.Addr) {
		if cache != nil {
			cache.request()
		}
		s.failedLogins.Inc()
		return nil, serve.Errorf(serve.Exhausted, "too many failed logins from this address; %v", err)
	}

	if cache != nil {
		// The credential may be newer than the node's cached keys. Clients do not retry authentication errors, so refresh the cache before
		// rejecting it.
		if cache.refresh(ctx) {
			p, _, err = s.check(ctx, c)
		} else {
			err = serve.Errorf(serve.Unavailable, "this node does not know the credential, and cannot find out now whether it is new: try again")
		}
	}

	if err != nil {
		s.failures.add(c.Addr)
		s.failedLogins.Inc()
	}
	return p, err
}

// check verifies a credential against the node's cached keys. If a fresher cache might accept the credential, the returned
// refresher updates that cache.
func (s *service) check(ctx context.Context, c access.Credential) (p *access.Principal, cache *refresher, err error) {
	switch {
	case c.Signature != nil:
		return s.checkSignature(ctx, c.Signature)
	case strings.HasPrefix(c.Token, prefix):
		return s.checkKey(ctx, c.Token)
	case c.Token != "" && s.provider != nil:
		return s.provider.check(ctx, c.Token)
	case c.Token == "" && c.Certificate != nil:
		return s.checkCertificate(ctx, c.Certificate)
	}
	return nil, nil, rejectCredential("an API key begins with " + prefix)
}

func rejectCredential(reason string) error {
	return serve.Errorf(serve.Unauthenticated, "credential not accepted: %s", reason)
}
