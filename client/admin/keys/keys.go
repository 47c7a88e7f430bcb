// Package keys manages API keys and the names of client certificates. To use it, call client.Client.Keys.
package keys

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses. keys.proto describes their fields.
type (
	Key           = pb.Key
	CreateRequest = pb.CreateKeyRequest
	RotateRequest = pb.RotateKeyRequest
	QuotaRequest  = pb.SetKeyQuotaRequest
	RevokeRequest = pb.RevokeKeyRequest
	Identity      = pb.Identity
	Login         = pb.Login
)

// Keys manages the keys of a cluster. It is safe for concurrent use.
type Keys struct{ api pb.KeysClient }

// New returns the keys API for a connection. Applications use client.Client.Keys instead.
func New(c *conn.Conn) *Keys { return &Keys{pb.NewKeysClient(c.Retrying())} }

// Create creates a key and returns it with its secret. If the response is lost, call Rotate to get a new secret.
func (k *Keys) Create(ctx context.Context, req *CreateRequest) (*Key, error) {
	return k.api.CreateKey(ctx, req)
}

// Rotate returns the key with a new secret. Earlier secrets stay valid for the grace period req.Overlap.
func (k *Keys) Rotate(ctx context.Context, req *RotateRequest) (*Key, error) {
	return k.api.RotateKey(ctx, req)
}

// CreateAccessKey returns the key with a new AccessKeyId and SecretAccessKey for SQS clients. The new pair replaces any pair that was
// issued since the key's last rotation.
func (k *Keys) CreateAccessKey(ctx context.Context, name string) (*Key, error) {
	return k.api.CreateAccessKey(ctx, &pb.CreateAccessKeyRequest{Name: name})
}

// SetQuota replaces the per-node request limits of a key. Requests over the quota are rejected as overloaded.
func (k *Keys) SetQuota(ctx context.Context, req *QuotaRequest) (*Key, error) {
	return k.api.SetKeyQuota(ctx, req)
}

// Revoke permanently revokes a key.
func (k *Keys) Revoke(ctx context.Context, req *RevokeRequest) (*Key, error) {
	return k.api.RevokeKey(ctx, req)
}

// List returns all keys that the caller may see, without secrets.
func (k *Keys) List(ctx context.Context) ([]*Key, error) {
	var list []*Key
	for req := new(pb.ListKeysRequest); ; {
		page, err := k.api.ListKeys(ctx, req)
		if err != nil {
			return nil, err
		}

		list = append(list, page.Keys...)
		req.PageToken = page.NextPageToken
		if req.PageToken == "" {
			return list, nil
		}
	}
}

// WhoAmI returns the name and grants of the client's credential.
func (k *Keys) WhoAmI(ctx context.Context) (*Identity, error) {
	return k.api.WhoAmI(ctx, &pb.WhoAmIRequest{})
}

// Logins returns the console logins that the caller may see, newest first.
func (k *Keys) Logins(ctx context.Context) ([]*Login, error) {
	list, err := k.api.ListLogins(ctx, &pb.ListLoginsRequest{})
	return list.GetLogins(), err
}

// EndLogin revokes a console login. The credential that was used to log in stays valid.
func (k *Keys) EndLogin(ctx context.Context, id string) (*Login, error) {
	return k.api.EndLogin(ctx, &pb.EndLoginRequest{Id: id})
}
