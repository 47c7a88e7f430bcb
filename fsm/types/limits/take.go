package limits

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// TakeRequest takes Weight tokens from every limit, or from none if a limit denies the request. The keys must be distinct.
type TakeRequest struct {
	Weight uint32
	Limits []Limit
}

// Append appends the encoding.
func (req *TakeRequest) Append(dst []byte) []byte {
	return appendLimits(binary.AppendUvarint(dst, uint64(req.Weight)), req.Limits)
}

// Decode decodes what Append encoded.
func (req *TakeRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Weight = d.Uint32()
	req.Limits = decodeLimits(&d, nil)
	return d.Finish("take")
}

// LimitResult is the result for one limit.
type LimitResult struct {
	Policy    uint32
	Denied    bool // too few tokens were free; a shadow limit reports this but allows the request
	Shadow    bool
	Remaining uint32     // tokens free after the decision
	Used      uint32     // tokens in use after the decision
	ResetIn   fsm.Millis // time until the full quota is available again
	RetryIn   fsm.Millis // if Denied, time until the same request may succeed, or -1 if it never can
}

// TakeResult is the decision on a request.
type TakeResult struct {
	Allowed bool
	// Hold is the id of the reservation or of the concurrency slots that were taken, or 0 if there are none.
	Hold   uint64
	Limits []LimitResult
}

// Flags of an encoded LimitResult, and its minimum size.
const (
	resultDenied = 1
	resultShadow = 2

	resultMinBytes = 5
)

// Append appends the encoding.
func (t *TakeResult) Append(dst []byte) []byte {
	dst = append(dst, wire.Bit(t.Allowed, 1))
	dst = binary.AppendUvarint(dst, t.Hold)
	dst = binary.AppendUvarint(dst, uint64(len(t.Limits)))
	for i := range t.Limits {
		l := &t.Limits[i]
		dst = append(dst, wire.Bit(l.Denied, resultDenied)|wire.Bit(l.Shadow, resultShadow))
		dst = binary.AppendUvarint(dst, uint64(l.Policy))
		dst = binary.AppendUvarint(dst, uint64(l.Remaining))
		dst = binary.AppendUvarint(dst, uint64(l.Used))
		dst = binary.AppendUvarint(dst, uint64(l.ResetIn))

		if l.Denied {
			dst = binary.AppendUvarint(dst, uint64(l.RetryIn+1)) // shifted, because -1 means never
		}
	}

	return dst
}

func decodeTake(d *wire.Decoder, buf []LimitResult) TakeResult {
	var t TakeResult
	t.Allowed = d.Byte() == 1
	t.Hold = d.Uvarint()

	n := d.Count(resultMinBytes)
	switch {
	case n > len(buf):
		t.Limits = make([]LimitResult, n)
	case n > 0:
		t.Limits = buf[:n]
	}

	for i := range t.Limits {
		t.Limits[i] = LimitResult{}
		l := &t.Limits[i]
		flags := d.Byte()
		l.Denied = flags&resultDenied != 0
		l.Shadow = flags&resultShadow != 0
		l.Policy = d.Uint32()
		l.Remaining = d.Uint32()
		l.Used = d.Uint32()
		l.ResetIn = fsm.Millis(d.Uvarint())

		if l.Denied {
			l.RetryIn = fsm.Millis(d.Uvarint()) - 1
		}
	}

	return t
}

// DecodeTakeResult decodes the result of take, reserve and peek.
func DecodeTakeResult(b []byte) (TakeResult, error) { return DecodeTakeResultInto(b, nil) }

// DecodeTakeResultInto decodes the result of take, reserve and peek. To avoid an allocation, it stores the per-limit results
// in buf if they fit.
func DecodeTakeResultInto(b []byte, buf []LimitResult) (TakeResult, error) {
	d := wire.NewDecoder(b)
	t := decodeTake(&d, buf)
	return t, d.Finish("take result")
}

// decision is the working state of one command or query. rows and short are parallel to limits.
type decision struct {
	now    fsm.Time
	limits []Limit
	rows   [MaxLimits]*row
	short  [MaxLimits]bool // whether the limit had fewer free tokens than requested
}

