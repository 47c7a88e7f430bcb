package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// ResetRequest resets the usage of the counters in Keys to zero. Leased tokens stay deducted.
type ResetRequest struct {
	Keys []Key
	// Homes has the hash slot of each key.
	Homes []uint16
}

// Append appends the encoding.
func (req *ResetRequest) Append(dst []byte) []byte {
	return appendHomes(appendKeys(dst, req.Keys), req.Homes)
}

// Decode decodes what Append encoded.
func (req *ResetRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Keys = decodeKeys(&d)
	req.Homes = decodeHomes(&d, len(req.Keys))
	return d.Finish("reset")
}

// ResetResult reports how many of the counters existed and were reset.
type ResetResult struct {
	Reset uint32
}

// Append appends the encoding.
func (s *ResetResult) Append(dst []byte) []byte { return binary.AppendUvarint(dst, uint64(s.Reset)) }

// DecodeResetResult decodes a ResetResult.
func DecodeResetResult(b []byte) (ResetResult, error) {
	d := wire.NewDecoder(b)
	s := ResetResult{Reset: d.Uint32()}
	return s, d.Finish("reset result")
}

// reset clears the counters but does not delete their rows. The sweep does that, which preserves the invariant that each
// row has exactly one entry in the expiry index.
func reset(tx *fsm.Tx, req *ResetRequest) (*ResetResult, error) {
	if err := requireHomes(tx.Slots(), req.Homes != nil); err != nil {
		return nil, err
	}
	n, err := resetKeys(tx, req)
	return &ResetResult{n}, err
}

// resetKeys resets the counters in req that exist, and returns how many there were.
func resetKeys(tx *fsm.Tx, req *ResetRequest) (n uint32, _ error) {
	for i := range req.Keys {
		r, err := load(tx, &req.Keys[i])
		if err != nil {
			return 0, err
		}
		if !r.stored {
			continue
		}

		r.restart(0)
		if len(r.holds) == 0 { // a counter that still has leases keeps its previous expiry
			r.expires = tx.Now()
		}
		if req.Homes != nil {
			r.home = Home{Slot: req.Homes[i], Known: true}
		}

		r.put(tx, &req.Keys[i])
		n++
	}

	return n, nil
}
