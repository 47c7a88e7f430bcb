// Package dedup stores the large result of a task once in each slot, however many messages and dependent tasks there
// need it. A result never changes, so the id of its task identifies it.
package dedup

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// maxCopied is the size up to which each holder has its own copy. Stored rows depend on it.
const maxCopied = 1024

// Both tables are by slot and task.
var (
	outputs = message.Table[pb.Output, *pb.Output]{Prefix: 0xE9}
	holders = message.Table[pb.Holders, *pb.Holders]{Prefix: 0xEA}
)

func key(slot uint16, p *pb.Parent) string {
	return string(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint16(nil, slot), p.Id))
}

// Shared reports whether the output of p is shared. p may be nil.
func Shared(p *pb.Parent) bool {
	return p.GetState() == pb.State_COMPLETED && p.OutputBytes > maxCopied
}

// Hold keeps the output of p until a matching call of Release. The output must not change.
func Hold(tx *fsm.Tx, slot uint16, p *pb.Parent) error {
	k := key(slot, p)
	h, err := holders.Borrow(tx, k)
	if err != nil {
		return err
	}
	if h == nil {
		outputs.Keep(tx, k, p.Output)
	}

	holders.Keep(tx, k, &pb.Holders{Count: h.GetCount() + 1})
	return nil
}

// Release undoes one call of Hold.
func Release(tx *fsm.Tx, slot uint16, p *pb.Parent) error {
	k := key(slot, p)
	switch h, err := holders.Borrow(tx, k); {
	case h == nil:
		return cmp.Or(err, fmt.Errorf("%w: the result of task %d has no holder", fsm.ErrCorrupt, p.Id))
	case h.Count > 1:
		holders.Keep(tx, k, &pb.Holders{Count: h.Count - 1})
	default:
		holders.Delete(tx, k)
		outputs.Delete(tx, k)
	}
	return nil
}

// Borrow returns the held output of p. The caller must not change it.
func Borrow(r message.Reader, slot uint16, p *pb.Parent) (*pb.Output, error) {
	return outputs.Borrow(r, key(slot, p))
}

// Load stores a row of another shard. It returns message.ErrKey for rows of other packages.
func Load(tx *fsm.Tx, key, value []byte) error {
	switch key[0] {
	case outputs.Prefix:
		return outputs.Load(tx, key, value)
	case holders.Prefix:
		return holders.Load(tx, key, value)
	}
	return message.ErrKey
}
