// Package dedup stores large task results with reference counting. Each hash slot keeps one copy of a result (also called an output),
// however many outbox messages and dependent tasks in the slot refer to it. A result never changes, so the id of its task identifies
// it.
package dedup

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// maxUnsharedBytes is the size in bytes up to which each referrer gets its own copy of an output. It is part of the stored format.
const maxUnsharedBytes = 1024

// The shared outputs and their reference counts. Both tables are keyed by slot and task id.
var (
	outputs = message.Table[pb.Output, *pb.Output]{Prefix: 0xE9}
	holders = message.Table[pb.Holders, *pb.Holders]{Prefix: 0xEA}
)

func key(slot uint16, p *pb.Parent) string {
	return string(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint16(nil, slot), p.Id))
}

// IsShared reports whether the output of p is stored by this package rather than copied. p may be nil.
func IsShared(p *pb.Parent) bool {
	return p.GetState() == pb.State_COMPLETED && p.OutputBytes > maxUnsharedBytes
}

// Retain adds a reference to the output of p, and stores the output if this is the first reference. The caller must not modify the
// output afterwards.
func Retain(tx *fsm.Tx, slot uint16, p *pb.Parent) error {
	k := key(slot, p)
	h, err := holders.GetNoCopy(tx, k)
	if err != nil {
		return err
	}
	if h == nil {
		outputs.PutNoCopy(tx, k, p.Output)
	}

	holders.PutNoCopy(tx, k, &pb.Holders{Count: h.GetCount() + 1})
	return nil
}

// Release drops a reference added by Retain, and deletes the output with the last reference.
func Release(tx *fsm.Tx, slot uint16, p *pb.Parent) error {
	k := key(slot, p)
	switch h, err := holders.GetNoCopy(tx, k); {
	case h == nil:
		return cmp.Or(err, fmt.Errorf("%w: the result of task %d has no holder", fsm.ErrCorrupt, p.Id))
	case h.Count > 1:
		holders.PutNoCopy(tx, k, &pb.Holders{Count: h.Count - 1})
	default:
		holders.Delete(tx, k)
		outputs.Delete(tx, k)
	}
	return nil
}

// GetNoCopy returns the stored output of p without copying it. The caller must not change it.
func GetNoCopy(r message.Reader, slot uint16, p *pb.Parent) (*pb.Output, error) {
	return outputs.GetNoCopy(r, key(slot, p))
}

// Load stores a row restored from a backup. It returns message.ErrUnknownKey for rows of other packages.
func Load(tx *fsm.Tx, key, value []byte) error {
	return message.LoadInto(tx, key, value, outputs, holders)
}
