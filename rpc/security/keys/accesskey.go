package keys

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// accessKeyLevel is the feature level that introduced access keys.
const accessKeyLevel = 12

// newAccessKey returns a 20-character id and a 40-character secret. Some AWS tools require these lengths.
func newAccessKey() (id, secret string) {
	var b [30]byte
	_, _ = rand.Read(b[:]) // never fails
	return (access.AccessKeyPrefix + rand.Text())[:20], base64.RawURLEncoding.EncodeToString(b[:])
}

// accessSecretAAD returns the associated data that binds an encrypted secret to its access key id.
func accessSecretAAD(id string) []byte { return []byte("access key " + id) }

// CreateAccessKey implements the RPC of the same name.
func (s *service) CreateAccessKey(ctx context.Context, req *pb.CreateAccessKeyRequest) (*pb.Key, error) {
	caller := access.From(ctx)
	if err := checkName(caller, req.Name, false); err != nil {
		return nil, err
	}

	id, plaintext := newAccessKey()
	ciphertext, err := s.cipher.Encrypt([]byte(plaintext), accessSecretAAD(id))
	if err != nil {
		return nil, err
	}

	var next *pb.StoredKey
	var holder access.Principal
	err = s.store.change(ctx, func(v *keySnapshot) (edit, error) {
		old := v.records[idOf(req.Name, false)]
		if old == nil || old.Key.RevokedAt != nil {
			return edit{}, keyNotFound(req.Name)
		}

		// Apply the same checks as RotateKey does, because both calls give the client a secret for the key.
		if err := cmp.Or(checkGrants(caller, old.grants), checkOwner(caller, old.Key.Owner), s.checkExpiry(old.Key.ExpiresAt, v.expiryOf(caller))); err != nil {
			return edit{}, err
		}

		next = proto.CloneOf(old.StoredKey)
		holder.Grants = old.grants
		newest := next.Secrets[len(next.Secrets)-1]
		next.Key.AccessKeyId, newest.AccessKeyId, newest.SealedAccessSecret = id, id, ciphertext
		return edit{old.id, next}, nil
	})
	if err != nil {
		return nil, err
	}

	if !holder.MaySome(access.Read, access.Queues) && !holder.MaySome(access.Send, access.Queues) {
		serve.Warnf(ctx, "the key %q has no grant for queues, and access keys work only for SQS", req.Name)
	}

	next.Key.SecretAccessKey = plaintext
	return next.Key, nil
}

// accessKey is an SQS access key. It is tied to one secret of an API key.
type accessKey struct {
	secret    *secret
	encrypted []byte
	principal *access.Principal
}

// addAccessKey adds the access key in stored, which belongs to the API key secret parent, to the snapshot that load is building.
func (s *store) addAccessKey(v *keySnapshot, parent *secret, stored *pb.StoredSecret) {
	id := stored.AccessKeyId
	p := *parent.principal
	p.Valid = func() bool {
		current := s.current.Load().accessKeys[id]
		return current != nil && s.use(current.secret)
	}

	v.accessKeys[id] = &accessKey{parent, stored.SealedAccessSecret, &p}
}

// checkSignature authenticates a request that was signed with an access key. See service.check for the results.
func (s *service) checkSignature(ctx context.Context, signature *access.Signature) (*access.Principal, *refresher, error) {
	v, err := s.store.freshSnapshot(ctx)
	if err != nil {
		return nil, nil, err
	}

	found := v.accessKeys[signature.AccessKeyID]
	if found == nil {
		return nil, s.store.revisionCheck, rejectCredential("the access key id is unknown, or was replaced or revoked")
	}

	plaintext, err := s.cipher.Decrypt(found.encrypted, accessSecretAAD(signature.AccessKeyID))
	if err != nil {
		return nil, nil, serve.Errorf(serve.Unavailable, "this node cannot check the signature: the access key is %v", err)
	}

	if err := signature.Verify(string(plaintext)); err != nil {
		return nil, nil, err
	}
	if !s.store.use(found.secret) {
		return nil, nil, rejectCredential("the API key of this access key has expired or was rotated")
	}
	return found.principal, nil, nil
}
