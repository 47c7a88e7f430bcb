package serve

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Settings is a collection of named configuration messages of one kind that every node needs. The messages are stored
// in the catalog and read from an in-memory cache on each node. A write returns once all live nodes have applied it.
// Create a Settings with SettingKind.Open. It is safe for concurrent use.
type Settings[T any, P messageOf[T]] struct {
	catchUps *sleep.Coalescer
	node     Node
	kind     string
	level    int          // feature level that all members need before a value is stored
	valid    func(P) bool // SettingKind.Validate

	list atomic.Pointer[[]Setting[P]] // the cache, sorted by name; replaced, never modified

	mu       sync.Mutex // serializes refresh and guards revision
	revision uint64     // revision of the settings in list
}

// Setting is one named value in a Settings collection. Value is shared with other readers and must not be modified.
type Setting[P any] struct {
	Name  string
	Value P
	// Revision changes with every write. Pass it to Settings.Put for a compare-and-swap.
	Revision uint64
	// Updated is the time of the last write.
	Updated fsm.Time
}

// SettingKind declares a kind of settings. List it in Type.Settings, so that it is restored with its data type.
type SettingKind[T any, P messageOf[T]] struct {
	// Name is a noun for error messages, such as "link domain". It is stored and must never change.
	Name string
	// Level is the feature level in which the kind was added, if that is later than the level of its data type.
	Level int
	// Validate validates each value before it is stored or restored. If it is nil, every value that can be decoded is
	// accepted.
	Validate func(P) bool
	// CallsExternal reports whether a value makes the cluster call external services, as a webhook does. A restore puts such calls
	// on hold; see AwaitDeliveries. It may be nil.
	CallsExternal func(P) bool
	// RegenerateSecrets modifies a value as it is restored from a backup, so that the restored cluster does not share a secret with
	// the original one. It may be nil.
	RegenerateSecrets func(P)
}

// AnySettingKind is a SettingKind with its message type erased.
type AnySettingKind interface {
	// Kind returns SettingKind.Name.
	Kind() string
	// Inspect decodes and validates a stored value, and reports whether it makes the cluster call external services (see
	// SettingKind.CallsExternal). The message is nil if the value is invalid.
	Inspect(value []byte) (_ proto.Message, delivers bool)
	// WithNewSecrets returns the encoding of a valid value after SettingKind.RegenerateSecrets has replaced its secrets.
	WithNewSecrets(value []byte) ([]byte, error)
}

// Kind implements AnySettingKind.
func (k SettingKind[T, P]) Kind() string { return k.Name }

// Inspect implements AnySettingKind.
func (k SettingKind[T, P]) Inspect(value []byte) (_ proto.Message, delivers bool) {
	m := P(new(T))
	if proto.Unmarshal(value, m) != nil {
		return nil, false
	}
	if k.Validate != nil && !k.Validate(m) {
		return nil, false
	}
	return m, k.CallsExternal != nil && k.CallsExternal(m)
}

// WithNewSecrets implements AnySettingKind.
func (k SettingKind[T, P]) WithNewSecrets(value []byte) ([]byte, error) {
	if k.RegenerateSecrets == nil {
		return value, nil
	}

	m := P(new(T))
	if err := proto.Unmarshal(value, m); err != nil {
		return nil, fmt.Errorf("decode a %s: %w", k.Name, err)
	}
	k.RegenerateSecrets(m)
	return proto.Marshal(m)
}

// AnyRevision, as the expected revision, makes Settings.Put unconditional.
const AnyRevision = ^uint64(0)

// maxSettingBytes is the maximum encoded size of a setting, in bytes. Its base64 form must fit in fsm.MaxBatchBytes.
const maxSettingBytes = 128 << 10

// catchUpTimeout bounds CatchUp. It is short so that the client has time to try another node.
const catchUpTimeout = 2 * time.Second

// catchUpPause limits the rate of a node's queries to the catalog while calls of CatchUp overlap.
const catchUpPause = 10 * time.Millisecond

