package limits

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sort"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// row is the stored state of a counter, keyed by the counter's Key.
type row struct {
	alg     Algorithm // 0 after a reset; the next command then starts with a new state
	state   state     // nil when alg is 0
	holds   []hold    // ascending by until
	expires fsm.Time  // when the row can be deleted, because it is equivalent to an unused counter
	stored  bool      // the row is in the store and in the expiry index
	home    Home
	// rules is a copy of the Params of the last command. A settle command carries no Params, so they are saved while the
	// counter has holds or a debt; see saveRules. The field is always nil at feature levels below fsm.RulesLevel.
	rules *Params
}

// holdKind determines what happens to the tokens of a hold when it expires. The values are stored and must not change.
type holdKind uint8

const (
	reserved holdKind = 1 // the tokens are given back
	leased   holdKind = 2 // the tokens count as used
	slot     holdKind = 3 // the slot of a concurrency limit becomes free
	overdue  holdKind = 4 // expired reservation: its tokens were given back, but its actual cost can still be charged
)

const (
	// lateChargeMillis is how long after its expiry a reservation can be charged, in milliseconds.
	lateChargeMillis = 3600 * 1000
	// maxOverdue is the maximum number of expired reservations that a counter keeps.
	maxOverdue = 100
)

// hold is a reservation, a lease or a set of concurrency slots in use. n is its number of tokens or slots.
type hold struct {
	kind  holdKind
	id    uint64
	n     uint32
	at    fsm.Time // when the tokens count as taken
	until fsm.Time // when the hold expires
}

// outstanding returns how many tokens are leased or reserved.
func (r *row) outstanding() int64 {
	var n int64
	for i := range r.holds {
		if r.holds[i].kind != slot {
			n += int64(r.holds[i].n)
		}
	}
	return n
}

// find returns the index of the hold with the given id, or -1. It searches leases if lease is true, and all other holds
// otherwise.
func (r *row) find(id uint64, lease bool) int {
	return slices.IndexFunc(r.holds, func(h hold) bool { return h.id == id && (h.kind == leased) == lease })
}

// add inserts h, keeping the holds sorted by expiry.
func (r *row) add(h hold) {
	i := len(r.holds)
	for i > 0 && r.holds[i-1].until > h.until {
		i--
	}

	r.holds = slices.Insert(r.holds, i, h)
}

func (r *row) drop(i int) { r.holds = append(r.holds[:i], r.holds[i+1:]...) }

// advance moves the counter forward to now, under the rules p.
func (r *row) advance(p *Params, now fsm.Time) {
	// When the algorithm changes, usage, debt and holds are carried over to a new state.
	var carried, owed int64
	if r.alg != p.Algorithm || (r.rules != nil && r.debtChangesWindow(p)) {
		switch {
		case p.Algorithm == Concurrency: // slots are not tokens
		case p.belowDebtLevel:
			carried = r.carried(now)
		default:
			owed = r.removeDebt(now)
			carried = r.carried(now)
		}

		r.restart(p.Algorithm)
		r.migrateHolds(p, now)
	}

	// Expire the holds in order, advancing the state to each expiry. A bucket refills only up to burst minus the
	// outstanding tokens, so how much it has refilled depends on when each hold ended.
	outstanding := r.outstanding()
	ended := 0
	var expiredReservations []hold
	for ended < len(r.holds) && r.holds[ended].until <= now {
		h := &r.holds[ended]
		r.state.advance(p, h.until, outstanding)
		if h.kind != slot {
			outstanding -= int64(h.n)
		}
		if h.kind != leased {
			r.state.give(h.at, int64(h.n))
		}
		if h.kind == reserved {
			expiredReservations = append(expiredReservations, *h)
		}
		ended++
	}

	if ended > 0 { // remove the expired holds in one copy, because there can be thousands
		r.holds = append(r.holds[:0], r.holds[ended:]...)
	}

	r.keepOverdue(expiredReservations, now)
	r.state.advance(p, now, outstanding)
	if carried > 0 { // capped at the free tokens, so that changing the algorithm causes no debt
		r.state.take(now, min(carried, max(r.state.free(p), 0)))
	}
	if owed > 0 {
		r.charge(p, now, owed)
	}
}

// carried returns how many used tokens must be carried over to a new algorithm, excluding those of holds. For a counter
// that still has its debt, as it does below DebtLevel, it returns MaxRate, so that the new algorithm starts with no free tokens.
func (r *row) carried(now fsm.Time) int64 {
	switch {
	case r.alg == 0, r.outstandingDebt() != nil && now >= r.expires:
		return 0
	case r.outstandingDebt() != nil:
		return MaxRate
	}
	return max(r.state.carried(now, r.expires)-r.outstanding(), 0)
}

