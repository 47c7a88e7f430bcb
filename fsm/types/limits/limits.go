package limits

import (
	"github.com/holdfastdb/holdfast/fsm"
)

// TypeID is the data type's number.
const TypeID = 1

// DebtLevel is the feature level from which a debt survives a change of the algorithm or the window, and a credit cannot return
// tokens that are reserved or leased.
const DebtLevel = fsm.MessagesLevel

// Operation numbers, as stored in the Raft log.
const (
	OpTake       = 1
	OpReserve    = 2
	OpSettle     = 3
	OpLease      = 4
	OpReset      = 5
	OpRecord     = 6
	OpResetOwner = 7
	OpPeek       = 64
)

// Type returns the data type.
func Type() fsm.Type {
	return fsm.Type{
		ID:   TypeID,
		Name: "counter",
		Ops: []fsm.Op{
			fsm.Command(OpTake, "take", take),
			fsm.Command(OpReserve, "reserve", reserve),
			fsm.Command(OpSettle, "settle", settle).Essential(),
			fsm.Command(OpLease, "lease", grantLease),
			fsm.Command(OpReset, "reset", reset).Essential(),
			fsm.Command(OpRecord, "record", record),
			fsm.Command(OpResetOwner, "reset_owner", resetOwner).Essential().Since(fsm.RulesLevel),
			fsm.QueryOp(OpPeek, "peek", peek),
		},
		Sweep:     sweep,
		Rewind:    rewind,
		Slot:      rowSlot,
		Load:      loadRow,
		CallSlots: touches,
		Check:     check,
	}
}
