package limits

import (
	"cmp"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// TakeRequest asks for Weight tokens of each limit. It takes them from all limits or from none. All keys must differ.
type TakeRequest struct {
	Weight uint32
	Limits []Limit
}

// Append appends the encoding.
func (q *TakeRequest) Append(dst []byte) []byte {
	return appendLimits(binary.AppendUvarint(dst, uint64(q.Weight)), q.Limits)
}

// Decode decodes what Append encoded.
func (q *TakeRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Weight, q.Limits = d.Uint32(), decodeLimits(&d, nil)
	return d.End("take")
}

// LimitResult is the result for one limit.
type LimitResult struct {
	Policy    uint32
	Denied    bool // not enough tokens were free; shadow limits allow the request nevertheless
	Shadow    bool
	Remaining uint32     // tokens free after the decision
	Used      uint32     // tokens in use after the decision
	ResetIn   fsm.Millis // time until the limit is unused again
	RetryIn   fsm.Millis // if Denied, time until the same request may succeed, or -1 if it never can
}

// TakeResult is the decision on a request.
type TakeResult struct {
	Allowed bool
	// Hold is the id of the reservation or of the slots, or 0 if nothing is held.
	Hold   uint64
	Limits []LimitResult
}

const (
	resultDenied = 1
	resultShadow = 2
)

// Append appends the encoding.
func (t *TakeResult) Append(dst []byte) []byte {
	allowed := byte(0)
	if t.Allowed {
		allowed = 1
	}

	dst = append(dst, allowed)
	dst = binary.AppendUvarint(dst, t.Hold)
	dst = binary.AppendUvarint(dst, uint64(len(t.Limits)))
	for i := range t.Limits {
		l := &t.Limits[i]
		flags := byte(0)
		if l.Denied {
			flags |= resultDenied
		}
		if l.Shadow {
			flags |= resultShadow
		}

		dst = append(dst, flags)
		dst = binary.AppendUvarint(dst, uint64(l.Policy))
		dst = binary.AppendUvarint(dst, uint64(l.Remaining))
		dst = binary.AppendUvarint(dst, uint64(l.Used))
		dst = binary.AppendUvarint(dst, uint64(l.ResetIn))

		if l.Denied {
			dst = binary.AppendUvarint(dst, uint64(l.RetryIn+1))
		}
	}

	return dst
}

func decodeTake(d *wire.Decoder, room []LimitResult) TakeResult {
	var t TakeResult
	t.Allowed = d.Byte() == 1
	t.Hold = d.Uvarint()

	n := d.Count(5)
	switch {
	case n > len(room):
		t.Limits = make([]LimitResult, n)
	case n > 0:
		t.Limits = room[:n]
	}

	for i := range t.Limits {
		t.Limits[i] = LimitResult{}
		l := &t.Limits[i]
		flags := d.Byte()
		l.Denied = flags&resultDenied != 0
		l.Shadow = flags&resultShadow != 0
		l.Policy, l.Remaining, l.Used = d.Uint32(), d.Uint32(), d.Uint32()
		l.ResetIn = fsm.Millis(d.Uvarint())

		if l.Denied {
			l.RetryIn = fsm.Millis(d.Uvarint()) - 1
		}
	}

	return t
}

// DecodeTakeResult decodes the result of take, reserve and peek.
func DecodeTakeResult(b []byte) (TakeResult, error) { return DecodeTakeResultInto(b, nil) }

// DecodeTakeResultInto is like DecodeTakeResult, but stores the results of the limits in room if they fit. It
// overwrites room.
func DecodeTakeResultInto(b []byte, room []LimitResult) (TakeResult, error) {
	d := wire.NewDecoder(b)
	t := decodeTake(&d, room)
	return t, d.End("take result")
}

// decision is a decision on a set of counters at a certain time.
type decision struct {
	now    fsm.Time
	limits []Limit
	rows   [MaxLimits]*row
	short  [MaxLimits]bool // fewer tokens were free than requested
}

// weigh advances the counters and marks those with fewer than weight free tokens. ok is true if none of them denies the
// request. Shadow limits never do. It changes the rows in memory, so a command must not fail after it.
func (d *decision) weigh(weight int64) (ok bool) {
	for i := range d.limits {
		d.rows[i].forgetPaid(d.now)
	}
	return d.reweigh(weight)
}

// reweigh is weigh for counters that may have a new debt, which their expiry does not include yet.
func (d *decision) reweigh(weight int64) (ok bool) {
	ok = true
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		r.advance(&l.Params, d.now)
		d.short[i] = r.st.free(&l.Params) < weight && !inject.On(inject.AllowShort)
		ok = ok && (!d.short[i] || l.Shadow)
	}
	return ok
}