// keepOverdue keeps expired reservations as overdue holds, so that their actual cost can still be charged. ended is sorted
// by expiry.
func (r *row) keepOverdue(ended []hold, now fsm.Time) {
	if len(ended) == 0 {
		return
	}

	for _, h := range ended[max(len(ended)-maxOverdue, 0):] {
		h.kind = overdue
		h.n = 0
		h.until += lateChargeMillis
		if h.until > now {
			r.add(h)
			r.expires = max(r.expires, h.until)
		}
	}

	// Keep at most maxOverdue overdue holds.
	surplus := -maxOverdue
	for i := range r.holds {
		if r.holds[i].kind == overdue {
			surplus++
		}
	}

	for i := 0; surplus > 0; { // drop the oldest first
		if r.holds[i].kind != overdue {
			i++
			continue
		}
		r.drop(i)
		surplus--
	}
}

// findSettleable returns the index of the hold with the given id if it can still be settled in the given mode, and -1 otherwise. An
// expired reservation can only be charged.
func (r *row) findSettleable(id uint64, mode SettleMode, now fsm.Time) int {
	at := r.find(id, false)
	if at < 0 {
		return -1
	}

	h := &r.holds[at]
	end := h.until
	if h.kind == reserved && mode == Charge {
		end += lateChargeMillis
	}
	if end <= now || (h.kind == overdue && mode != Charge) {
		return -1
	}
	return at
}

// ready returns the earliest time at which a request for n tokens may succeed, or Never. It assumes that leased and reserved
// tokens are given back when their hold ends.
func (r *row) ready(p *Params, now fsm.Time, n int64) fsm.Time {
	at := r.state.ready(p, now, n, r.holds)
	if at == Never {
		return at
	}

	// readyAfter returns when the request can succeed if the tokens of holds[:i+1] are refunded.
	readyAfter := func(i int) fsm.Time {
		left := n
		for _, h := range r.holds[:i+1] {
			if h.kind != slot {
				left -= int64(h.n)
			}
		}
		return r.state.ready(p, now, left, r.holds)
	}

	// If the request waits for holds[:i+1] to expire, it can succeed at the later of holds[i].until and readyAfter(i). As i
	// grows, the first time rises and the second falls, so binary search for the point where they cross.
	i := sort.Search(len(r.holds), func(i int) bool { return r.holds[i].until >= readyAfter(i) })
	if i < len(r.holds) {
		at = min(at, r.holds[i].until)
	}
	if i > 0 {
		at = min(at, readyAfter(i-1))
	}
	return at
}

// restart replaces the state with an unused one of algorithm a. Leases are kept, because their tokens may still be used.
func (r *row) restart(a Algorithm) {
	r.holds = slices.DeleteFunc(r.holds, func(h hold) bool {
		return h.kind == slot || (h.kind != leased && !r.keepsReservations(a))
	})
	r.alg = a
	r.state = newState(a)
	r.rules = nil
}

// keepsReservations reports whether reservations survive a change to algorithm a. They never survive a reset (a is 0).
func (r *row) keepsReservations(a Algorithm) bool {
	return r.alg == a || (a != 0 && a != Concurrency && r.alg != Concurrency)
}

// migrateHolds deducts the tokens of all holds from a new state. If the new algorithm cannot be leased, it drops the
// holds instead.
func (r *row) migrateHolds(p *Params, now fsm.Time) {
	if len(r.holds) == 0 {
		return
	}

	now = min(now, r.holds[0].until)
	r.state.advance(p, now, 0)

	for i := range r.holds {
		h := &r.holds[i]
		_, at, ok := r.state.lease(p, now, h.until)
		if !ok {
			r.holds = nil
			return
		}

		n := min(int64(h.n), max(r.state.free(p), 0)) // capped, so that changing the algorithm causes no debt
		switch h.kind {
		case leased:
			h.at = at
		case reserved:
			h.at = now
		}
		r.state.take(h.at, n)
	}
}

// unusedAt returns when the counter will be equivalent to an unused one, whatever happens to its holds. Leased tokens
// may be used in the last moment of the lease and refill only after that, and a reservation can be charged as long as
// it exists.
func (r *row) unusedAt(p *Params, now fsm.Time) fsm.Time {
	end := max(r.state.unusedAt(p, now), r.lastHoldExpiry())
	if w, ok := r.state.(*fixedWindow); ok && len(r.holds) > 0 {
		return max(end, w.end)
	}

	var leasedTokens int64
	var last fsm.Time
	for i := range r.holds {
		if h := &r.holds[i]; h.kind == leased {
			leasedTokens += int64(h.n)
			last = h.until
		}
	}

	if leasedTokens > 0 {
		end = max(end, r.state.charged(last, leasedTokens))
	}
	return end
}