// Open loads the settings of this kind and keeps them up to date until env.Table is closed.
func (k SettingKind[T, P]) Open(env Env) (*Settings[T, P], error) {
	kind := k.Name
	if env.Types.SettingKind(kind) == nil {
		return nil, fmt.Errorf("no type declares the settings %q, so a backup with them could not be restored: add them to Type.Settings", kind)
	}

	s := &Settings[T, P]{node: env.Node, kind: kind, level: max(k.Level, env.Types.settingLevel(kind)), valid: k.Validate}
	s.list.Store(new([]Setting[P]))
	s.catchUps = sleep.NewCoalescer(catchUpPause)

	stop := env.Node.WatchCatalog(func() {
		if err := s.refresh(); err != nil {
			env.Log.Error("cannot read settings; the previous ones stay in use", "kind", kind, "error", err)
		}
	})
	env.OnClose(stop)

	if err := s.refresh(); err != nil {
		return nil, err
	}
	return s, nil
}

// refresh reloads the cache from the local replica of the catalog if the settings have changed.
func (s *Settings[T, P]) refresh() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	view := s.node.CatalogView()
	defer view.Close()

	revision, err := catalog.SettingsRevision(catalog.View(view), s.kind)
	if err != nil {
		return err
	}
	if revision == s.revision {
		return nil
	}

	stored, err := catalog.Settings(catalog.View(view), s.kind)
	if err != nil {
		return err
	}

	list := make([]Setting[P], len(stored))
	for i, setting := range stored {
		if list[i], err = s.decode(&setting); err != nil {
			return err
		}
	}

	s.revision = revision
	s.list.Store(&list)
	return nil
}

// decode decodes a stored setting. It returns the zero value for nil.
func (s *Settings[T, P]) decode(stored *catalog.Setting) (Setting[P], error) {
	if stored == nil {
		return Setting[P]{}, nil
	}

	value := P(new(T))
	if err := proto.Unmarshal(stored.Value, value); err != nil {
		return Setting[P]{}, fmt.Errorf("decode a %s: %w", s.kind, err)
	}
	return Setting[P]{stored.Name, value, stored.Revision, stored.Updated}, nil
}

// All returns the settings, ordered by name. The caller must not change the slice.
func (s *Settings[T, P]) All() []Setting[P] { return *s.list.Load() }

// Names catches up with the catalog, and returns the names of all settings in sorted order.
func (s *Settings[T, P]) Names(ctx context.Context) (names []string, _ error) {
	if err := s.CatchUp(ctx); err != nil {
		return nil, err
	}

	for _, setting := range s.All() {
		names = append(names, setting.Name)
	}
	return names, nil
}

// CheckFairShare returns an fsm.Exhausted error if a tenant has used up its fair share and may not add a setting. That is
// the case once the number of its settings reaches the remaining free capacity. owns reports whether a setting belongs to the
// tenant. Pass a nil owns for a client with access to the whole area, which is exempt.
func (s *Settings[T, P]) CheckFairShare(owns func(Setting[P]) bool) error {
	list := s.All()
	own := 0
	for _, setting := range list {
		if owns != nil && owns(setting) {
			own++
		}
	}

	free := catalog.MaxSettings - len(list)
	if own > 0 && own >= free {
		return fsm.Errorf(fsm.Exhausted, "cannot add a %s: the client already has %d, which is its fair share of the limit; delete one first", s.kind, own)
	}
	return nil
}

// Cap returns a Cap that reports the number of settings against the given limit.
func (s *Settings[T, P]) Cap(name string, limit int64) Cap {
	return Cap{Name: name, Max: limit, Used: func() int64 { return int64(len(s.All())) }}
}

