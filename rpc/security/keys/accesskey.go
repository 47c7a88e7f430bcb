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

// accessKeyLevel is the feature level from which nodes know access keys.
const accessKeyLevel = 12

// newAccessKey returns an id of 20 and a secret of 40 characters. Some tools for AWS insist on these lengths.
func newAccessKey() (id, secret string) {
	var b [30]byte
	_, _ = rand.Read(b[:]) // never fails
	return (access.AccessKeyPrefix + rand.Text())[:20], base64.RawURLEncoding.EncodeToString(b[:])
}

func accessSecretPlace(id string) []byte { return []byte("access key " + id) }

// CreateAccessKey implements the method of that name.
func (s *service) CreateAccessKey(ctx context.Context, q *pb.CreateAccessKeyRequest) (*pb.Key, error) {
	caller := access.From(ctx)
	if err := checkName(caller, q.Name, false); err != nil {
		return nil, err
	}

	id, text := newAccessKey()
	sealed, err := s.sealer.Encrypt([]byte(text), accessSecretPlace(id))
	if err != nil {
		return nil, err
	}

	var next *pb.StoredKey
	var holder access.Principal
	err = s.store.change(ctx, func(v *version) (edit, error) {
		old := v.records[idOf(q.Name, false)]
		if old == nil || old.Key.RevokedAt != nil {
			return edit{}, noKey(q.Name)
		}

		// The same rules as for a rotation, which also gives the caller a secret of the key.
		if err := cmp.Or(covers(caller, old.grants), actsFor(caller, old.Key.Owner), s.checkExpiry(old.Key.ExpiresAt, v.expiryOf(caller))); err != nil {
			return edit{}, err
		}

		next = proto.CloneOf(old.StoredKey)
		holder.Grants = old.grants
		newest := next.Secrets[len(next.Secrets)-1]
		next.Key.AccessKeyId, newest.AccessKeyId, newest.SealedAccessSecret = id, id, sealed
		return edit{old.id, next}, nil
	})
	if err != nil {
		return nil, err
	}

	if !holder.MaySome(access.Read, access.Queues) {
		serve.Warnf(ctx, "the key %q has no grant for queues, and access keys work only for SQS", q.Name)
	}

	next.Key.SecretAccessKey = text
	return next.Key, nil
}

// accessKey is the access key of a secret.
type accessKey struct {
	of        *secret
	sealed    []byte
	principal *access.Principal
}

// addAccessKey adds the access key of a secret to a version that is being loaded.
func (s *store) addAccessKey(v *version, of *secret, stored *pb.StoredSecret) {
	id := stored.AccessKeyId
	p := *of.principal
	p.Valid = func() bool {
		current := s.current.Load().accessKeys[id]
		return current != nil && s.use(current.of)
	}

	v.accessKeys[id] = &accessKey{of, stored.SealedAccessSecret, &p}
}

func (s *service) checkSignature(ctx context.Context, signature *access.Signature) (*access.Principal, *job, error) {
	v, err := s.store.trusted(ctx)
	if err != nil {
		return nil, nil, err
	}

	found := v.accessKeys[signature.AccessKeyID]
	if found == nil {
		return nil, s.store.leader, refusal("the access key id is unknown, or was replaced or revoked")
	}

	text, err := s.sealer.Decrypt(found.sealed, accessSecretPlace(signature.AccessKeyID))
	if err != nil {
		return nil, nil, serve.Errorf(serve.Unavailable, "this node cannot check the signature: the access key is %v", err)
	}

	if err := signature.Verify(string(text)); err != nil {
		return nil, nil, err
	}
	if !s.store.use(found.of) {
		return nil, nil, refusal("the API key of this access key has expired or was rotated")
	}
	return found.principal, nil, nil
}
