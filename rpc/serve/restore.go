package serve

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// AwaitDeliveries waits until a data type may call other services. After a restore, an operator has to allow that: the
// cluster of the backup may still be in use.
func AwaitDeliveries(ctx context.Context, n Node, typeID uint8) error {
	for {
		view := n.CatalogView()
		state, err := fsm.ReadRestore(view)
		_ = view.Close()
		if err == nil && !state.Held && !state.Fences(typeID) {
			return nil
		}
		if err := sleep.For(ctx, time.Second); err != nil {
			return err
		}
	}
}
