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
)

// Settings are named messages of one kind that every node needs. They are stored in the catalog, and read from a copy
// in the node's memory. A change returns when all live nodes have it.
type Settings[T any, P messageOf[T]] struct {
	node Node
	kind string
	// level is the feature level that all members need before a value is stored. valid is SettingKind.Valid.
	level int
	valid func(P) bool

	stop func()
	list atomic.Pointer[[]Setting[P]]

	mu       sync.Mutex // held while the copy is refreshed
	revision uint64
}

// Setting is one of the Settings. Its value is shared and must not be changed.
type Setting[P any] struct {
	Name     string
	Value    P
	Revision uint64
	Updated  fsm.Time
}

// SettingKind declares a kind of settings. List it in Type.Settings, so that it is restored with its data type.
type SettingKind[T any, P messageOf[T]] struct {
	// Name is a noun for error messages, such as "link domain". It is stored and must never change.
	Name string
	// Level is the feature level in which the kind was added, if that is later than the level of its data type.
	Level int
	// Valid checks each value that is stored or restored. It is nil if the type can use any value that can be decoded.
	Valid func(P) bool
	// Delivers reports whether a value makes the cluster call other services; see AwaitDeliveries. It may be nil.
	Delivers func(P) bool
	// Renew changes a value on its way from a backup into a cluster, so that the copy does not share a secret with the
	// original. It may be nil.
	Renew func(P)
}

// AnySettingKind is a SettingKind of any message.
type AnySettingKind interface {
	// Kind returns the name.
	Kind() string
	// Inspect decodes a value, and applies Valid and Delivers. The message is nil if the value is invalid.
	Inspect(value []byte) (_ proto.Message, delivers bool)
	// Renewed applies Renew to a valid value.
	Renewed(value []byte) ([]byte, error)
}

// Kind implements AnySettingKind.
func (k SettingKind[T, P]) Kind() string { return k.Name }

// Inspect implements AnySettingKind.
func (k SettingKind[T, P]) Inspect(value []byte) (_ proto.Message, delivers bool) {
	m := P(new(T))
	if proto.Unmarshal(value, m) != nil {
		return nil, false
	}
	if k.Valid != nil && !k.Valid(m) {
		return nil, false
	}
	return m, k.Delivers != nil && k.Delivers(m)
}

// Renewed implements AnySettingKind.
func (k SettingKind[T, P]) Renewed(value []byte) ([]byte, error) {
	if k.Renew == nil {
		return value, nil
	}

	m := P(new(T))
	if err := proto.Unmarshal(value, m); err != nil {
		return nil, fmt.Errorf("decode a %s: %w", k.Name, err)
	}
	k.Renew(m)
	return proto.Marshal(m)
}

// AnyRevision makes Settings.Put replace whatever is stored.
const AnyRevision = ^uint64(0)

// maxSetting is the maximum size of a setting in bytes. In base64, it must fit into fsm.MaxFrameBytes.
const maxSetting = 128 << 10

// awaitTimeout leaves callers time to try another node.
const awaitTimeout = 2 * time.Second

// Open follows the settings of the kind until Close is called.
func (k SettingKind[T, P]) Open(env Env) (*Settings[T, P], error) {
	kind := k.Name
	if env.Types.SettingKind(kind) == nil {
		return nil, fmt.Errorf("no type declares the settings %q, so a backup with them could not be restored: add them to Type.Settings", kind)
	}

	s := &Settings[T, P]{node: env.Node, kind: kind, level: max(k.Level, env.Types.settingLevel(kind)), valid: k.Valid}
	s.list.Store(new([]Setting[P]))

	s.stop = env.Node.WatchCatalog(func() {
		if err := s.refresh(); err != nil {
			env.Log.Error("cannot read settings; the previous ones stay in use", "kind", kind, "error", err)
		}
	})

	if err := s.refresh(); err != nil {
		s.stop()
		return nil, err
	}
	return s, nil
}

// Close stops following the catalog.
func (s *Settings[T, P]) Close() { s.stop() }

func (s *Settings[T, P]) refresh() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	view := s.node.CatalogView()
	defer view.Close()

	revision, err := catalog.SettingsRevision(catalog.View(view), s.kind)
	if err != nil || revision == s.revision {
		return err
	}

	stored, err := catalog.Settings(catalog.View(view), s.kind)
	if err != nil {
		return err
	}

	list := make([]Setting[P], len(stored))
	for i, one := range stored {
		list[i] = Setting[P]{one.Name, new(T), one.Revision, one.Updated}
		if err := proto.Unmarshal(one.Value, list[i].Value); err != nil {
			return fmt.Errorf("decode a %s: %w", s.kind, err)
		}
	}

	s.revision = revision
	s.list.Store(&list)
	return nil
}

// All returns the settings, ordered by name. The caller must not change the slice.
func (s *Settings[T, P]) All() []Setting[P] { return *s.list.Load() }

// CheckShare returns an error if a caller may not add a setting. owns reports whether a setting counts against its share.
// A caller with the whole area passes nil.
func (s *Settings[T, P]) CheckShare(owns func(Setting[P]) bool) error {
	list := s.All()
	own := 0
	for _, one := range list {
		if owns != nil && owns(one) {
			own++
		}
	}

	if own > 0 && own >= catalog.MaxSettings-len(list) {
		return fsm.Errorf(fsm.Exhausted, "cannot add a %s: the names of this caller have %d, more than is left for others; delete one first", s.kind, own)
	}
	return nil
}