// evaluate advances the counters to d.now and marks those with fewer than weight free tokens as short. It reports whether the
// request is allowed, which is the case unless an enforced (non-shadow) limit is short.
//
// It modifies the cached rows, so a command must not fail after calling it.
func (d *decision) evaluate(weight int64) (ok bool) {
	for i := range d.limits {
		d.rows[i].dropPaidDebt(d.now)
	}
	return d.reevaluate(weight)
}

// reevaluate is like evaluate, but skips dropPaidDebt. Use it after a charge: the counter's expiry does not yet reflect the
// new debt, so dropPaidDebt could mistake that debt for paid.
func (d *decision) reevaluate(weight int64) (ok bool) {
	ok = true
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		r.advance(&l.Params, d.now)
		d.short[i] = r.state.free(&l.Params) < weight && !inject.On(inject.AllowOverLimit)
		if d.short[i] && !l.Shadow {
			ok = false
		}
	}
	return ok
}

// results returns the state of every limit after a decision on weight tokens. It uses buf if buf is large enough.
func (d *decision) results(weight int64, buf []LimitResult) []LimitResult {
	results := buf[:0]
	if len(d.limits) > len(buf) {
		results = make([]LimitResult, 0, len(d.limits))
	}

	results = results[:len(d.limits)]
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		results[i] = LimitResult{
			Policy: l.Policy, Shadow: l.Shadow, Denied: d.short[i],
			Remaining: clampUint32(r.state.free(&l.Params)), Used: clampUint32(r.state.used(&l.Params)),
			ResetIn: int64(max(r.state.unusedAt(&l.Params, d.now), r.lastSlotExpiry()) - d.now),
		}

		if d.short[i] {
			if at := r.ready(&l.Params, d.now, weight); at == Never {
				results[i].RetryIn = -1
			} else {
				results[i].RetryIn = max(int64(at-d.now), 1)
			}
		}
	}

	return results
}

// lastSlotExpiry returns when the last held slot of a concurrency limit expires, or 0 for other algorithms.
func (r *row) lastSlotExpiry() fsm.Time {
	if r.alg == Concurrency {
		return r.lastHoldExpiry()
	}
	return 0
}

// clampUint32 converts n to the nearest uint32.
func clampUint32(n int64) uint32 { return uint32(min(max(n, 0), 1<<32-1)) }

// load reads the counters of the limits.
func (d *decision) load(tx *fsm.Tx, limits []Limit) error {
	if err := requireHomes(tx.Slots(), limits[0].Home.Known); err != nil {
		return err
	}

	d.now = tx.Now()
	d.limits = limits
	for i := range limits {
		r, err := load(tx, &limits[i].Key)
		if err != nil {
			return err
		}

		d.rows[i] = r
		limits[i].belowRulesLevel = tx.Level() < fsm.RulesLevel
		limits[i].belowDebtLevel = tx.Level() < DebtLevel
	}
	return nil
}

// store writes the counters back. An existing counter is written even if nothing was taken, because advancing it has
// modified the cached row, which must never differ from the stored one. A new counter is created only if it was charged.
func (d *decision) store(tx *fsm.Tx, taken bool) {
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		charged := (taken && !d.short[i]) || d.chargesDenied(i)
		if !r.stored && !charged {
			continue
		}

		r.expires = r.unusedAt(&l.Params, d.now)
		r.home = cmp.Or(l.Home, r.home)
		r.saveRules(&l.Params)

		if !r.stored && l.Owner != 0 {
			r.indexByOwner(tx, l)
		}
		r.put(tx, &l.Key)
	}
}

// saveRules saves p in the row while the counter has holds, because the command that settles a hold carries no rules. It also does
// so while the counter has a debt, which is paid off under these rules until the next command.
func (r *row) saveRules(p *Params) {
	isNeeded := len(r.holds) > 0 || (!p.belowDebtLevel && r.outstandingDebt() != nil)
	switch {
	case !isNeeded || p.Algorithm == Concurrency || p.belowRulesLevel:
		r.rules = nil
	case r.rules == nil || *r.rules != *p:
		r.rules = new(*p)
	}
}

