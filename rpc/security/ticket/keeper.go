package ticket

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const keyName = "key"

// Keeper has the key of one data type's tickets. The key is a setting, so that a backup restores it with that type.
type Keeper struct {
	get   func() []byte
	put   func(ctx context.Context, key []byte) error
	await func(ctx context.Context, name string) error
	stop  func()
}

// stored is a setting with a key.
type stored[T any] interface {
	*T
	proto.Message
	GetKey() []byte
}

// Keep follows the key in a kind of settings until Close is called. wrap returns the setting for a new key.
func Keep[T any, P stored[T]](env serve.Env, kind serve.SettingKind[T, P], wrap func(key []byte) P) (*Keeper, error) {
	settings, err := kind.Open(env)
	if err != nil {
		return nil, err
	}
	get := func() []byte {
		setting, _ := settings.Get(keyName)
		return setting.Value.GetKey()
	}
	put := func(ctx context.Context, key []byte) error {
		_, err := settings.Put(ctx, keyName, wrap(key), 0)
		return err
	}
	return &Keeper{get, put, settings.Await, settings.Close}, nil
}

// Close stops following the key.
func (k *Keeper) Close() { k.stop() }

// Key returns the key, or nil if this node has none.
func (k *Keeper) Key() []byte { return k.get() }

// HasKey reports whether this node can make tickets.
func (k *Keeper) HasKey() bool { return len(k.get()) > 0 }

// AwaitKey makes sure that this node has the key if there is one. Call it before a ticket is checked.
func (k *Keeper) AwaitKey(ctx context.Context) error { return k.await(ctx, keyName) }

// EnsureKey creates the key if there is none, and waits until this node has it.
func (k *Keeper) EnsureKey(ctx context.Context) error {
	if k.HasKey() {
		return nil
	}
	key := make([]byte, 32)
	_, _ = rand.Read(key) // never fails
	err := k.put(ctx, key)
	if err != nil && serve.CodeOf(err) != fsm.Conflict { // after a conflict, another node has created one
		return serve.Errorf(serve.Unavailable, "cannot store the key for tickets: %v", err)
	}
	for !k.HasKey() {
		if err := sleep.For(ctx, 10*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}