// Get returns the named setting from the cache, or the zero value and false. The cache may be stale, so call Await
// first if a miss would be reported to a client.
func (s *Settings[T, P]) Get(name string) (Setting[P], bool) {
	list := s.All()
	i, found := slices.BinarySearchFunc(list, name, func(s Setting[P], name string) int { return strings.Compare(s.Name, name) })
	if !found {
		return Setting[P]{}, false
	}
	return list[i], true
}

// Await returns immediately if the named setting is cached, and otherwise calls CatchUp. Afterwards, Get finds
// the setting if it was stored before the call. This matters because the cache is stale after a crash or a network
// partition, and clients do not retry a not-found error.
func (s *Settings[T, P]) Await(ctx context.Context, name string) error {
	if _, found := s.Get(name); found {
		return nil
	}
	return s.CatchUp(ctx)
}

// CatchUp waits until the cache includes all changes that were committed before the call. It returns an Unavailable
// error if that takes too long.
//
// Concurrent calls share their queries. Any client can cause a call by asking for an unknown name, and the catalog's leader would
// otherwise do work for each such request in the cluster.
func (s *Settings[T, P]) CatchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()

	if err := s.catchUps.Do(ctx, func() error { return AwaitCatalog(ctx, s.node) }); err != nil {
		return Errorf(Unavailable, "cannot look up the %s: the catalog is unavailable; try again", s.kind)
	}
	return s.refresh() // the watcher may not have run yet
}

// Put stores a setting if its current revision equals expected (compare-and-swap), and returns an fsm.Conflict error
// otherwise. A setting that does not exist has revision 0. See also AnyRevision.
//
// Each write of a setting is a step of the request in ctx (see StepCaller). If an earlier attempt has taken the step, Put
// stores nothing, and returns the setting as that attempt stored it.
func (s *Settings[T, P]) Put(ctx context.Context, name string, value P, expected uint64) (Setting[P], error) {
	b, err := s.encode(value)
	if err != nil {
		return Setting[P]{}, err
	}

	edit := catalog.SettingEdit{Name: name, Value: b}
	if expected != AnyRevision {
		edit.Expected = &expected
	}

	_, stored, err := s.edit(ctx, s.newChange(ctx, name), edit)
	return stored, err
}

// stepName returns the name of the steps that write the named setting.
func (s *Settings[T, P]) stepName(name string) string { return s.kind + "\x00" + name }

// newChange is like BeginChange for a write that reads nothing first, and so need not look for an earlier attempt.
func (s *Settings[T, P]) newChange(ctx context.Context, name string) *CatalogChange {
	return &CatalogChange{node: s.node, caller: StepCaller(ctx, s.node, s.stepName(name))}
}

// Update performs an optimistic read-modify-write and returns the stored value. It passes the current value, or nil if
// there is none, to next and stores the result. After a concurrent change it calls next again. next must not modify its
// argument. If an earlier attempt of the request has made the update, Update returns that value without calling next.
func (s *Settings[T, P]) Update(ctx context.Context, name string, next func(old P) (P, error)) (P, error) {
	_, stored, err := s.swap(ctx, name, false, func(old Setting[P]) (P, error) { return next(old.Value) })
	return stored.Value, err
}

// Swap is like Update, but also returns the setting that it has replaced, and deletes the setting if next returns nil. stored then has
// the time of the deletion. old is the zero value if there was no setting or, before fsm.IdempotencyLevel, if an earlier attempt has
// made the change. The idempotency record holds both values, so Swap is only for small settings.
func (s *Settings[T, P]) Swap(ctx context.Context, name string, next func(old Setting[P]) (P, error)) (old, stored Setting[P], _ error) {
	return s.swap(ctx, name, AllHaveLevel(s.node, fsm.IdempotencyLevel), next)
}

