package limits

import (
	"encoding/binary"
	"errors"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// ReserveRequest reserves an estimated number of tokens. A later SettleRequest confirms or corrects the estimate. If the
// reservation is not settled within TTL, its tokens are refunded.
type ReserveRequest struct {
	// ID is the reservation's id. The coordinator of a reservation that spans shards sets it. A request with an ID is
	// idempotent. If ID is 0, the shard generates one.
	ID  uint64
	TTL fsm.Millis
	TakeRequest
}

// MaxReserveMillis is the longest TTL of a reservation, in milliseconds.
const MaxReserveMillis = 3600 * 1000

// Append appends the encoding.
func (req *ReserveRequest) Append(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, req.ID)
	dst = binary.AppendUvarint(dst, uint64(req.TTL))
	return req.TakeRequest.Append(dst)
}

// Decode decodes what Append encoded.
func (req *ReserveRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.ID = d.Uint64()

	req.TTL = d.InRange(1, MaxReserveMillis)
	if d.Failed() {
		return d.Finish("reserve")
	}
	return req.TakeRequest.Decode(d.Rest())
}

// reserve decides on a request and, if it is allowed, takes the tokens and adds a hold for them to each counter.
func reserve(tx *fsm.Tx, req *ReserveRequest) (*TakeResult, error) {
	var d decision
	if err := d.load(tx, req.Limits); err != nil {
		return nil, err
	}

	id := req.ID
	if id == 0 {
		id = holdID(tx)
	}

	weight := int64(req.Weight)

	// If the hold already exists, this is a retry whose first response was lost, and nothing more is taken. An existing
	// hold is ignored if it has expired or if a change of the algorithm is about to drop it.
	isRetry := false
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]

		if r.findSettleable(id, Confirm, d.now) >= 0 && r.keepsReservations(l.Algorithm) {
			isRetry = true
		}
	}

	if isRetry {
		d.evaluate(0)
		d.store(tx, false)
		return &TakeResult{Allowed: true, Hold: id, Limits: d.results(0, nil)}, nil
	}

	if err := d.checkHoldLimit(weight); err != nil {
		return nil, err
	}

	result := &TakeResult{Allowed: d.evaluate(weight)}
	if result.Allowed {
		result.Hold = id
		for i := range d.limits {
			if d.short[i] {
				continue
			}

			l := &d.limits[i]
			r := d.rows[i]
			r.state.take(d.now, weight)

			h := hold{kind: reserved, id: id, n: req.Weight, at: d.now, until: d.now + fsm.Time(req.TTL)}
			if l.Algorithm == Concurrency {
				h.kind = slot
				h.until = d.now + fsm.Time(l.Window)
			}

			if at := r.find(id, false); at >= 0 { // an expired reservation with the same id
				r.drop(at)
			}
			r.add(h)
		}
	}

	d.chargeDenied(weight)
	result.Limits = d.results(weight, nil)
	d.store(tx, result.Allowed)
	return result, nil
}

// SettleMode determines how a reservation ends.
type SettleMode uint8

// Settle modes.
const (
	// Confirm accepts the reserved tokens as the actual cost. It does not release concurrency slots.
	Confirm SettleMode = 1
	// Charge sets the cost to Actual. If that is less than reserved, the difference is refunded. If it is more, the
	// difference is taken, even beyond the limit. Concurrency slots are released, whatever Actual is. A reservation can be
	// charged for up to an hour after it expired.
	Charge SettleMode = 2
)

// SettleRequest settles the reservation, or releases the concurrency slots, with the given ID on the counters in Keys.
type SettleRequest struct {
	ID     uint64
	Mode   SettleMode
	Actual uint32
	Keys   []Key
	// Homes has the hash slot of each key. The values come from the client's reservation_id or release_token and are
	// untrusted, so they must not be stored in the counters.
	Homes []uint16
}

// Append appends the encoding.
func (req *SettleRequest) Append(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, req.ID)
	dst = append(dst, byte(req.Mode))
	dst = binary.AppendUvarint(dst, uint64(req.Actual))
	return appendHomes(appendKeys(dst, req.Keys), req.Homes)
}