// results returns the state of all limits after a decision on weight tokens. It uses room if that is large enough.
func (d *decision) results(weight int64, room []LimitResult) []LimitResult {
	results := room[:0]
	if len(d.limits) > len(room) {
		results = make([]LimitResult, 0, len(d.limits))
	}

	results = results[:len(d.limits)]
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]
		results[i] = LimitResult{
			Policy: l.Policy, Shadow: l.Shadow, Denied: d.short[i],
			Remaining: clamp(r.st.free(&l.Params)), Used: clamp(r.st.used(&l.Params)),
			ResetIn: int64(max(r.st.unusedAt(&l.Params, d.now), r.slotEnd()) - d.now),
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

// slotEnd returns when the last slot of a concurrency limit expires, and 0 for other limits.
func (r *row) slotEnd() fsm.Time {
	if r.alg == Concurrency {
		return r.lastHold()
	}
	return 0
}

func clamp(n int64) uint32 { return uint32(min(max(n, 0), 1<<32-1)) }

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
		d.rows[i], limits[i].oldRules = r, tx.Level() < fsm.RulesLevel
	}
	return nil
}

// store writes the counters. Existing ones are written even if nothing was taken, because advance has changed them, and
// rows in memory must never differ from stored ones.
func (d *decision) store(tx *fsm.Tx, taken bool) {
	for i := range d.limits {
		r := d.rows[i]
		if r.stored || (taken && !d.short[i]) || d.countsDenied(i) {
			r.expires = r.unusedAt(&d.limits[i].Params, d.now)
			r.home = cmp.Or(d.limits[i].Home, r.home)
			r.keepRules(&d.limits[i].Params)
			if !r.stored && d.limits[i].Owner != 0 {
				r.list(tx, &d.limits[i])
			}
			r.put(tx, &d.limits[i].Key)
		}
	}
}

// keepRules sets r.rules.
func (r *row) keepRules(p *Params) {
	switch {
	case len(r.holds) == 0 || p.Algorithm == Concurrency || p.oldRules:
		r.rules = nil
	case r.rules == nil || *r.rules != *p:
		r.rules = new(*p)
	}
}

// countsDenied reports whether limit i counts the tokens that it denied.
func (d *decision) countsDenied(i int) bool { return d.short[i] && d.limits[i].CountDenied }

// chargeDenied takes the tokens of denied requests from limits that count them.
func (d *decision) chargeDenied(weight int64) {
	for i := range d.limits {
		if d.countsDenied(i) && d.limits[i].Algorithm != Concurrency {
			d.rows[i].st.take(d.now, weight)
		}
	}
}

// room returns an error if a counter has no room for another hold. Concurrency limits with no free slot deny the
// request instead.
func (d *decision) room(n int64) error {
	for i := range d.limits {
		r := d.rows[i]
		if n > 0 && d.limits[i].Algorithm == Concurrency {
			continue
		}
		if r.living(d.now) >= MaxListed {
			return fsm.Errorf(fsm.Exhausted, "a counter has %d reservations, leases or slots already", MaxListed)
		}
	}
	return nil
}

// takeCall is a TakeRequest with memory for one limit and its result. So the usual case needs no allocation.
type takeCall struct {
	TakeRequest
	limit  [1]Limit
	answer TakeResult
	result [1]LimitResult
}

// Empty resets the request for reuse. It implements an optional interface of fsm.Command.
func (q *takeCall) Empty() { *q = takeCall{} }

// Decode decodes what TakeRequest.Append encoded.
func (q *takeCall) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.Weight, q.Limits = d.Uint32(), decodeLimits(&d, q.limit[:])
	return d.End("take")
}

// take decides on a request and takes the tokens if it is allowed.
func take(tx *fsm.Tx, q *takeCall) (*TakeResult, error) {
	var d decision
	if err := d.load(tx, q.Limits); err != nil {
		return nil, err
	}

	d.take(&q.answer, int64(q.Weight), holdID(tx), q.result[:])
	d.store(tx, q.answer.Allowed)
	return &q.answer, nil
}

// holdID returns an id that is unique in the shard.
func holdID(tx *fsm.Tx) uint64 { return tx.Index()*fsm.MaxOps + uint64(tx.Op()) }

// take decides on a request for weight tokens and takes them. It stores the result in t, which must be empty.
func (d *decision) take(t *TakeResult, weight int64, id uint64, room []LimitResult) {
	t.Allowed = d.weigh(weight)
	if t.Allowed {
		for i := range d.limits {
			if d.short[i] {
				continue
			}

			l := &d.limits[i]
			r := d.rows[i]
			r.st.take(d.now, weight)
			if l.Algorithm == Concurrency && weight > 0 {
				r.add(hold{kind: slot, id: id, n: uint32(weight), at: d.now, until: d.now + fsm.Time(l.Window)})
				t.Hold = id
			}
		}
	}

	d.chargeDenied(weight)
	t.Limits = d.results(weight, room)
}

// peek returns what take would return, without taking tokens.
func peek(v *fsm.View, q *TakeRequest) (*TakeResult, error) {
	if err := requireHomes(v.Slots(), q.Limits[0].Home.Known); err != nil {
		return nil, err
	}

	d := decision{now: v.Now(), limits: q.Limits}
	for i := range q.Limits {
		r, err := view(v, &q.Limits[i].Key)
		if err != nil {
			return nil, err
		}
		d.rows[i] = r
	}

	t := &TakeResult{Allowed: d.weigh(int64(q.Weight))}
	t.Limits = d.results(int64(q.Weight), nil)
	return t, nil
}
