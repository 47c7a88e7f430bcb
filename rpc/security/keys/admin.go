package keys

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// fullAdmin is the unrestricted admin grant.
var fullAdmin = access.Grant{Role: access.Admin, Area: access.Everything, Pattern: "*"}

const retryInterval = 250 * time.Millisecond

// isAdminKey reports whether r is an admin key: an API key with the grant admin and no expiry. It also returns true for a revoked admin key.
func (r *record) isAdminKey() bool {
	return !r.Key.Certificate && r.Key.ExpiresAt == nil && slices.Contains(r.grants, fullAdmin)
}

// isLastAdmin reports whether r is the only valid admin key.
func (v *keySnapshot) isLastAdmin(r *record) bool {
	return r.isAdminKey() && !slices.ContainsFunc(v.list, func(other *record) bool {
		return other != r && other.isAdminKey() && other.Key.RevokedAt == nil
	})
}

// FirstAdminKey creates the cluster's initial admin key and returns its secret. It returns "" if the cluster has ever had an
// admin key. It blocks until the cluster can store keys.
func FirstAdminKey(ctx context.Context, local serve.Local) (string, error) {
	if s, found := serve.EngineOf[*service](local.Table); found {
		return s.firstAdminKey(ctx)
	}
	return "", errors.New("the node has no service for keys")
}

func (s *service) firstAdminKey(ctx context.Context) (string, error) {
	select {
	case <-s.adminKeyStored:
	case <-ctx.Done():
		return "", ctx.Err()
	}

	text := Generate()
	hash := digest(sha256.Sum256([]byte(text)))
	var createdByUs bool
	err := s.changeWithRetry(ctx, func(v *keySnapshot) (edit, error) {
		if slices.ContainsFunc(v.list, (*record).isAdminKey) {
			createdByUs = v.find(hash) != nil // an earlier attempt with an unknown outcome may have stored our key
			return edit{}, nil
		}

		createdByUs = true
		if v.records[idOf("admin", false)] != nil {
			return s.adminKeyEdit(adminKeyName(hash), hash), nil
		}
		return s.adminKeyEdit("admin", hash), nil
	})
	if err != nil || !createdByUs {
		return "", err
	}

	return text, nil
}

// installAdminKey stores Options.AdminKey. The key's record remains in the catalog after a rotation or revocation, so a restart does not
// reinstall the old secret.
func (s *service) installAdminKey(ctx context.Context) {
	name := adminKeyName(s.adminKeyHash)
	err := s.changeWithRetry(ctx, func(v *keySnapshot) (edit, error) {
		id := idOf(name, false)
		switch secretStored, nameTaken := v.find(s.adminKeyHash) != nil, v.records[id] != nil; {
		case secretStored && nameTaken:
		case secretStored: // stored under another name: add a tombstone, or a restart would reinstall it once revoked
			return edit{id, &pb.StoredKey{Key: &pb.Key{Name: name, CreatedBy: access.NodeName, RevokedAt: timestamppb.New(s.store.now())}}}, nil
		case nameTaken:
			s.log.Warn("the key in --admin-key-file was revoked or rotated and has no effect", "key", name)
		default:
			s.log.Warn("storing the key in --admin-key-file as an admin key", "key", name)
			return s.adminKeyEdit(name, s.adminKeyHash), nil
		}
		return edit{}, nil
	})
	if err == nil {
		close(s.adminKeyStored)
	}
}

func adminKeyName(hash digest) string { return "admin-" + hex.EncodeToString(hash[:4]) }

// adminKeyEdit returns the edit that creates an admin key.
func (s *service) adminKeyEdit(name string, hash digest) edit {
	return edit{idOf(name, false), &pb.StoredKey{
		Key:     &pb.Key{Name: name, Grants: []string{fullAdmin.String()}, Owner: "admin", CreatedBy: access.NodeName, CreatedAt: timestamppb.New(s.store.now())},
		Secrets: []*pb.StoredSecret{{Sha256: hash[:]}},
	}}
}

// changeWithRetry retries a change until it succeeds or ctx is done.
func (s *service) changeWithRetry(ctx context.Context, plan func(*keySnapshot) (edit, error)) error {
	for {
		err := s.store.change(ctx, plan)
		if err == nil {
			return nil
		}

		delay := retryInterval
		if serve.KindOf(err) != serve.Unavailable && !errors.Is(err, fsm.ErrOutcomeUnknown) {
			s.log.Error("cannot store the admin key; trying again", "error", err)
			delay = serve.RequestTimeout
		}

		if err := sleep.For(ctx, delay); err != nil {
			return err
		}
	}
}
