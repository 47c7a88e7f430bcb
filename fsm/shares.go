package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// A shard limits the number of its client records (the stored client windows; see window.go) to MaxClients and MaxOneShots.
// Each owner (see Frame.Owner) gets a fair share of these limits: its records may not outnumber the remaining free capacity, so
// one owner can use at most half of a limit.
//
// A frame with only essential commands is accepted even when a limit is reached. Its record is then not counted, and is kept
// only for the default retention period. The number of such records is therefore bounded by the shard's throughput.

// FairShareLevel is the feature level from which frames may have an owner and each owner is limited to a fair share of the
// client records.
const FairShareLevel = 6

// opFreeRecords is the number of the built-in command that FreeRecords returns.
const opFreeRecords = 7

// charge says how a client record is counted: against the shard's limit, also against an owner's fair share, or not at all. Its
// encoding follows the client id in the expiry index: nothing for a record without an owner, a zero byte for an uncounted
// record, and otherwise the owner and the generation of its share.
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
	return c, d.Finish("owner of a record")
}

// share is the row that counts the client records of one owner. FreeRecords increments its generation, after which the records
// of earlier generations no longer count against the limits.
type share struct {
	generation uint64
	counted    uint64 // records of the current generation, which count against the limits
	freed      uint64 // records of earlier generations that have not expired yet
}

func shareKey(oneShots bool, owner uint64) []byte {
	prefix := prefixClientShare
	if oneShots {
		prefix = prefixOneShotShare
	}
	return binary.LittleEndian.AppendUint64([]byte(prefix), owner)
}

func (m *Machine) loadShare(key []byte) (share, error) {
	value, err := m.batch.Get(key)
	if errors.Is(err, kv.ErrNotFound) {
		return share{}, nil
	}
	if err != nil {
		return share{}, err
	}

	d := wire.NewDecoder(value)
	s := share{generation: d.Uvarint(), counted: d.Uvarint(), freed: d.Uvarint()}
	return s, d.Finish("share of records")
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

// chargeRecord decides how the new record of a frame's client will be counted. It changes nothing; see countRecord. If a
// limit prevents the record, it returns a non-empty reason for rejecting the frame.
func (m *Machine) chargeRecord(tx *Tx, f *Frame) (_ charge, reason string, err error) {
	total := m.recordCounter(&f.Client)
	limit := recordLimit(&f.Client, tx.Level())

	var own share
	if f.Owner != 0 {
		if own, err = m.loadShare(shareKey(isOneShot(&f.Client), f.Owner)); err != nil {
			return charge{}, "", err
		}
	}

	// Part of the limit is reserved for frames without an owner, such as those of the nodes themselves.
	reserve := limit / 16
	switch {
	case *total >= limit:
		reason = fmt.Sprintf("the shard already has records of %d clients, the maximum; try again later", limit)
	case f.Owner != 0 && own.counted+*total+reserve >= limit:
		reason = fmt.Sprintf("this client has used its share of the shard's idempotency records (%d): "+
			"try again later, and give idempotency keys a shorter TTL", own.counted)
	default:
		return charge{owner: f.Owner, generation: own.generation}, "", nil
	}

	if tx.Level() >= FairShareLevel && m.reg.AllEssential(f) {
		return charge{uncounted: true}, "", nil
	}
	return charge{}, reason, nil
}

// countRecord updates the shard's and the owner's record counts, after a record was added or, if added is false, has expired.
func (m *Machine) countRecord(id [16]byte, c charge, added bool) error {
	if c.uncounted {
		return nil
	}

	adjust := func(n *uint64) {
		if added {
			*n++
		} else {
			*n--
		}
	}

	total := m.recordCounter(&id)
	if c.owner == 0 {
		adjust(total)
		return nil
	}

	key := shareKey(isOneShot(&id), c.owner)
	own, err := m.loadShare(key)
	if err != nil {
		return err
	}

	// FreeRecords has already subtracted the records of earlier generations from the total.
	if c.generation == own.generation {
		adjust(total)
		adjust(&own.counted)
	} else {
		adjust(&own.freed)
	}

	m.putShare(key, own)
	return nil
}

// Number is a request or response that consists of a single number.
type Number uint64

// Append appends the encoding.
func (n Number) Append(dst []byte) []byte { return binary.AppendUvarint(dst, uint64(n)) }

// Decode decodes what Append encoded.
func (n *Number) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	*n = Number(d.Uvarint())
	return d.Finish("number")
}

// FreeRecords returns a command that stops the existing one-shot records of an owner from counting against the limits.
// Its result is the Number of records freed. The records themselves stay until they expire, so retries are still
// deduplicated.
func FreeRecords(owner uint64) Call { return Call{Op: opFreeRecords, Body: Number(owner).Append(nil)} }

func freeRecords(tx *Tx, owner *Number) (Number, error) {
	key := shareKey(true, uint64(*owner))
	own, err := tx.m.loadShare(key)
	if err != nil {
		return 0, err
	}

	tx.m.applied.OneShots -= own.counted
	tx.m.putShare(key, share{generation: own.generation + 1, freed: own.freed + own.counted})
	return Number(own.counted), nil
}
