package restore

import (
	"context"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// internalRowOwner is implemented by the engine of a data type in which the nodes themselves store rows, all in one shard. A new
// cluster may already have such internal rows, and they must not block a restore.
type internalRowOwner interface {
	// HasOnlyOwn reports whether typeID is the engine's data type, and the shard with the internal rows has no other rows of that type.
	HasOnlyOwn(ctx context.Context, typeID uint8) (bool, error)
	EraseOwn(context.Context) error
}

// occupiedIn returns the types that have data. A type appears once for each shard that has rows of it.
func occupiedIn(states []fsm.Restore) (types []uint8) {
	for _, state := range states {
		types = append(types, state.Occupied...)
	}
	return types
}

// ensureEmpty returns an error if any of the types to restore has data. If the only data is the nodes' internal rows, it deletes
// them instead.
func (s *service) ensureEmpty(ctx context.Context, next fsm.Restore, inCatalog, inShards []uint8) error {
	var owners []internalRowOwner
	for _, other := range s.Table.Services() {
		o, ok := other.Engine.(internalRowOwner)
		if !ok {
			continue
		}

		for _, id := range next.Types {
			i := slices.Index(inShards, id)
			if i < 0 {
				continue
			}

			if only, err := o.HasOnlyOwn(ctx, id); err != nil {
				return err
			} else if only {
				owners, inShards = append(owners, o), slices.Delete(inShards, i, i+1)
			}
		}
	}

	if err := s.rejectOccupied(slices.Concat(inShards, inCatalog)); err != nil || len(owners) == 0 {
		return err
	}

	for _, o := range owners {
		if err := o.EraseOwn(ctx); err != nil {
			return err
		}
	}

	states, err := s.inShards(ctx, fsm.OpInspect, next)
	if err != nil {
		return err
	}
	return s.rejectOccupied(occupiedIn(states))
}

// rejectOccupied returns a conflict error if any type already has data.
func (s *service) rejectOccupied(occupied []uint8) error {
	if len(occupied) == 0 {
		return nil
	}
	return serve.Errorf(serve.Conflict, "the cluster already has data of %s: restore into a new cluster, or choose other types with --type", s.joinNames(occupied))
}
