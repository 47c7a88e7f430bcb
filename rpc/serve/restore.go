package serve

import (
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// ReadRestore returns the status of the cluster's restore from a backup, according to this node's replica of the catalog.
func ReadRestore(n Node) (fsm.Restore, error) {
	view := n.CatalogView()
	defer view.Close()
	return fsm.ReadRestore(view)
}

// AwaitDeliveries blocks until the data type typeID may call external services. After a restore, such calls are suspended until an
// operator resumes them, because the original cluster may still be running.
//
// The caller must drop deliveries that were due before dropBefore, which is 0 unless the operator requested a cutoff.
func AwaitDeliveries(ctx context.Context, n Node, typeID uint8) (dropBefore fsm.Time, _ error) {
	for {
		state, err := ReadRestore(n)
		restored, _ := state.ForType(typeID)
		if err == nil && !restored.Held && !state.IsFenced(typeID) {
			// Ignore a cutoff in the future, which is possible after shard time was reset. It would drop new work.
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

// PausedWork describes work that is on hold after a restore until an operator resumes it.
type PausedWork struct {
	// Kind is the sort of resource that has the work, as a noun such as "queue". Name identifies the resource.
	Kind, Name string
	// Waiting is the number of pending tasks or messages, or nil if they are not counted.
	Waiting *uint32
	// Due is when the earliest pending task or message is due, or 0 if that is unknown.
	Due fsm.Time
}
