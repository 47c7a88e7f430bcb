package limits

import (
	"encoding/binary"
	"errors"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// ReserveRequest takes an estimated number of tokens, which is settled later. If it is not settled within TTL, the
// tokens are given back.
type ReserveRequest struct {
	// ID is the reservation's id. Callers set it if the reservation spans shards, so that repeating the request has no
	// further effect. If it is 0, the shard generates one.
	ID  uint64
	TTL fsm.Millis
	TakeRequest
}

// MaxReserve is the longest TTL of a reservation, in milliseconds.
const MaxReserve = 3600 * 1000

// Append appends the encoding.
func (q *ReserveRequest) Append(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, q.ID)
	dst = binary.AppendUvarint(dst, uint64(q.TTL))
	return q.TakeRequest.Append(dst)
}

// Decode decodes what Append encoded.
func (q *ReserveRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.ID = d.Uint64()

	ttl := d.Uvarint()
	if ttl < 1 || ttl > MaxReserve {
		d.Fail()
	}

	q.TTL = fsm.Millis(ttl)
	if d.Bad() {
		return d.End("reserve")
	}
	return q.TakeRequest.Decode(d.Rest())
}

// reserve takes tokens like take, and adds a hold for them to each counter.
func reserve(tx *fsm.Tx, q *ReserveRequest) (*TakeResult, error) {
	var d decision
	if err := d.load(tx, q.Limits); err != nil {
		return nil, err
	}

	id := q.ID
	if id == 0 {
		id = holdID(tx)
	}

	weight := int64(q.Weight)
	again := false
	for i := range d.limits {
		l := &d.limits[i]
		r := d.rows[i]

		// This ignores holds that have expired or that the change of the rules ends.
		again = again || (r.open(id, Confirm, d.now) >= 0 && r.keepsReservations(l.Algorithm))
	}

	if again { // a retry whose first answer was lost
		d.weigh(0)
		d.store(tx, false)
		return &TakeResult{Allowed: true, Hold: id, Limits: d.results(0, nil)}, nil
	}

	if err := d.room(weight); err != nil {
		return nil, err
	}

	t := &TakeResult{Allowed: d.weigh(weight)}
	if t.Allowed {
		t.Hold = id
		for i := range d.limits {
			if d.short[i] {
				continue
			}

			l := &d.limits[i]
			r := d.rows[i]
			r.st.take(d.now, weight)

			h := hold{kind: reserved, id: id, n: q.Weight, at: d.now, until: d.now + fsm.Time(q.TTL)}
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
	t.Limits = d.results(weight, nil)
	d.store(tx, t.Allowed)
	return t, nil
}

// SettleMode determines how a reservation ends.
type SettleMode uint8

// Settle modes.
const (
	// Confirm keeps the tokens taken. Slots stay in use.
	Confirm SettleMode = 1
	// Charge sets the cost to Actual. Surplus tokens are given back, and missing ones are taken even if the counter
	// goes below zero. Slots are freed. Charging 0 refunds a reservation or releases slots. A reservation can be
	// charged for up to an hour after it expired.
	Charge SettleMode = 2
)

// SettleRequest settles the reservation or releases the slots with this ID on the counters Keys.
type SettleRequest struct {
	ID     uint64
	Mode   SettleMode
	Actual uint32
	Keys   []Key
	// Homes has the hash slot of each key. They come from a caller's token, so counters must not store them.
	Homes []uint16
}

// Append appends the encoding.
func (q *SettleRequest) Append(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, q.ID)
	dst = append(dst, byte(q.Mode))
	dst = binary.AppendUvarint(dst, uint64(q.Actual))
	return appendHomes(appendKeys(dst, q.Keys), q.Homes)
}

// Decode decodes what Append encoded.
func (q *SettleRequest) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	q.ID, q.Mode, q.Actual = d.Uint64(), SettleMode(d.Byte()), d.Uint32()
	if q.Mode != Confirm && q.Mode != Charge {
		d.Fail()
	}

	q.Keys = decodeKeys(&d)
	q.Homes = decodeHomes(&d, len(q.Keys))
	return d.End("settle")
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

// SettleResult reports how many tokens were refunded or charged. If the limits differ, it has the highest numbers.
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
	return s, d.End("settle result")
}

// settle settles a reservation or releases slots.
func settle(tx *fsm.Tx, q *SettleRequest) (*SettleResult, error) {
	var rows [MaxLimits]*row
	found := false
	for i := range q.Keys {
		r, err := load(tx, &q.Keys[i])
		if err != nil {
			return nil, err
		}
		rows[i] = r
		found = found || r.open(q.ID, q.Mode, tx.Now()) >= 0
	}

	if !found {
		return nil, fsm.Errorf(fsm.NotFound, "no such reservation: it was settled, or its time was over and it was refunded")
	}

	s := &SettleResult{}
	for i := range q.Keys {
		r := rows[i]
		if !r.stored || r.alg == 0 {
			continue
		}

		if r.rules != nil {
			r.advance(r.rules, tx.Now())
		} else {
			r.settleDue(tx.Now())
		}

		if at := r.open(q.ID, q.Mode, tx.Now()); at >= 0 {
			r.settle(at, q, tx.Now(), s)
		}
		r.put(tx, &q.Keys[i])
	}

	return s, nil
}

func (r *row) settle(at int, q *SettleRequest, now fsm.Time, s *SettleResult) {
	h := r.holds[at]
	if q.Mode == Confirm {
		if h.kind == reserved {
			r.drop(at)
		}
		return
	}

	r.drop(at)
	actual := q.Actual
	if h.kind == slot {
		actual = 0
	}

	if actual < h.n {
		r.st.give(h.at, int64(h.n-actual))
		if inject.On(inject.RefundTwice) {
			r.st.give(h.at, int64(h.n-actual))
		}
		s.Refunded = max(s.Refunded, h.n-actual)
	} else if actual > h.n {
		r.chargeExcess(&h, int64(actual-h.n), now)
		s.Charged = max(s.Charged, actual-h.n)
	}
}

// chargeExcess takes the tokens that work has cost beyond its reservation. They count from now: the time of the
// reservation may be in a window that has ended.
func (r *row) chargeExcess(h *hold, n int64, now fsm.Time) {
	if r.rules == nil {
		r.st.take(h.at, n)
		r.expires = r.st.charged(r.expires, n)
		return
	}

	r.charge(r.rules, now, n)
	r.expires = max(r.expires, r.unusedAt(r.rules, now))
}

// view returns a counter for a query.
func view(v *fsm.View, key *Key) (*row, error) {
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