// expireHolds gives back the tokens of reservations and slots that expired before now. It does not need the rules of the
// limit. Leases are left for the next advance.
func (r *row) expireHolds(now fsm.Time) {
	var expiredReservations []hold
	kept := r.holds[:0]
	for _, h := range r.holds {
		if h.kind == leased || h.until > now {
			kept = append(kept, h)
			continue
		}

		r.state.give(h.at, int64(h.n))
		if h.kind == reserved {
			expiredReservations = append(expiredReservations, h)
		}
	}

	r.holds = kept
	r.keepOverdue(expiredReservations, now)
}

// lastHoldExpiry returns when the last hold expires, or 0 if there is none.
func (r *row) lastHoldExpiry() fsm.Time {
	if n := len(r.holds); n > 0 {
		return r.holds[n-1].until
	}
	return 0
}

// numActiveHolds returns the number of holds that have not expired.
func (r *row) numActiveHolds(now fsm.Time) int {
	ended := sort.Search(len(r.holds), func(i int) bool { return r.holds[i].until > now })
	return len(r.holds) - ended
}

// The first byte of an encoded row holds the algorithm and a flag for each optional section.
const (
	rowHasHolds  = 0x80
	rowHasSize   = 0x40
	rowHasHome   = 0x20
	rowHasDebt   = 0x10
	rowHasRules  = 0x08
	rowAlgorithm = 0x07
)

// Append implements fsm.Row.
func (r *row) Append(dst []byte) []byte {
	bucket, ok := r.state.(bucketState)
	hasSize := ok && bucket.capacity().burst != 0

	head := byte(r.alg) | wire.Bit(len(r.holds) > 0, rowHasHolds) | wire.Bit(hasSize, rowHasSize) | wire.Bit(r.home.Known, rowHasHome)
	head |= wire.Bit(r.outstandingDebt() != nil, rowHasDebt) | wire.Bit(r.rules != nil, rowHasRules)

	dst = r.home.append(append(dst, head))
	dst = binary.AppendVarint(dst, int64(r.expires))

	if len(r.holds) > 0 {
		dst = binary.AppendUvarint(dst, uint64(len(r.holds)))
		for _, h := range r.holds {
			dst = append(dst, byte(h.kind))
			dst = binary.LittleEndian.AppendUint64(dst, h.id)
			dst = binary.AppendUvarint(dst, uint64(h.n))
			dst = binary.AppendVarint(dst, int64(r.expires-h.at))
			dst = binary.AppendVarint(dst, int64(r.expires-h.until))
		}
	}

	if r.alg == 0 {
		return dst
	}

	dst = r.state.append(dst, r.expires)
	if hasSize {
		dst = binary.AppendUvarint(dst, uint64(bucket.capacity().burst))
		dst = binary.AppendUvarint(dst, uint64(bucket.capacity().forgiven))
	}

	if d := r.outstandingDebt(); d != nil {
		dst = binary.AppendVarint(binary.AppendUvarint(dst, uint64(d.owed)), int64(d.due))
	}
	if r.rules != nil {
		dst = r.rules.appendNumbers(append(dst, byte(r.rules.Calendar)))
	}
	return dst
}

// holdMinBytes is the smallest encoded size of a hold.
const holdMinBytes = 12

// decodeRow decodes what row.Append encoded.
func decodeRow(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	head := d.Byte()
	r := &row{alg: Algorithm(head & rowAlgorithm), stored: true}
	if head&rowHasHome != 0 {
		r.home = decodeHome(&d)
	}

	r.expires = fsm.Time(d.Varint())
	if head&rowHasHolds != 0 {
		r.holds = make([]hold, d.Count(holdMinBytes))
		for i := range r.holds {
			h := hold{kind: holdKind(d.Byte()), id: d.Uint64(), n: d.Uint32()}
			h.at = r.expires - fsm.Time(d.Varint())
			h.until = r.expires - fsm.Time(d.Varint())
			if h.kind < reserved || h.kind > overdue || (i > 0 && h.until < r.holds[i-1].until) {
				d.Fail()
			}
			r.holds[i] = h
		}
	}

	if r.alg != 0 {
		if r.state = newState(r.alg); r.state == nil {
			d.Fail()
		} else {
			r.state.decode(&d, r.expires)
		}
	}

	if head&rowHasSize != 0 {
		if bucket, ok := r.state.(bucketState); ok {
			*bucket.capacity() = bucketSize{burst: decodeRate(&d), forgiven: decodeTokenTime(&d)}
		} else {
			d.Fail()
		}
	}

	if head&rowHasDebt != 0 {
		owed := d.Uvarint()
		due := fsm.Time(d.Varint())
		if st, ok := r.state.(debtState); ok && owed > 0 && owed <= maxDebt {
			*st.debts() = debt{int64(owed), due}
		} else {
			d.Fail()
		}
	}

	if head&rowHasRules != 0 {
		r.rules = &Params{Algorithm: r.alg, Calendar: Calendar(d.Byte())}
		r.rules.decodeNumbers(&d)
	}

	return r, d.Finish("counter")
}