// chargesDenied reports whether limit i denied the request and charges denied requests; see Limit.CountDenied.
func (d *decision) chargesDenied(i int) bool { return d.short[i] && d.limits[i].CountDenied }

// chargeDenied charges weight tokens to each limit that denied the request and has CountDenied set, except concurrency limits.
func (d *decision) chargeDenied(weight int64) {
	for i := range d.limits {
		if d.chargesDenied(i) && d.limits[i].Algorithm != Concurrency {
			d.rows[i].state.take(d.now, weight)
		}
	}
}

// checkHoldLimit returns fsm.Exhausted if a counter already has the maximum number of holds. Concurrency limits are exempt
// when the request takes slots (n > 0), because they deny the request when they are full.
func (d *decision) checkHoldLimit(n int64) error {
	for i := range d.limits {
		r := d.rows[i]
		if n > 0 && d.limits[i].Algorithm == Concurrency {
			continue
		}
		if r.numActiveHolds(d.now) >= MaxListLength {
			return fsm.Errorf(fsm.Exhausted, "a counter has %d reservations, leases or slots already", MaxListLength)
		}
	}
	return nil
}

// takeCall is a TakeRequest with inline storage for one limit and its result, so that the common case does not allocate.
type takeCall struct {
	TakeRequest
	limit  [1]Limit
	resp   TakeResult
	result [1]LimitResult
}

// Empty resets the request for reuse. It implements an optional interface of fsm.Command.
func (req *takeCall) Empty() { *req = takeCall{} }

// Decode decodes what TakeRequest.Append encoded.
func (req *takeCall) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.Weight = d.Uint32()
	req.Limits = decodeLimits(&d, req.limit[:])
	return d.Finish("take")
}

// take decides on a request and takes the tokens if it is allowed.
func take(tx *fsm.Tx, req *takeCall) (*TakeResult, error) {
	var d decision
	if err := d.load(tx, req.Limits); err != nil {
		return nil, err
	}

	d.take(&req.resp, int64(req.Weight), holdID(tx), req.result[:])
	d.store(tx, req.resp.Allowed)
	return &req.resp, nil
}

// holdID returns an id that is unique in the shard and the same on every replica: the command's position in the log.
func holdID(tx *fsm.Tx) uint64 { return tx.Index()*fsm.MaxOps + uint64(tx.Op()) }

// take decides on a request for weight tokens and, if it is allowed, takes them. Concurrency slots are held under id. The
// outcome is written to t, which must be empty.
func (d *decision) take(t *TakeResult, weight int64, id uint64, buf []LimitResult) {
	t.Allowed = d.evaluate(weight)
	if t.Allowed {
		for i := range d.limits {
			if d.short[i] { // a shadow limit: it is not charged for a request that it would deny
				continue
			}

			l := &d.limits[i]
			r := d.rows[i]
			r.state.take(d.now, weight)
			if l.Algorithm == Concurrency && weight > 0 {
				r.add(hold{kind: slot, id: id, n: uint32(weight), at: d.now, until: d.now + fsm.Time(l.Window)})
				t.Hold = id
			}
		}
	}

	d.chargeDenied(weight)
	t.Limits = d.results(weight, buf)
}

// peek returns what take would return, without taking tokens.
func peek(v *fsm.View, req *TakeRequest) (*TakeResult, error) {
	if err := requireHomes(v.Slots(), req.Limits[0].Home.Known); err != nil {
		return nil, err
	}

	d := decision{now: v.Now(), limits: req.Limits}
	for i := range req.Limits {
		r, err := viewRow(v, &req.Limits[i].Key)
		if err != nil {
			return nil, err
		}
		d.rows[i] = r
	}

	t := &TakeResult{Allowed: d.evaluate(int64(req.Weight))}
	t.Limits = d.results(int64(req.Weight), nil)
	return t, nil
}
