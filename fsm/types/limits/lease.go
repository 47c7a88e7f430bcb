package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// LeaseRequest leases up to Want tokens to a client (the holder), which then rate-limits locally until the lease expires. The
// tokens are deducted immediately, and the holder may return the ones that it did not use.
type LeaseRequest struct {
	Want uint32
	// TTL is the requested duration of the lease, 1 to MaxLeaseMillis milliseconds. The lease may be shorter if a window ends
	// earlier.
	TTL fsm.Millis
	// Returns lists the holder's earlier leases on the same limits that it gives back with this request.
	Returns []LeaseReturn
	Limits  []Limit
}

// LeaseReturn gives back the lease with the given ID and refunds Unused of its tokens. The holder must stop using the lease.
type LeaseReturn struct {
	ID     uint64
	Unused uint32
}

// MaxLeaseMillis is the longest TTL of a lease. MaxReturns is the maximum length of LeaseRequest.Returns.
const (
	MaxLeaseMillis = 60_000 // milliseconds
	MaxReturns     = 64
	minReturnSize  = 9 // smallest encoded LeaseReturn, in bytes
)

// Append appends the encoding.
func (req *LeaseRequest) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(req.Want))
	dst = binary.AppendUvarint(dst, uint64(req.TTL))
	dst = binary.AppendUvarint(dst, uint64(len(req.Returns)))
	for _, r := range req.Returns {
		dst = binary.LittleEndian.AppendUint64(dst, r.ID)
		dst = binary.AppendUvarint(dst, uint64(r.Unused))
	}
	return appendLimits(dst, req.Limits)
}

// Decode decodes what Append encoded.
func (req *LeaseRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Want = d.Uint32()

	req.TTL = d.InRange(1, MaxLeaseMillis)
	req.Returns = make([]LeaseReturn, d.CountUpTo(MaxReturns, minReturnSize))
	for i := range req.Returns {
		req.Returns[i] = LeaseReturn{ID: d.Uint64(), Unused: d.Uint32()}
	}

	req.Limits = decodeLimits(&d, nil)
	return d.Finish("lease")
}

// LeaseResult is the result of a lease request: a lease of 0 to Want tokens.
type LeaseResult struct {
	// Leasable is false if one of the limits cannot be leased.
	Leasable bool
	ID       uint64
	Granted  uint32
	// TTL is the duration of the lease in milliseconds, from the time of the decision. The holder measures it from the
	// earlier time at which it sent the request, so it stops using the lease before the shard expires it.
	TTL   fsm.Millis
	State TakeResult
}

// Append appends the encoding.
func (result *LeaseResult) Append(dst []byte) []byte {
	dst = append(dst, wire.Bit(result.Leasable, 1))
	dst = binary.AppendUvarint(dst, result.ID)
	dst = binary.AppendUvarint(dst, uint64(result.Granted))
	dst = binary.AppendUvarint(dst, uint64(result.TTL))
	return result.State.Append(dst)
}

// DecodeLeaseResult decodes a LeaseResult.
func DecodeLeaseResult(b []byte) (LeaseResult, error) {
	d := wire.NewDecoder(b)
	result := LeaseResult{Leasable: d.Byte() == 1, ID: d.Uvarint(), Granted: d.Uint32(), TTL: fsm.Millis(d.Uvarint())}
	result.State = decodeTake(&d, nil)
	return result, d.Finish("lease result")
}

// grantLease ends the returned leases and grants a new one. It grants at most half of the free tokens, rounded up, so that
// one holder cannot starve the others.
func grantLease(tx *fsm.Tx, req *LeaseRequest) (*LeaseResult, error) {
	var d decision
	if err := d.load(tx, req.Limits); err != nil {
		return nil, err
	}

	if err := d.checkHoldLimit(1); err != nil {
		return nil, err
	}

	d.evaluate(0)
	d.returnLeases(req.Returns)

	result := &LeaseResult{}
	end, leasable := d.leaseEnd(d.now + fsm.Time(req.TTL))
	result.Leasable = leasable
	if leasable && end > d.now {
		result.Granted = d.grantable(req.Want)
	}

	if result.Granted > 0 {
		result.ID = holdID(tx)
		result.TTL = int64(end - d.now)
		d.lease(result, end)
	}

	result.State = TakeResult{Allowed: result.Granted > 0, Limits: d.results(1, nil)}
	d.store(tx, result.Granted > 0)
	return result, nil
}

// returnLeases ends the returned leases and refunds their unused tokens. Unknown and expired leases are ignored.
func (d *decision) returnLeases(returns []LeaseReturn) {
	for i := range d.limits {
		r := d.rows[i]
		for _, returned := range returns {
			if at := r.find(returned.ID, true); at >= 0 {
				h := r.holds[at]
				r.drop(at)
				r.state.give(h.at, int64(min(returned.Unused, h.n)))
			}
		}
		r.state.advance(&d.limits[i].Params, d.now, r.outstanding())
	}
}

// leaseEnd returns the latest lease expiry that every limit permits, capped at end. It returns false if the algorithm of
// any limit does not support leases.
func (d *decision) leaseEnd(end fsm.Time) (fsm.Time, bool) {
	for i := range d.limits {
		e, _, ok := d.rows[i].state.lease(&d.limits[i].Params, d.now, end)
		if !ok {
			return 0, false
		}
		end = e
	}
	return end, true
}

// grantable returns how many of the wanted tokens can be granted, and sets d.short for the limits that have no free token.
func (d *decision) grantable(want uint32) uint32 {
	granted := int64(want)
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		free := r.state.free(&l.Params)
		d.short[i] = free < 1
		if !l.Shadow {
			granted = min(granted, (free+1)/2)
		}
	}
	return clampUint32(granted)
}

// lease deducts the granted tokens and adds a hold for them to each counter.
func (d *decision) lease(result *LeaseResult, end fsm.Time) {
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		if r.state.free(&l.Params) < int64(result.Granted) {
			d.short[i] = true // only a shadow limit can have fewer free tokens than were granted
			continue
		}

		_, at, _ := r.state.lease(&l.Params, d.now, end)
		if !inject.On(inject.FreeLease) {
			r.state.take(at, int64(result.Granted))
		}
		r.add(hold{kind: leased, id: result.ID, n: result.Granted, at: at, until: end})
	}
}