// Decode decodes what Append encoded.
func (req *SettleRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	req.ID = d.Uint64()
	req.Mode = SettleMode(d.Byte())
	req.Actual = d.Uint32()
	if req.Mode != Confirm && req.Mode != Charge {
		d.Fail()
	}

	req.Keys = decodeKeys(&d)
	req.Homes = decodeHomes(&d, len(req.Keys))
	return d.Finish("settle")
}

func appendKeys(dst []byte, keys []Key) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(keys)))
	for i := range keys {
		dst = append(dst, keys[i][:]...)
	}
	return dst
}

func decodeKeys(d *wire.Decoder) []Key {
	n := d.Count(KeyBytes)
	if n == 0 || n > MaxLimits {
		d.Fail()
		return nil
	}

	keys := make([]Key, n)
	for i := range keys {
		copy(keys[i][:], d.Bytes(KeyBytes))
	}
	return keys
}

// SettleResult reports how many tokens were refunded or charged. Each number is the maximum over all counters.
type SettleResult struct {
	Refunded, Charged uint32
}

// Append appends the encoding.
func (s *SettleResult) Append(dst []byte) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(dst, uint64(s.Refunded)), uint64(s.Charged))
}

// DecodeSettleResult decodes a SettleResult.
func DecodeSettleResult(b []byte) (SettleResult, error) {
	d := wire.NewDecoder(b)
	s := SettleResult{Refunded: d.Uint32(), Charged: d.Uint32()}
	return s, d.Finish("settle result")
}

// settle settles a reservation or releases slots.
func settle(tx *fsm.Tx, req *SettleRequest) (*SettleResult, error) {
	// Look for the hold before modifying any row, because a command must not fail after that.
	var rows [MaxLimits]*row
	found := false
	for i := range req.Keys {
		r, err := load(tx, &req.Keys[i])
		if err != nil {
			return nil, err
		}
		rows[i] = r
		found = found || r.findSettleable(req.ID, req.Mode, tx.Now()) >= 0
	}

	if !found {
		return nil, fsm.Errorf(fsm.NotFound, "no such reservation: it was settled, or its time was over and it was refunded")
	}

	s := &SettleResult{}
	for i := range req.Keys {
		r := rows[i]
		if !r.stored || r.alg == 0 {
			continue
		}

		if r.rules != nil {
			r.advance(r.rules, tx.Now())
		} else {
			r.expireHolds(tx.Now())
		}

		if at := r.findSettleable(req.ID, req.Mode, tx.Now()); at >= 0 {
			r.settle(at, req, tx.Now(), s)
		}
		r.put(tx, &req.Keys[i])
	}

	return s, nil
}

// settle applies req to the hold at index at, and records the refund or the extra charge in s.
func (r *row) settle(at int, req *SettleRequest, now fsm.Time, s *SettleResult) {
	h := r.holds[at]
	if req.Mode == Confirm {
		if h.kind == reserved {
			r.drop(at)
		}
		return
	}

	r.drop(at)
	actual := req.Actual
	if h.kind == slot {
		actual = 0
	}

	if actual < h.n {
		r.state.give(h.at, int64(h.n-actual))
		if inject.On(inject.RefundTwice) {
			r.state.give(h.at, int64(h.n-actual))
		}
		s.Refunded = max(s.Refunded, h.n-actual)
	} else if actual > h.n {
		r.chargeExcess(&h, int64(actual-h.n), now)
		s.Charged = max(s.Charged, actual-h.n)
	}
}

// chargeExcess takes the n tokens by which the actual cost exceeds the reservation. They are charged at now, because the
// window in which the reservation was made may have ended. If the row has no saved rules, they are charged at the time of the
// reservation instead.
func (r *row) chargeExcess(h *hold, n int64, now fsm.Time) {
	if r.rules == nil {
		r.state.take(h.at, n)
		r.expires = r.state.charged(r.expires, n)
		return
	}

	r.charge(r.rules, now, n)
	r.expires = max(r.expires, r.unusedAt(r.rules, now))
}

// viewRow returns a private copy of a counter, which a query may modify.
func viewRow(v *fsm.View, key *Key) (*row, error) {
	value, err := v.Get(key[:])
	if errors.Is(err, kv.ErrNotFound) {
		return &row{}, nil
	}
	if err != nil {
		return nil, err
	}

	stored, err := decodeRow(value)
	if err != nil {
		return nil, err
	}
	return stored.(*row), nil
}