// swap implements Update and Swap. If recordOld is true, old comes from the command, and so is the same for every attempt.
func (s *Settings[T, P]) swap(ctx context.Context, name string, recordOld bool, next func(Setting[P]) (P, error)) (old, stored Setting[P], _ error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()

	for {
		// Look for the result of an earlier attempt first, because next could reject the value which that attempt has stored.
		c, err := BeginChange(ctx, s.node, s.stepName(name))
		if err != nil {
			return old, stored, err
		}
		if c.Executed {
			if old, stored, err := s.edit(ctx, c, catalog.SettingEdit{Name: name}); CodeOf(err) != fsm.Conflict {
				return old, stored, err
			}
			continue
		}

		if err := s.CatchUp(ctx); err != nil {
			return old, stored, err
		}

		current, _ := s.Get(name)
		value, err := next(current)
		if err != nil {
			return old, stored, err
		}

		edit := catalog.SettingEdit{Name: name, Delete: value == nil, Expected: &current.Revision, WantPrevious: recordOld}
		if value != nil {
			if edit.Value, err = s.encode(value); err != nil {
				return old, stored, err
			}
		}

		if old, stored, err := s.edit(ctx, c, edit); CodeOf(err) != fsm.Conflict {
			if !recordOld {
				old = current
			}
			return old, stored, err
		}
	}
}

// Pause implements Effect.Pause for a setting. mark receives a copy of the value and must set its paused field. Pause returns
// fsm.ErrTooNew until the cluster has reached fsm.IsolationLevel.
func (s *Settings[T, P]) Pause(ctx context.Context, name string, mark func(P)) error {
	// An older node would ignore the paused field.
	if !AllHaveLevel(s.node, fsm.IsolationLevel) {
		return fmt.Errorf("%w: pausing a %s; delete it instead", fsm.ErrTooNew, s.kind)
	}

	_, err := s.Update(ctx, name, func(old P) (P, error) {
		if old == nil {
			return nil, fsm.Errorf(fsm.NotFound, "no %s %q", s.kind, name)
		}
		paused := proto.CloneOf(old)
		mark(paused)
		return paused, nil
	})
	return err
}

// Delete deletes a setting. It returns a NotFound error if there is none, unless an earlier attempt of the request has deleted it.
func (s *Settings[T, P]) Delete(ctx context.Context, name string) error {
	_, _, err := s.edit(ctx, s.newChange(ctx, name), catalog.SettingEdit{Name: name, Delete: true})
	return err
}

// encode validates and marshals a value. It rejects a value if a backup that contains it could not be restored, either
// by this version or by the oldest version that runs in the cluster.
func (s *Settings[T, P]) encode(value P) ([]byte, error) {
	if s.level > fsm.MinLevel && !AllHaveLevel(s.node, s.level) {
		return nil, fmt.Errorf("%w: the %s", fsm.ErrTooNew, s.kind)
	}
	if s.valid != nil && !s.valid(value) {
		return nil, Invalidf("the %s is incomplete or has an invalid field", s.kind)
	}

	b, err := proto.Marshal(value)
	if err != nil {
		return nil, Invalidf("the %s: %v", s.kind, err)
	}
	if len(b) > maxSettingBytes {
		return nil, Invalidf("the %s has %d bytes, the maximum is %d", s.kind, len(b), maxSettingBytes)
	}
	return b, nil
}

// edit commits an edit as the command of c, and returns the setting as it was stored. old is the zero value unless the edit has WantPrevious.
func (s *Settings[T, P]) edit(ctx context.Context, c *CatalogChange, edit catalog.SettingEdit) (old, stored Setting[P], _ error) {
	if err := CheckText("the name of the "+s.kind, edit.Name); err != nil {
		return old, stored, err
	}

	edit.Kind = s.kind
	edit.Actor = Actor(ctx)
	body, err := c.Commit(ctx, catalog.Call(catalog.OpEditSetting, edit))
	if err != nil {
		return old, stored, err
	}

	result, err := catalog.Decode[catalog.Setting](body)
	if err != nil {
		return old, stored, err
	}

	if old, err = s.decode(result.Previous); err != nil {
		return old, stored, err
	}
	stored, err = s.decode(&result)
	return old, stored, err
}
