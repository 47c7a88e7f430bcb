// Package keys manages API keys, the grants of client certificates, and console logins. Get a [Service] from client.Client.Keys.
//
//	key, err := c.Keys().Create(ctx, "shop", []string{"write:queues:shop-*", "read:flags"}, nil)
//
// Another client then authenticates with key.Secret as its client.Config.APIKey. The cluster stores only a hash of the secret, so only
// [Service.Create] and [Service.Rotate] return it. A client can change a key only if it holds all of that key's grants.
//
// Keys are returned as [keyspb.Key].
package keys

import (
	"cmp"
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Service manages the keys of a cluster. It is safe for concurrent use.
type Service struct{ api keyspb.KeysClient }

// New returns the service for the result of client.Client.Conn. Applications call client.Client.Keys instead.
func New(cc grpc.ClientConnInterface) *Service {
	return &Service{api: keyspb.NewKeysClient(conn.Of(cc).Retrying())}
}

// CreateOptions are the optional arguments of [Service.Create].
type CreateOptions struct {
	// Owner is the person who is responsible for the key. The default is the person of the client's credential. Any other owner
	// requires the admin grant.
	Owner string
	// ExpiresAt is when the key expires. The default and maximum is the expiry of the client's own key, if it has one.
	ExpiresAt time.Time
	// Certificate creates no secret, and instead sets the grants of the client certificates with this common name. It requires the
	// admin grant.
	Certificate bool
}

// Create adds a key and returns it with its secret. A name has 1 to 128 letters, digits and characters of "._@-". If it is taken, the
// error is a client.ErrConflict. A key has 1 to 32 grants of the form ROLE, ROLE:AREA or ROLE:AREA:PATTERN.
//
// After a client.ErrOutcomeUnknown the key may exist. Call [Service.Rotate] to get a secret for it.
func (s *Service) Create(ctx context.Context, name string, grants []string, opts *CreateOptions) (*keyspb.Key, error) {
	opts = cmp.Or(opts, &CreateOptions{})
	return s.api.CreateKey(ctx, &keyspb.CreateKeyRequest{
		Name: name, Grants: grants,
		Owner: opts.Owner, ExpiresAt: conn.Timestamp(opts.ExpiresAt), Certificate: opts.Certificate,
	})
}

// RotateOptions are the optional arguments of [Service.Rotate].
type RotateOptions struct {
	// Overlap is how long earlier secrets stay valid, in whole seconds. The default is a day, the maximum 90 days. After a leak, use 0.
	Overlap *time.Duration
	// ExpiresAt replaces the expiry of the key.
	ExpiresAt time.Time
}

// Rotate returns the key with a new secret.
func (s *Service) Rotate(ctx context.Context, name string, opts *RotateOptions) (*keyspb.Key, error) {
	opts = cmp.Or(opts, &RotateOptions{})
	req := &keyspb.RotateKeyRequest{Name: name, ExpiresAt: conn.Timestamp(opts.ExpiresAt)}

	if opts.Overlap != nil {
		seconds, err := conn.Whole("Overlap", *opts.Overlap, time.Second)
		if err != nil {
			return nil, err
		}
		req.Overlap = new(float64(seconds))
	}
	return s.api.RotateKey(ctx, req)
}

// CreateAccessKey returns the key with a new AccessKeyId and SecretAccessKey for SQS clients. The new pair replaces any pair that was
// issued since the key's last rotation.
func (s *Service) CreateAccessKey(ctx context.Context, name string) (*keyspb.Key, error) {
	return s.api.CreateAccessKey(ctx, &keyspb.CreateAccessKeyRequest{Name: name})
}

// QuotaConfig limits the requests of a key on each node. 0 means no limit.
type QuotaConfig struct {
	RequestsPerSecond uint32
	// RequestsInProgress is the maximum number of concurrent requests. Long polls count, but streams do not.
	RequestsInProgress uint32
}

// PutQuota replaces the quota of a key. Requests over the quota are rejected as overloaded. It requires the admin grant.
func (s *Service) PutQuota(ctx context.Context, name string, config QuotaConfig) (*keyspb.Key, error) {
	return s.api.SetKeyQuota(ctx, &keyspb.SetKeyQuotaRequest{
		Name: name, RequestsPerSecond: config.RequestsPerSecond, RequestsInProgress: config.RequestsInProgress,
	})
}

// RevokeOptions are the optional arguments of [Service.Revoke].
type RevokeOptions struct {
	// Certificate means that the name is the common name of client certificates. It requires the admin grant.
	Certificate bool
	// Force allows revoking the last admin key.
	Force bool
	// Pause pauses the schedules, webhooks and logout receivers that the key has set up.
	Pause bool
	// FreeRecords frees the key's idempotency records, so that other clients can use their capacity. It requires the admin grant.
	FreeRecords bool
}

// Revoke permanently revokes a key. The Effects of the result list the resources that the key has created.
func (s *Service) Revoke(ctx context.Context, name string, opts *RevokeOptions) (*keyspb.Key, error) {
	opts = cmp.Or(opts, &RevokeOptions{})
	return s.api.RevokeKey(ctx, &keyspb.RevokeKeyRequest{
		Name: name, Certificate: opts.Certificate,
		Force: opts.Force, Pause: opts.Pause, FreeRecords: opts.FreeRecords,
	})
}

// ListOptions are the optional arguments of [Service.List].
type ListOptions struct {
	// Prefix selects the keys whose names begin with it.
	Prefix string
}

// List yields the keys that the client may see, without secrets: first certificate names and then API keys, each sorted by name.
func (s *Service) List(ctx context.Context, opts *ListOptions) iter.Seq2[*keyspb.Key, error] {
	prefix := cmp.Or(opts, &ListOptions{}).Prefix
	return conn.Pages("", func(token string) ([]*keyspb.Key, string, error) {
		resp, err := s.api.ListKeys(ctx, &keyspb.ListKeysRequest{Prefix: prefix, PageToken: token})
		return resp.GetKeys(), resp.GetNextPageToken(), err
	})
}

// GetIdentity returns the name and grants of the client's own credential. It needs no grant.
func (s *Service) GetIdentity(ctx context.Context) (*keyspb.Identity, error) {
	return s.api.WhoAmI(ctx, &keyspb.WhoAmIRequest{})
}

// ListLogins yields the console logins that the client may see, newest first.
func (s *Service) ListLogins(ctx context.Context) iter.Seq2[*keyspb.Login, error] {
	return conn.Unpaginated(func() ([]*keyspb.Login, error) {
		resp, err := s.api.ListLogins(ctx, &keyspb.ListLoginsRequest{})
		return resp.GetLogins(), err
	})
}

// RevokeLogin revokes a console login. The credential that was used to log in stays valid.
func (s *Service) RevokeLogin(ctx context.Context, id string) (*keyspb.Login, error) {
	return s.api.EndLogin(ctx, &keyspb.EndLoginRequest{Id: id})
}
