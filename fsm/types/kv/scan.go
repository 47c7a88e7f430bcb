package kv

import (
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// The cursor of Redis' SCAN is a number, which cannot hold a key. The scan index therefore gives each key a numeric position: its slot,
// followed by HashBits bits of its hash. A position does not depend on the shard, so it stays valid across splits. It has 52 bits, so it is
// exact as a JavaScript number.
//
// A row of the index is empty. Its key is indexPrefix, the database, the position in 8 bytes, and the text of the entry's key.
const (
	// HashBits is the number of bits of a scan position below its slot.
	HashBits    = 36
	indexHeader = 1 + 1 + 8

	// maxScannedBytes is the size of the examined entries at which a scan stops early.
	maxScannedBytes = 1 << 20
)

func indexBound(database int, position uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{indexPrefix, byte(database)}, position)
}

// indexKey returns the key of an entry's row in the scan index. The hash is cryptographic, because a scan cannot stop between keys that
// have the same position, and a client could otherwise create many of them.
func indexKey(key string) []byte {
	database, _, _ := pb.ParseKey(key) // stored keys are valid
	hash := sha256.Sum256([]byte(key))
	position := uint64(SlotOf(key))<<HashBits | binary.BigEndian.Uint64(hash[:])>>(64-HashBits)
	return append(indexBound(database, position), key...)
}

func scan(v *fsm.View, req *pb.ScanRequest) (*pb.ScanResponse, error) {
	resp := &pb.ScanResponse{}
	var examined uint32
	var size int64
	var previous uint64

	database := int(req.Database)
	err := message.EachRaw(v, indexBound(database, req.From), indexBound(database+1, 0), func(rowKey, _ []byte) (bool, error) {
		position := binary.BigEndian.Uint64(rowKey[2:indexHeader])
		isFull := examined >= max(req.Count, 1) || size >= maxScannedBytes
		if isFull && position != previous {
			// Clear the bits that are not needed to tell the two positions apart. The next key may belong to another tenant.
			unneeded := bits.Len64(position^previous) - 1
			resp.Next = position >> unneeded << unneeded
			return false, nil
		}

		key := string(rowKey[indexHeader:])
		e, err := entries.GetNoCopy(v, key)
		if unlessExpired(e, int64(v.Now())) != nil {
			resp.Keys = append(resp.Keys, key)
		}

		examined++
		size += sizeOf(key, e)
		previous = position
		return true, err
	})
	return resp, err
}
