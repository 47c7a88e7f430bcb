package eval

import (
	"iter"
	"slices"
	"strings"
	"sync"

	"github.com/tidwall/btree"
)

// Set holds the items of one environment at one revision. It is immutable and safe for concurrent use. A nil *Set is
// empty.
type Set struct {
	revision           uint32
	timeDependentItems int // number of items whose result depends on the current time
	memory             int64

	copyMu                    sync.Mutex // serializes With: copying a B-tree writes to a field that readers do not use
	flags, segments, settings btree.Map[string, *Item]
	dependents                btree.Map[string, Name] // reverse references; key: indexKey of the target, then of the referrer
}

func (n Name) indexKey() string { return string(n.Kind) + "/" + n.Key + "\x00" }

// tree returns the B-tree for a kind of item, or nil for a nil set or an unknown kind.
func (s *Set) tree(kind Kind) *btree.Map[string, *Item] {
	switch {
	case s == nil:
	case kind == Flag:
		return &s.flags
	case kind == Segment:
		return &s.segments
	case kind == Settings:
		return &s.settings
	}
	return nil
}

// With returns a new set in which the items in remove are deleted and then those in put are stored. s is unchanged, and the two
// sets share their unchanged parts (copy-on-write).
func (s *Set) With(revision uint32, put []*Item, remove []Name) *Set {
	next := &Set{revision: revision}
	if s != nil {
		s.copyMu.Lock()
		next.flags = *s.flags.Copy()
		next.segments = *s.segments.Copy()
		next.settings = *s.settings.Copy()
		next.dependents = *s.dependents.Copy()
		next.timeDependentItems = s.timeDependentItems
		next.memory = s.memory
		s.copyMu.Unlock()
	}

	for _, name := range remove {
		if old := next.Get(name); old != nil {
			next.tree(name.Kind).Delete(name.Key)
			next.unindex(old)
		}
	}

	for _, item := range put {
		if old, replaced := next.tree(item.Kind).Set(item.Key, item); replaced {
			next.unindex(old)
		}
		next.index(item)
	}
	return next
}

func (s *Set) index(item *Item) {
	s.memory += int64(item.memoryBytes)
	for _, u := range item.refs {
		s.dependents.Set(u.indexKey()+item.indexKey(), item.Name)
	}

	if item.dependsOnTime {
		s.timeDependentItems++
	}
}

func (s *Set) unindex(item *Item) {
	s.memory -= int64(item.memoryBytes)
	for _, u := range item.refs {
		s.dependents.Delete(u.indexKey() + item.indexKey())
	}

	if item.dependsOnTime {
		s.timeDependentItems--
	}
}

// Revision returns the revision that was passed to With.
func (s *Set) Revision() uint32 {
	if s == nil {
		return 0
	}
	return s.revision
}

// Get returns an item, or nil if it does not exist.
func (s *Set) Get(name Name) (item *Item) {
	if tree := s.tree(name.Kind); tree != nil {
		item, _ = tree.Get(name.Key)
	}
	return item
}

// Len returns the number of items of a kind.
func (s *Set) Len(kind Kind) int {
	if tree := s.tree(kind); tree != nil {
		return tree.Len()
	}
	return 0
}

// All returns the items of a kind in the order of their keys. It starts after the given key, unless that is empty.
func (s *Set) All(kind Kind, after string) iter.Seq[*Item] {
	return func(yield func(*Item) bool) {
		if tree := s.tree(kind); tree != nil {
			tree.Ascend(after, func(key string, item *Item) bool { return (after != "" && key == after) || yield(item) })
		}
	}
}

// Items returns the items of the given kinds, kind by kind, in the order of their keys.
func (s *Set) Items(kinds ...Kind) iter.Seq[*Item] {
	return func(yield func(*Item) bool) {
		for _, kind := range kinds {
			for item := range s.All(kind, "") {
				if !yield(item) {
					return
				}
			}
		}
	}
}

// Dependents returns the items that refer to an item directly, sorted by kind and key.
func (s *Set) Dependents(name Name) (users []Name) {
	if s == nil {
		return nil
	}

	prefix := name.indexKey()
	s.dependents.Ascend(prefix, func(key string, user Name) bool {
		if !strings.HasPrefix(key, prefix) {
			return false
		}
		users = append(users, user)
		return true
	})
	return users
}

// DependsOnTime reports whether a result can change while the set and the context stay the same.
func (s *Set) DependsOnTime() bool { return s != nil && s.timeDependentItems > 0 }

func (s *Set) oldSplit() bool {
	settings := s.Get(Name{Kind: Settings})
	return settings != nil && settings.oldSplit
}

// Reachable does a breadth-first search from the given names, following next. It returns each name once.
func Reachable(names []Name, next func(Name) []Name) (found []Name) {
	seen := make(map[Name]bool)
	for queue := slices.Clone(names); len(queue) > 0; queue = queue[1:] {
		if name := queue[0]; !seen[name] {
			seen[name] = true
			found = append(found, name)
			queue = append(queue, next(name)...)
		}
	}
	return found
}

// AffectedFlags returns the keys of the changed flags, and of those that depend on a changed item. All flags depend on the settings;
// if they have changed, a key can appear twice.
func (s *Set) AffectedFlags(changed []Name) (keys []string) {
	for _, name := range Reachable(changed, s.Dependents) {
		switch name.Kind {
		case Flag:
			keys = append(keys, name.Key)
		case Settings:
			for item := range s.All(Flag, "") {
				keys = append(keys, item.Key)
			}
		}
	}
	return keys
}

// WithDependencies returns the given items and their transitive dependencies. Items that do not exist are omitted.
func (s *Set) WithDependencies(names ...Name) map[Name]bool {
	needed := make(map[Name]bool)
	for queue := slices.Clone(names); len(queue) > 0; queue = queue[1:] {
		if item := s.Get(queue[0]); item != nil && !needed[item.Name] {
			needed[item.Name] = true
			queue = append(queue, item.Uses()...)
		}
	}
	return needed
}

// Prunable returns the flags and segments to delete when a document is applied with prune: those for which inDocument is
// false. Killed flags and their dependencies are kept, because deleting a flag would turn off its kill switch. killed lists the
// flags that are kept for that reason.
func (s *Set) Prunable(inDocument func(Name) bool) (deleted []*Item, killed []Name) {
	for item := range s.All(Flag, "") {
		if item.Killed != "" && !inDocument(item.Name) {
			killed = append(killed, item.Name)
		}
	}

	needed := s.WithDependencies(killed...)
	for item := range s.Items(Segment, Flag) {
		if !inDocument(item.Name) && !needed[item.Name] {
			deleted = append(deleted, item)
		}
	}
	return deleted, killed
}
