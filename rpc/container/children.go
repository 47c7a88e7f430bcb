package container

import (
	"context"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ChildKey returns the catalog name of a child: a setting that belongs to a container, such as a rule. The separator is a space, so
// the names of containers with children must not contain one.
func ChildKey(container, name string) string { return container + " " + name }

// Children returns the children of a container. all must be sorted by name, and the names must come from ChildKey.
func Children[P any](all []serve.Setting[P], container string) []serve.Setting[P] {
	if len(all) == 0 {
		return nil
	}

	search := func(key string) int {
		i, _ := slices.BinarySearchFunc(all, key, func(s serve.Setting[P], key string) int { return strings.Compare(s.Name, key) })
		return i
	}
	return all[search(container+" "):search(container+"!")]
}

// CheckChildFairShare returns an fsm.Exhausted error if a tenant that owns the containers in own may not add another child.
func CheckChildFairShare[T any, P pointer[T]](children *serve.Settings[T, P], own tenant.Names) error {
	if own.All() {
		return nil
	}

	return children.CheckFairShare(func(child serve.Setting[P]) bool {
		container, _, _ := strings.Cut(child.Name, " ")
		return own.Owns(container)
	})
}

// DeleteChildren deletes the children of a container. If deletedAt is not 0, it spares those stored after that time, which belong
// to a new container of the same name.
func DeleteChildren[T any, P pointer[T]](ctx context.Context, children *serve.Settings[T, P], container string, deletedAt fsm.Time) error {
	if err := children.CatchUp(ctx); err != nil {
		return err
	}

	for _, child := range Children(children.All(), container) {
		if deletedAt != 0 && child.Updated > deletedAt {
			continue
		}
		if err := ignoreNotFound(children.Delete(ctx, child.Name)); err != nil {
			return err
		}
	}
	return nil
}