// load returns the counter with the given key, or a new one if there is none.
func load(tx *fsm.Tx, key *Key) (*row, error) {
	stored, err := tx.Row(key[:], decodeRow)
	if err != nil {
		return nil, fmt.Errorf("read counter: %w", err)
	}

	r := &row{}
	if stored != nil {
		r = stored.(*row)
	}
	return r, nil
}

// minSweepDelayMillis is the minimum time in milliseconds before a counter is swept. It prevents churn: counters with short windows
// would otherwise be deleted and recreated constantly.
const minSweepDelayMillis = 300_000

// maxExpiry is the latest time that the expiry index can store.
const maxExpiry fsm.Time = 1<<48 - 1

// expiry returns when the counter should be swept next.
func (r *row) expiry(tx *fsm.Tx) fsm.Time {
	return min(max(r.expires, tx.Now()+minSweepDelayMillis), maxExpiry)
}

// put stores the counter and adds it to the expiry index if it is new.
func (r *row) put(tx *fsm.Tx, key *Key) {
	if !r.stored {
		r.stored = true
		r.schedule(tx, key[:], 0)
	}
	tx.PutRow(key[:], r)
}

// schedule adds the counter to the expiry index. Its index entry consists of the key, followed by the home and the owner if they
// are set.
func (r *row) schedule(tx *fsm.Tx, key []byte, owner Owner) {
	entry := r.home.append(append(make([]byte, 0, KeyBytes+homeBytes+ownerBytes), key...))
	if owner != 0 {
		entry = binary.BigEndian.AppendUint64(entry, uint64(owner))
	}
	tx.ExpireAt(entry, r.expiry(tx))
}

// sweep handles an entry of the expiry index. It deletes the counter if it has expired, and reschedules it otherwise.
func sweep(tx *fsm.Tx, key []byte) error {
	var owner Owner
	if len(key) == KeyBytes+homeBytes+ownerBytes {
		owner = Owner(binary.BigEndian.Uint64(key[KeyBytes+homeBytes:]))
	}

	key = key[:min(len(key), KeyBytes)]
	stored, err := tx.Row(key, decodeRow)
	if err != nil || stored == nil {
		return err
	}

	r := stored.(*row)
	if r.expires > tx.Now() {
		r.schedule(tx, key, owner)
		return nil
	}

	if owner != 0 {
		tx.Delete(append(owner.prefix(r.home.Slot), key...))
	}

	tx.DeleteRow(key)
	return nil
}

// check verifies all counters of a shard; see fsm.Type.
func check(r kv.Reader, _ fsm.Time) error {
	it, err := r.Iter([]byte{TypeID}, []byte{TypeID + 1})
	if err != nil {
		return err
	}
	defer it.Close()

	for it.Next() {
		if isOwnerIndexKey(it.Key()[1:]) {
			if _, err := r.Get(append([]byte{TypeID}, it.Key()[1+ownerPrefixBytes:]...)); err != nil {
				return fmt.Errorf("the counter of the listing %x: %w", it.Key(), err)
			}
			continue
		}

		if len(it.Key()) != 1+KeyBytes {
			return fmt.Errorf("counter key %x", it.Key())
		}

		stored, err := decodeRow(it.Value())
		if err != nil {
			return fmt.Errorf("counter %x: %w", it.Key(), err)
		}

		r := stored.(*row)
		if r.lastHoldExpiry() > r.expires {
			return fmt.Errorf("counter %x expires at %d, before its last hold at %d", it.Key(), r.expires, r.lastHoldExpiry())
		}

		if c, ok := r.state.(*concurrency); ok {
			var held int64
			for _, h := range r.holds {
				held += int64(h.n)
			}
			if held != c.inUse {
				return fmt.Errorf("counter %x has %d slots in use and %d held", it.Key(), c.inUse, held)
			}
		}
	}

	return it.Err()
}
