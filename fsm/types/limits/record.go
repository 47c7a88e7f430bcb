package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// RecordRequest charges or credits limits without checking whether enough tokens are free. It is for usage that is only
// known afterwards.
type RecordRequest struct {
	// Tokens are charged if positive. If negative, that many tokens are credited: they no longer count as used, the
	// latest first.
	Tokens int64
	Limits []Limit
}

// Append appends the encoding.
func (q *RecordRequest) Append(dst []byte) []byte {
	return appendLimits(binary.AppendVarint(dst, q.Tokens), q.Limits)
}

// Decode decodes what Append encoded.
func (q *RecordRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Tokens, q.Limits = d.Varint(), decodeLimits(&d, nil)
	if q.Tokens > MaxRate || q.Tokens < -MaxRate {
		d.Fail()
	}
	return d.End("record")
}

// record charges or credits the limits. It ignores concurrency limits, whose slots are taken and released instead.
func record(tx *fsm.Tx, q *RecordRequest) (*TakeResult, error) {
	var d decision
	if err := d.load(tx, q.Limits); err != nil {
		return nil, err
	}

	d.evaluate(0)
	for i := range d.limits {
		p := &d.limits[i].Params
		r := d.rows[i]

		switch {
		case p.Algorithm == Concurrency:
		case q.Tokens > 0:
			r.charge(p, d.now, q.Tokens)
		default:
			r.st.credit(d.now, -q.Tokens)
			r.st.advance(p, d.now, r.outstanding()) // a bucket cannot be more than full
		}
	}

	t := &TakeResult{Allowed: d.reevaluate(0)}
	t.Limits = d.results(0, nil)
	clear(d.short[:])
	d.store(tx, q.Tokens > 0)
	return t, nil
}
