package load

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// ErrInconsistent is wrapped by the error for a backup whose rows are inconsistent with each other. Such rows would halt a shard.
var ErrInconsistent = errors.New("the rows of the backup do not agree")

// checkRows checks that the rows of each data type are consistent with each other, such as a queue and its tasks. It checks the
// types with the given IDs, or all types if none are given. The caller must have verified the checksums.
func checkRows(ctx context.Context, b *backup.Backup, types ...uint8) error {
	inShards, inCatalog := serve.StateMachines(all.Types)
	states := slices.Concat(inShards, inCatalog, []fsm.Type{catalog.Type(all.Types.SettingOwners()...)})
	for _, shard := range b.Shards {
		for _, state := range states {
			stored := slices.IndexFunc(shard.Types, func(t backup.Type) bool { return t.ID == state.ID })
			chosen := len(types) == 0 || slices.Contains(types, state.ID) || state.RestoreHooks != nil
			if stored < 0 || !chosen || state.Check == nil {
				continue
			}

			rows, err := b.Reader(ctx, &shard.Types[stored])
			if err != nil {
				return err
			}

			if err := state.CheckBackup(rows, fsm.SlotRange{First: shard.First, Last: shard.Last}, fsm.Time(shard.Time)); err != nil {
				return fmt.Errorf("%w: shard %d, %s: %.300s", ErrInconsistent, shard.ID, state.Name, err.Error())
			}
		}
	}

	return nil
}
