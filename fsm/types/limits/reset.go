package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// ResetRequest resets the usage of the counters Keys to zero. Leased tokens stay deducted.
type ResetRequest struct {
	Keys []Key
	// Homes has the hash slot of each key.
	Homes []uint16
}

// Append appends the encoding.
func (q *ResetRequest) Append(dst []byte) []byte {
	return appendHomes(appendKeys(dst, q.Keys), q.Homes)
}

// Decode decodes what Append encoded.
func (q *ResetRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Keys = decodeKeys(&d)
	q.Homes = decodeHomes(&d, len(q.Keys))
	return d.End("reset")
}

// ResetResult contains the number of counters that had been used.
type ResetResult struct {
	Reset uint32
}

// Append appends the encoding.
func (s *ResetResult) Append(dst []byte) []byte { return binary.AppendUvarint(dst, uint64(s.Reset)) }

// DecodeResetResult decodes a ResetResult.
func DecodeResetResult(b []byte) (ResetResult, error) {
	d := wire.NewDecoder(b)
	s := ResetResult{Reset: d.Uint32()}
	return s, d.End("reset result")
}

// reset clears the counters but does not delete their rows. The sweep does that, which preserves the invariant that each
// row has exactly one entry in the expiry index.
func reset(tx *fsm.Tx, q *ResetRequest) (*ResetResult, error) {
	if err := requireHomes(tx.Slots(), q.Homes != nil); err != nil {
		return nil, err
	}
	n, err := resetKeys(tx, q)
	return &ResetResult{n}, err
}

func resetKeys(tx *fsm.Tx, q *ResetRequest) (n uint32, _ error) {
	for i := range q.Keys {
		r, err := load(tx, &q.Keys[i])
		if err != nil {
			return 0, err
		}
		if !r.stored {
			continue
		}

		r.restart(0)
		if len(r.holds) == 0 { // otherwise the leases keep the row until its old expiry
			r.expires = tx.Now()
		}
		if q.Homes != nil {
			r.home = Home{Slot: q.Homes[i], Known: true}
		}

		r.put(tx, &q.Keys[i])
		n++
	}

	return n, nil
}