// Cap returns the cap on the number of the settings.
func (s *Settings[T, P]) Cap(name string, most int64) Cap {
	return Cap{Name: name, Max: most, Used: func() int64 { return int64(len(s.All())) }}
}

// Get returns the setting with a name. If there is none, it returns the zero value and false.
func (s *Settings[T, P]) Get(name string) (Setting[P], bool) {
	list := s.All()
	i, found := slices.BinarySearchFunc(list, name, func(s Setting[P], name string) int { return strings.Compare(s.Name, name) })
	if !found {
		return Setting[P]{}, false
	}
	return list[i], true
}

// Await returns at once if this node knows a setting. Otherwise it waits until the copy is current, so that Get does not deny
// what was stored before the call: a node that has crashed or was cut off is behind, and callers do not retry a refusal.
func (s *Settings[T, P]) Await(ctx context.Context, name string) error {
	if _, found := s.Get(name); found {
		return nil
	}
	return s.CatchUp(ctx)
}

// CatchUp waits until the copy has all changes from before the call.
func (s *Settings[T, P]) CatchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, awaitTimeout)
	defer cancel()
	if err := AwaitCatalog(ctx, s.node); err != nil {
		return Errorf(Unavailable, "this node cannot find out whether the %s exists: try again", s.kind)
	}
	return s.refresh() // the watcher may not have run yet
}

// Put stores a setting if it has the expected revision, and returns a conflict otherwise. A setting that does not exist
// has revision 0.
func (s *Settings[T, P]) Put(ctx context.Context, name string, value P, expected uint64) (Setting[P], error) {
	b, err := s.encode(value)
	if err != nil {
		return Setting[P]{}, err
	}

	edit := catalog.SettingEdit{Name: name, Value: b}
	if expected != AnyRevision {
		edit.Expected = &expected
	}

	stored, err := s.edit(ctx, edit)
	if err != nil {
		return Setting[P]{}, err
	}
	return Setting[P]{name, value, stored.Revision, stored.Updated}, nil
}

// Update stores what next makes of the current setting, which is nil if there is none, and returns it. After a concurrent change, it
// calls next again. next must not change its argument.
func (s *Settings[T, P]) Update(ctx context.Context, name string, next func(old P) (P, error)) (P, error) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()

	for {
		if err := s.CatchUp(ctx); err != nil {
			return nil, err
		}

		old, _ := s.Get(name)
		value, err := next(old.Value)
		if err != nil {
			return nil, err
		}

		if _, err := s.Put(ctx, name, value, old.Revision); CodeOf(err) != fsm.Conflict {
			return value, err
		}
	}
}

// Pause implements Effect.Pause for a setting whose pause was added in fsm.IsolationLevel. mark gets a copy of the value.
func (s *Settings[T, P]) Pause(ctx context.Context, name string, mark func(P)) error {
	// An older node would ignore the mark.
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

// Delete deletes a setting. It returns a NotFound error if there is none.
func (s *Settings[T, P]) Delete(ctx context.Context, name string) error {
	_, err := s.edit(ctx, catalog.SettingEdit{Name: name, Delete: true})
	return err
}

// PutOnce is like Put with AnyRevision. If the caller's request is repeated, it does not undo a change that came in between.
func (s *Settings[T, P]) PutOnce(ctx context.Context, c Caller, name string, value P) error {
	b, err := s.encode(value)
	if err != nil {
		return err
	}
	return s.editOnce(ctx, c, catalog.SettingEdit{Name: name, Value: b})
}

// DeleteOnce is like Delete. If the caller's request is repeated, it gets the first answer and deletes nothing.
func (s *Settings[T, P]) DeleteOnce(ctx context.Context, c Caller, name string) error {
	return s.editOnce(ctx, c, catalog.SettingEdit{Name: name, Delete: true})
}

// encode rejects a value that would make backups of the cluster impossible to restore, by this version or by its oldest member.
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
	if len(b) > maxSetting {
		return nil, Invalidf("the %s has %d bytes, the maximum is %d", s.kind, len(b), maxSetting)
	}
	return b, nil
}

func (s *Settings[T, P]) command(ctx context.Context, edit catalog.SettingEdit) (fsm.Call, error) {
	if err := CheckText("the name of the "+s.kind, edit.Name); err != nil {
		return fsm.Call{}, err
	}
	edit.Kind, edit.Actor = s.kind, Actor(ctx)
	return catalog.Call(catalog.OpEditSetting, edit), nil
}

func (s *Settings[T, P]) edit(ctx context.Context, edit catalog.SettingEdit) (catalog.Setting, error) {
	call, err := s.command(ctx, edit)
	if err != nil {
		return catalog.Setting{}, err
	}
	return ChangeCatalog[catalog.Setting](ctx, s.node, call)
}

func (s *Settings[T, P]) editOnce(ctx context.Context, c Caller, edit catalog.SettingEdit) error {
	call, err := s.command(ctx, edit)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()

	out, err := c.Propose(ctx, CatalogGroup, CallID{Number: 1}, call)
	if err != nil {
		return err
	}

	if _, err := Only(out); err != nil {
		return err
	}

	s.node.SpreadCatalog(ctx, out.Index)
	return nil
}
