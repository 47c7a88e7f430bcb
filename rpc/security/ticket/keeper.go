package ticket

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	settingName = "key"
	keySize     = 32
	// maxKeys bounds the work of verifying a ticket, which tries each key.
	maxKeys = 32
	// readOnlyLevel is the feature level from which nodes accept read-only tickets.
	readOnlyLevel = 15
)

// Kind is the setting kind under which a data type stores its signing keys.
type Kind = serve.SettingKind[pb.StoredSigningKeys, *pb.StoredSigningKeys]

// Settings declares the signing keys of a data type. name is stored, and must never change.
//
// A restore adds a new signing key, so the restored cluster accepts the original cluster's tickets, but the original does not accept the
// restored cluster's.
func Settings(name string) Kind {
	return Kind{Name: name, RegenerateSecrets: func(stored *pb.StoredSigningKeys) {
		stored.Keys = slices.Insert(keysOf(stored), 0, newKey())
	}}
}

func newKey() []byte {
	key := make([]byte, keySize)
	_, _ = rand.Read(key) // never fails
	return key
}

// keysOf returns the verification keys, with the signing key first. stored may be nil.
func keysOf(stored *pb.StoredSigningKeys) [][]byte {
	if len(stored.GetKeys()) == 0 && len(stored.GetSecret()) > 0 {
		return [][]byte{stored.Secret}
	}
	return stored.GetKeys()
}

// Keeper signs and verifies the tickets of one data type. Its keys are stored as a catalog setting, so that a backup restores them with
// that type. It is safe for concurrent use.
type Keeper struct {
	node     serve.Node
	settings *serve.Settings[pb.StoredSigningKeys, *pb.StoredSigningKeys]
}

// NewKeeper returns a Keeper that watches the signing keys.
func NewKeeper(env serve.Env, kind Kind) (*Keeper, error) {
	settings, err := kind.Open(env)
	if err != nil {
		return nil, err
	}
	return &Keeper{env.Node, settings}, nil
}

func (k *Keeper) stored() *pb.StoredSigningKeys {
	setting, _ := k.settings.Get(settingName)
	return setting.Value
}

// Secret returns a key for hashes that must stay stable across rotations, or nil if no key exists. It must not be used for signatures.
func (k *Keeper) Secret() []byte { return k.stored().GetSecret() }

// Keys returns the keys whose signatures are valid. The caller must not change them.
func (k *Keeper) Keys() [][]byte { return keysOf(k.stored()) }

// SigningKey returns the key for new signatures, or nil if this node has none.
func (k *Keeper) SigningKey() []byte {
	keys := k.Keys()
	if len(keys) == 0 {
		return nil
	}
	return keys[0]
}

// HasKey reports whether this node can sign tickets.
func (k *Keeper) HasKey() bool { return len(k.Secret()) > 0 }

// HasRevoked reports whether a rotation has ever revoked keys.
func (k *Keeper) HasRevoked() bool {
	stored := k.stored()
	isFirst := func(key []byte) bool { return slices.Equal(key, stored.GetSecret()) }
	return len(stored.GetSecret()) > 0 && !slices.ContainsFunc(keysOf(stored), isFirst)
}

// Now returns the time against which Verify checks the expiry of a ticket.
func (k *Keeper) Now() time.Time { return serve.Now(k.node) }

// Sign signs a ticket with the current key.
func (k *Keeper) Sign(t Ticket) string { return Sign(k.SigningKey(), t) }

// Issue signs a ticket that a client has requested, and creates a signing key if there is none. For a read-only ticket, it returns
// fsm.ErrTooNew until all nodes would accept it.
func (k *Keeper) Issue(ctx context.Context, t Ticket) (string, error) {
	if t.ReadOnly && !serve.AllHaveLevel(k.node, readOnlyLevel) {
		return "", fmt.Errorf("%w: read-only tickets", fsm.ErrTooNew)
	}
	if err := k.EnsureKey(ctx); err != nil {
		return "", err
	}
	return k.Sign(t), nil
}

// Verify decodes a token that any unrevoked key has signed for this area and action. It returns ErrInvalid or ErrExpired otherwise.
func (k *Keeper) Verify(area access.Area, action, text string) (Ticket, error) {
	for _, key := range k.Keys() {
		t, err := Verify(key, area, action, text, k.Now())
		if !errors.Is(err, ErrInvalid) {
			return t, err
		}
	}
	return Ticket{}, ErrInvalid
}

// AwaitKey waits until this node has the signing keys, if any exist. Call it before verifying a ticket.
func (k *Keeper) AwaitKey(ctx context.Context) error { return k.settings.Await(ctx, settingName) }

// EnsureKey creates a key if there is none, and waits until this node has it.
func (k *Keeper) EnsureKey(ctx context.Context) error {
	if k.HasKey() {
		return nil
	}

	_, err := k.settings.Put(ctx, settingName, &pb.StoredSigningKeys{Secret: newKey()}, 0)
	if err != nil && serve.CodeOf(err) != fsm.Conflict { // a conflict means that another node has created the key
		return serve.Errorf(serve.Unavailable, "cannot store the key for tickets: %v", err)
	}

	return sleep.Until(ctx, 10*time.Millisecond, k.HasKey)
}

// Rotate switches to a new signing key. Earlier keys remain valid for verification unless revokePrevious is true. rotated is
// false if the data type has no key yet. It is safe to retry after an error.
func (k *Keeper) Rotate(ctx context.Context, revokePrevious bool) (rotated bool, _ error) {
	if err := k.settings.CatchUp(ctx); err != nil {
		return false, err
	}
	if !k.HasKey() {
		return false, nil
	}
	if len(k.Keys()) >= maxKeys && !revokePrevious {
		return false, serve.Errorf(serve.Conflict, "%d signing keys are valid, the maximum: rotate with revoke_previous", maxKeys)
	}

	// Rotate in two steps, because all live nodes must accept the new key before any node signs with it.
	key := newKey()
	err := k.change(ctx, func(keys [][]byte) [][]byte { return append(keys, key) })
	if err != nil {
		return false, err
	}

	err = k.change(ctx, func(keys [][]byte) [][]byte {
		previous := slices.DeleteFunc(keys, func(other []byte) bool { return revokePrevious || slices.Equal(other, key) })
		return slices.Insert(previous, 0, key)
	})
	return err == nil, err
}

// change applies edit to a copy of the key list and stores the result.
func (k *Keeper) change(ctx context.Context, edit func(keys [][]byte) [][]byte) error {
	_, err := k.settings.Update(ctx, settingName, func(old *pb.StoredSigningKeys) (*pb.StoredSigningKeys, error) {
		return &pb.StoredSigningKeys{Secret: old.GetSecret(), Keys: edit(slices.Clone(keysOf(old)))}, nil
	})
	return err
}
