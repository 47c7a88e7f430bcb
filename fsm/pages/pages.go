// Package pages stores an append-only log of numbered, opaque pages for each partition of a data type. Pages are appended at the end
// and trimmed from the beginning. Package rpc/pages batches items into pages.
//
// To use the package, a data type adds Op to its own operations, and delegates the keys for which Owns is true to the functions
// here.
package pages

import (
	"bytes"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/pages/pagestate"
)

// OpRead is the operation number of the query that reads pages (Read → Pages). It shares the number space of the owning data type.
const OpRead = 125

// Sizes in bytes.
const (
	// OwnerSize is the size of the random id of the object that owns the partitions.
	OwnerSize = 8
	// IDSize is the size of the id of a partition: its slot and the id of its owner.
	IDSize     = 2 + OwnerSize
	numberSize = 8
)

// heads stores each partition's head: the range of its page numbers. This package's key prefixes are capital letters, so the
// owning data type must not use capital letters as prefixes of its own tables.
var heads = message.Table[state.Head, *state.Head]{Prefix: 'H'} // keyed by partition id

// pagePrefix is the prefix of page keys, followed by the partition id and the page number. Pages bypass the row cache, where they
// would only evict other rows.
const pagePrefix = 'P'

func pageKey(partition []byte, number uint64) []byte {
	return binary.BigEndian.AppendUint64(append([]byte{pagePrefix}, partition...), number)
}

func numberOf(key []byte) uint64 { return binary.BigEndian.Uint64(key[1+IDSize:]) }

// Partition returns the id of partition i of n. The slots of an owner's partitions are evenly spaced.
func Partition(owner []byte, i, n int) []byte {
	slot := binary.BigEndian.Uint16(owner) + uint16(i<<16/n)
	return append(binary.BigEndian.AppendUint16(nil, slot), owner...)
}

// OwnerOf returns the owner id that was passed to Partition.
func OwnerOf(partition []byte) []byte { return partition[2:] }

// SlotOf returns the slot encoded in the first two bytes of a partition id.
func SlotOf(partition []byte) uint16 { return blobs.SlotOf(partition) }

// CallSlots implements fsm.Type.CallSlots for a data type whose requests name a partition, or else a blob.
func CallSlots(_ uint8, request any) (fsm.SlotRange, bool) {
	if req, ok := request.(interface{ GetPartition() []byte }); ok {
		return fsm.OneSlot(SlotOf(req.GetPartition())), true
	}
	return blobs.Touches(request)
}

// Op returns the OpRead query, which the owning data type adds to its own operations.
func Op() fsm.Op { return message.Scan(OpRead, "read_pages", read) }

// Head returns the head of a partition, which the caller must not change, or nil if it never had a page.
func Head(r message.Reader, partition []byte) (*state.Head, error) {
	return heads.GetNoCopy(r, string(partition))
}

// Append adds a page to the end of a partition. data must not be empty.
func Append(tx *fsm.Tx, partition, data []byte) error {
	head, err := heads.GetNoCopy(tx, string(partition))
	if err != nil {
		return err
	}
	if head == nil {
		head = &state.Head{Era: max(uint64(tx.Now()), 1)}
	}

	// Skip ahead after a recovery, so that the numbers of lost pages, which readers may have seen, are not reused.
	number := max(head.Next, tx.Recoveries()*fsm.RecoveryStride)
	tx.Set(pageKey(partition, number), data)
	head.Next = number + 1
	heads.PutNoCopy(tx, string(partition), head)
	return nil
}

// maxPagesPerTrim is the maximum number of pages that one call deletes, to keep latency low for the shard's other commands.
const maxPagesPerTrim = 256

// Trim deletes up to maxPagesPerTrim pages with numbers less than below, and reports whether all such pages are gone.
func Trim(tx *fsm.Tx, partition []byte, below uint64) (done bool, _ error) {
	head, err := heads.GetNoCopy(tx, string(partition))
	if err != nil || head == nil || below <= head.First {
		return true, err
	}

	var numbers []uint64
	err = message.EachRaw(tx, pageKey(partition, head.First), pageKey(partition, below), func(key, _ []byte) (bool, error) {
		numbers = append(numbers, numberOf(key))
		return len(numbers) < maxPagesPerTrim, nil
	})
	if err != nil {
		return false, err
	}

	for _, number := range numbers {
		tx.Delete(pageKey(partition, number))
	}

	head.First = min(below, head.Next)
	done = len(numbers) < maxPagesPerTrim
	if !done {
		head.First = numbers[len(numbers)-1] + 1
	}

	heads.PutNoCopy(tx, string(partition), head)
	return done, nil
}

// Remove is like Trim for all pages. Once they are gone, it also deletes the head.
func Remove(tx *fsm.Tx, partition []byte) (done bool, _ error) {
	done, err := Trim(tx, partition, ^uint64(0))
	if done && err == nil {
		heads.Delete(tx, string(partition))
	}
	return done, err
}

func read(v *fsm.View, q *state.Read) (*state.Pages, error) {
	head, err := Head(v, q.Partition)
	if err != nil || q.From >= head.GetNext() {
		return &state.Pages{Head: head}, err
	}

	it, err := v.Iter(pageKey(q.Partition, max(q.From, head.First)), pageKey(q.Partition, head.Next))
	if err != nil {
		return nil, err
	}
	defer it.Close()

	found := &state.Pages{Head: head}
	for size := 0; size < int(q.MaxBytes) && it.Next(); {
		page := &state.Page{Number: numberOf(it.Key()), Data: bytes.Clone(it.Value())}
		found.Pages = append(found.Pages, page)
		size += page.SizeVT()
	}
	return found, it.Err()
}

// Owns reports whether a key belongs to this package. In such a key, the partition id follows the one-byte prefix.
func Owns(key []byte) bool {
	switch len(key) - 1 - IDSize {
	case 0:
		return key[0] == heads.Prefix
	case numberSize:
		return key[0] == pagePrefix
	}
	return false
}

// Load implements fsm.Type.Load.
func Load(tx *fsm.Tx, key, value []byte) error {
	if key[0] == pagePrefix {
		if len(value) == 0 {
			return message.ErrUnknownKey
		}
		tx.Set(key, value)
		return nil
	}

	head, err := heads.Decode(value)
	if err != nil {
		return err
	}
	if head.First > head.Next {
		return message.ErrUnknownKey
	}

	// Start a new era (epoch of page numbers). After the backup, the source cluster may have given the next page numbers to
	// other pages, so numbers from before the restore must not be compared with new ones.
	head.Era = max(head.Era+1, uint64(tx.Now()))
	heads.PutNoCopy(tx, string(key[1:]), head)
	return nil
}
