package sessions

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// counts are the session statistics of a shard. active includes expired sessions that have not been swept yet. Its values are two's
// complement and can be negative, because after a split the child shard decrements them for sessions that only the parent shard had
// counted.
type counts struct {
	active  [numKinds + 1]uint64   // by Kind
	created [numKinds + 1]uint64   // by Kind
	ended   [numReasons + 1]uint64 // by Reason
}

// each calls f for every counter, in encoding order.
func (c *counts) each(f func(*uint64)) {
	for i := range c.active[1:] {
		f(&c.active[1+i])
		f(&c.created[1+i])
	}

	for i := range c.ended[1:] {
		f(&c.ended[1+i])
	}
}

// Append implements fsm.Row.
func (c *counts) Append(dst []byte) []byte {
	c.each(func(n *uint64) { dst = binary.AppendUvarint(dst, *n) })
	return dst
}

func decodeCounts(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	c := new(counts)
	c.each(func(n *uint64) { *n = d.Uvarint() })
	return c, d.Finish("session counts")
}

// changeCounts applies change to the shard's counts and stores them.
func changeCounts(tx *fsm.Tx, change func(*counts)) error {
	stored, err := tx.Row([]byte(keyCounts), decodeCounts)
	if err != nil {
		return fmt.Errorf("read session counts: %w", err)
	}

	c, _ := stored.(*counts)
	if c == nil {
		c = new(counts)
	}

	change(c)
	tx.PutRow([]byte(keyCounts), c)
	return nil
}
