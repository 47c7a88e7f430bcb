// Package limits is the state machine of rate limits. It checks counters and takes tokens from them in one step.
//
// A counter is identified by a Key. It consists of the state of one algorithm and the holds on its tokens:
// reservations, leases and slots in use. The rules (rate, window, burst) are not stored here. Each command carries
// them, copied from the policies in the catalog, so that the decisions of a shard depend only on its own log.
//
// # Files
//
// limits.go has the table of operations, limit.go the rules of a limit, row.go the stored counter with its holds, and
// state.go the interface of the algorithms. Each algorithm has its own file; bucket.go has what the two buckets share,
// and debt.go what the windows share. The commands are in take.go, settle.go, lease.go, record.go, reset.go and owner.go.
// simulate.go makes the same decisions for
// past requests.
//
// # Invariants
//
//   - In any interval of length t, token_bucket and leaky_bucket allow at most burst + rate·t tokens, sliding_log at most
//     rate tokens in any window, fixed_window at most twice its rate in any interval as long as its window, and
//     sliding_window less than rate + 1 + rate·t/window. Leased tokens count from the grant until the lease ends.
//   - A take of several limits takes tokens from all of them or from none.
//   - All arithmetic uses integers. Buckets count token·milliseconds, so that nothing is lost by rounding.
package limits

import (
	"github.com/holdfastdb/holdfast/fsm"
)

// TypeID is the data type's number.
const TypeID = 1

// Operation numbers, used in the log.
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
		Sweep:   sweep,
		Rewind:  rewind,
		Slot:    rowSlot,
		Load:    loadRow,
		Touches: touches,
		Check:   check,
	}
}
