package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// The records of clients have caps, of which each owner gets a share: as many records as it leaves free. A frame that
// has only essential commands never needs room. If there is none, its record is not counted, and is kept only as long as
// an SDK's record. So the speed of the shard bounds the number of such records.

// SharesLevel is the feature level from which frames may have an owner, and caps have shares.
const SharesLevel = 6

// opFree is an operation of the machine; see FreeRecords.
const opFree = 7

// charge says where a record is counted. It follows the client's id in the expiry index: nothing for a record without
// an owner, a zero byte for one that is not counted, and otherwise owner and generation.
type charge struct {
	uncounted         bool
	owner, generation uint64
}

func (c charge) append(dst []byte) []byte {
	switch {
	case c.uncounted:
		return append(dst, 0)
	case c.owner == 0:
		return dst
	}
	return binary.AppendUvarint(binary.LittleEndian.AppendUint64(dst, c.owner), c.generation)
}

func decodeCharge(b []byte) (charge, error) {
	if len(b) <= 1 {
		return charge{uncounted: len(b) == 1}, nil
	}
	d := wire.NewDecoder(b)
	c := charge{owner: d.Uint64(), generation: d.Uvarint()}
	return c, d.End("owner of a record")
}

// share is the row that counts the records of an owner. FreeRecords begins a new generation.
type share struct {
	generation uint64
	counted    uint64 // records of this generation
	freed      uint64 // records of earlier ones that have not expired yet
}

func shareKey(oneShots bool, owner uint64) []byte {
	prefix := prefixClientShare
	if oneShots {
		prefix = prefixOneShotShare
	}
	return binary.LittleEndian.AppendUint64([]byte(prefix), owner)
}

func (m *Machine) share(key []byte) (share, error) {
	value, err := m.batch.Get(key)
	if errors.Is(err, kv.ErrNotFound) {
		return share{}, nil
	}
	if err != nil {
		return share{}, err
	}

	d := wire.NewDecoder(value)
	s := share{generation: d.Uvarint(), counted: d.Uvarint(), freed: d.Uvarint()}
	return s, d.End("share of records")
}

func (m *Machine) putShare(key []byte, s share) {
	if s.counted+s.freed == 0 {
		m.del(key)
		return
	}

	value := binary.AppendUvarint(nil, s.generation)
	value = binary.AppendUvarint(value, s.counted)
	m.set(key, binary.AppendUvarint(value, s.freed))
}

// findRoom decides where the new record of a frame's client is counted. If there is no room, it returns the reason.
func (m *Machine) findRoom(tx *Tx, f *Frame) (_ charge, refusal string, err error) {
	all, most := m.remembered(&f.Client)
	var own share

	if f.Owner != 0 {
		if own, err = m.share(shareKey(isOneShot(&f.Client), f.Owner)); err != nil {
			return charge{}, "", err
		}
	}

	reserve := most / 16 // for the nodes themselves
	switch {
	case *all >= most:
		refusal = fmt.Sprintf("the shard already has records of %d clients, the maximum; try again later", most)
	case f.Owner != 0 && own.counted+*all+reserve >= most:
		refusal = fmt.Sprintf("this caller has used its share of the shard's retry records, %d: try again later, and send fewer idempotency keys", own.counted)
	default:
		return charge{owner: f.Owner, generation: own.generation}, "", nil
	}

	if tx.Level() >= SharesLevel && m.reg.Essential(f) {
		return charge{uncounted: true}, "", nil
	}
	return charge{}, refusal, nil
}

// count adds a new record, or removes an expired one.
func (m *Machine) count(id [16]byte, c charge, added bool) error {
	if c.uncounted {
		return nil
	}

	step := func(n *uint64) {
		if added {
			*n++
		} else {
			*n--
		}
	}

	all, _ := m.remembered(&id)
	if c.owner == 0 {
		step(all)
		return nil
	}

	key := shareKey(isOneShot(&id), c.owner)
	own, err := m.share(key)
	if err != nil {
		return err
	}

	if c.generation == own.generation {
		step(all)
		step(&own.counted)
	} else {
		step(&own.freed)
	}

	m.putShare(key, own)
	return nil
}

// Number is a request or a result that is a single number.
type Number uint64

// Append appends the encoding.
func (n Number) Append(dst []byte) []byte { return binary.AppendUvarint(dst, uint64(n)) }

// Decode decodes what Append encoded.
func (n *Number) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	*n = Number(d.Uvarint())
	return d.End("number")
}

// FreeRecords returns the command after which the one-shot records of an owner no longer count. Its result is their
// Number. The rows stay until they expire, so a retry is still answered from them.
func FreeRecords(owner uint64) Call { return Call{Op: opFree, Body: Number(owner).Append(nil)} }

func free(tx *Tx, owner *Number) (Number, error) {
	key := shareKey(true, uint64(*owner))
	own, err := tx.m.share(key)
	if err != nil {
		return 0, err
	}

	tx.m.applied.OneShots -= own.counted
	tx.m.putShare(key, share{generation: own.generation + 1, freed: own.freed + own.counted})
	return Number(own.counted), nil
}
