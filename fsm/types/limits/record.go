package limits

import (
	"encoding/binary"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// RecordRequest charges or credits limits without checking whether enough tokens are free. It is for usage that is only
// known afterwards.
type RecordRequest struct {
	// Tokens are charged if positive. If negative, that many tokens are credited: they no longer count as used. The most
	// recently used tokens are credited first. Reserved and leased tokens are not credited.
	Tokens int64
	Limits []Limit
}

// Append appends the encoding.
func (req *RecordRequest) Append(dst []byte) []byte {
	return appendLimits(binary.AppendVarint(dst, req.Tokens), req.Limits)
}

// Decode decodes what Append encoded.
func (req *RecordRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Tokens, req.Limits = d.Varint(), decodeLimits(&d, nil)
	if req.Tokens > MaxRate || req.Tokens < -MaxRate {
		d.Fail()
	}
	return d.Finish("record")
}

// record charges or credits the limits. It ignores concurrency limits, whose slots are taken and released instead.
func record(tx *fsm.Tx, req *RecordRequest) (*TakeResult, error) {
	var d decision
	if err := d.load(tx, req.Limits); err != nil {
		return nil, err
	}

	d.evaluate(0)
	for i := range d.limits {
		p := &d.limits[i].Params
		r := d.rows[i]
		r.saveRules(p) // a new debt must not be taken for one from earlier rules

		switch {
		case p.Algorithm == Concurrency:
		case req.Tokens > 0:
			r.charge(p, d.now, req.Tokens)
		default:
			r.credit(p, d.now, -req.Tokens)
			r.state.advance(p, d.now, r.outstanding()) // a bucket cannot be more than full
		}
	}

	result := &TakeResult{Allowed: d.reevaluate(0)}
	result.Limits = d.results(0, nil)
	clear(d.short[:])
	d.store(tx, req.Tokens > 0)
	return result, nil
}

// credit returns up to n used tokens. It leaves reserved and leased tokens in use, because they are returned when their hold ends.
func (r *row) credit(p *Params, now fsm.Time, n int64) {
	window, ok := r.state.(debtState)
	if !ok || p.belowDebtLevel { // a bucket needs no protection, because it never fills beyond its burst minus the held tokens
		r.state.credit(now, n)
		return
	}

	n -= window.debts().pay(n)
	if n == 0 {
		return
	}

	// Set the held tokens aside during the credit. In this order, a sliding log mostly changes at its end.
	for _, h := range slices.Backward(r.holds) {
		r.state.give(h.at, int64(h.n))
	}
	r.state.credit(now, n)
	for _, h := range r.holds {
		r.state.take(h.at, int64(h.n))
	}
}
