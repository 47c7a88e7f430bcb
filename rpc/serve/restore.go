package serve

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// ReadRestore returns the state of restores according to this node's replica of the catalog.
func ReadRestore(n Node) (fsm.Restore, error) {
	view := n.CatalogView()
	defer view.Close()
	return fsm.ReadRestore(view)
}

// AwaitDeliveries waits until a data type may call other services. After a restore, an operator has to allow that, because
// the original cluster may still be in use.
//
// The caller must drop deliveries that were due before dropBefore, which is 0 unless the operator has asked for that.
func AwaitDeliveries(ctx context.Context, n Node, typeID uint8) (dropBefore fsm.Time, _ error) {
	for {
		state, err := ReadRestore(n)
		restored, _ := state.Of(typeID)
		if err == nil && !restored.Held && !state.Fences(typeID) {
			// After shard time was reset, new work could otherwise fall before the cutoff.
			if restored.DropBefore != 0 && restored.DropBefore > n.Now(CatalogGroup) {
				return 0, nil
			}
			return restored.DropBefore, nil
		}

		if err := sleep.For(ctx, time.Second); err != nil {
			return 0, err
		}
	}
}

// HeldWork is something that waits for an operator after a restore.
type HeldWork struct {
	// Kind is a noun, such as "queue".
	Kind, Name string
	// Waiting is the number of its tasks or messages, or nil if they are not counted.
	Waiting *uint32
	// Due is when the first of them is due, or 0 if that is unknown.
	Due fsm.Time
}
