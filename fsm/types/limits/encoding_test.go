package limits

import (
	"errors"
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/wire"
)

type codec = fsmtest.Codec[encoder]

// requestCodec returns the codec of a request type.
func requestCodec[Q any, P interface {
	*Q
	encoder
	Decode([]byte) error
}](samples map[string]encoder) codec {
	return codec{Decode: func(b []byte) (encoder, error) {
		req := P(new(Q))
		err := req.Decode(b)
		return req, err
	}, Samples: samples}
}

func resultCodec[R any, P interface {
	*R
	encoder
}](decode func([]byte) (R, error), samples map[string]encoder) codec {
	return codec{Decode: func(b []byte) (encoder, error) {
		r, err := decode(b)
		return P(&r), err
	}, Samples: samples}
}

var sampleLimits = []Limit{
	{Key{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12}, Home{}, 0, 7, false, false, Params{Algorithm: TokenBucket, Rate: 100, Window: 60_000, Burst: 250}},
	{Key{0xff}, Home{}, 0, 1<<32 - 1, true, false, Params{Algorithm: FixedWindow, Rate: MaxRate, Window: 1, Calendar: Month}},
	{Key{0xaa}, Home{}, 0, 0, false, false, Params{Algorithm: Concurrency, Rate: MaxListLength, Window: MaxWindow}},
}

var sampleState = TakeResult{Hold: 1<<40 + 3, Limits: []LimitResult{
	{Policy: 7, Remaining: 12, Used: 88, ResetIn: 5000},
	{Policy: 8, Denied: true, Shadow: true, Used: 1<<32 - 1, ResetIn: MaxWindow, RetryIn: 1},
	{Policy: 9, Denied: true, RetryIn: -1},
}}

func codecs() map[string]codec {
	take := TakeRequest{300, sampleLimits}
	return map[string]codec{
		"take_request": requestCodec[TakeRequest](map[string]encoder{
			"one": &TakeRequest{1, sampleLimits[:1]}, "several": &take,
			"zoned": &TakeRequest{1, []Limit{{Key: Key{1}, Params: Params{
				Algorithm: FixedWindow, Rate: 10, Window: 23 * hour, Calendar: Zoned, Begin: epoch, Before: day,
			}}}},
			"owned":         &TakeRequest{1, []Limit{{Key: Key{1}, Home: Home{300, true}, Owner: 1 << 63, Params: sampleLimits[0].Params}}},
			"counts_denied": &TakeRequest{1, []Limit{{Key{1}, Home{}, 0, 0, true, true, Params{Algorithm: FixedWindow, Rate: 10, Window: 1000, Calendar: Year}}}},
		}),
		"reserve_request": requestCodec[ReserveRequest](map[string]encoder{
			"made":  &ReserveRequest{TTL: 1, TakeRequest: take},
			"named": &ReserveRequest{ID: 1<<64 - 1, TTL: MaxReserveMillis, TakeRequest: take},
		}),
		"settle_request": requestCodec[SettleRequest](map[string]encoder{
			"confirm": &SettleRequest{ID: 300, Mode: Confirm, Keys: []Key{{1}}},
			"charge":  &SettleRequest{ID: 1 << 63, Mode: Charge, Actual: 1<<32 - 1, Keys: []Key{{1}, {2}}},
		}),
		"lease_request": requestCodec[LeaseRequest](map[string]encoder{
			"grant":   &LeaseRequest{50, MaxLeaseMillis, []LeaseReturn{}, sampleLimits},
			"returns": &LeaseRequest{0, 1, []LeaseReturn{{300, 4}, {1 << 63, 1<<32 - 1}}, sampleLimits[:1]},
		}),
		"reset_request": requestCodec[ResetRequest](map[string]encoder{
			"two": &ResetRequest{Keys: []Key{{1}, sampleLimits[0].Key}},
		}),
		"reset_owner_request": requestCodec[ResetOwnerRequest](map[string]encoder{"next": &ResetOwnerRequest{300, 1 << 63, Key{1}}}),
		"reset_owner_result":  requestCodec[ResetOwnerResult](map[string]encoder{"more": &ResetOwnerResult{1000, Key{1}}}),
		"record_request": requestCodec[RecordRequest](map[string]encoder{
			"charge": &RecordRequest{MaxRate, sampleLimits}, "credit": &RecordRequest{-5, sampleLimits[:1]},
		}),
		"take_result": resultCodec(DecodeTakeResult, map[string]encoder{
			"allowed": &TakeResult{Allowed: true, Limits: sampleState.Limits[:1]}, "denied": &sampleState,
		}),
		"settle_result": resultCodec(DecodeSettleResult, map[string]encoder{
			"nothing": &SettleResult{}, "both": &SettleResult{Refunded: 300, Charged: 1<<32 - 1},
		}),
		"lease_result": resultCodec(DecodeLeaseResult, map[string]encoder{
			"refused": &LeaseResult{State: sampleState},
			"granted": &LeaseResult{Leasable: true, ID: 1 << 50, Granted: 128, TTL: MaxLeaseMillis, State: sampleState},
		}),
		"reset_result": resultCodec(DecodeResetResult, map[string]encoder{"two": &ResetResult{2}}),
		"row":          {Decode: decodeAnyRow, Samples: sampleRows()},
	}
}

func decodeAnyRow(b []byte) (encoder, error) {
	r, err := decodeRow(b)
	return r, err
}

func sampleRows() map[string]encoder {
	states := map[Algorithm]state{
		TokenBucket:   &tokenBucket{window: 60_000, rate: 100, level: -42, at: epoch},
		SlidingWindow: &slidingWindow{window: 60_000, start: epoch - epoch%60_000, prev: 300, cur: 4},
		SlidingLog:    &slidingLog{window: 1000, entries: []logEntry{{epoch - 900, 3}, {epoch, 300}}, sum: 303},
		FixedWindow:   &fixedWindow{start: epoch - 123, count: 5},
		LeakyBucket:   &leakyBucket{window: 60_000, rate: 100, ahead: 1 << 40, at: epoch},
		Concurrency:   &concurrency{inUse: 3},
	}

	holds := []hold{
		{reserved, 7, 1, epoch, epoch + 1000}, {leased, 1 << 63, 300, epoch + 2000, epoch + 2000},
	}
	rows := map[string]encoder{
		"reset":      &row{expires: epoch, stored: true},
		"with_lease": &row{expires: epoch + 2000, stored: true, holds: holds[1:]},
	}

	for a, st := range states {
		rows[a.String()] = &row{alg: a, state: st, expires: epoch + 60_000, stored: true}
	}

	rows["token_bucket_with_holds"] = &row{alg: TokenBucket, state: states[TokenBucket], expires: epoch + 60_000, stored: true, holds: holds}
	rows["concurrency_with_slot"] = &row{alg: Concurrency, state: states[Concurrency], expires: epoch + 60_000, stored: true, holds: []hold{{slot, 9, 3, epoch, epoch + 60_000}}}
	rows["token_bucket_with_burst"] = &row{alg: TokenBucket, state: &tokenBucket{window: 60_000, rate: 100, bucketSize: bucketSize{250, 9}, level: 42, at: epoch}, expires: epoch + 60_000, stored: true}
	rows["leaky_bucket_with_burst"] = &row{alg: LeakyBucket, state: &leakyBucket{window: 60_000, rate: 100, bucketSize: bucketSize{5, 0}, ahead: 7, at: epoch}, expires: epoch + 60_000, stored: true}
	rows["with_overdue"] = &row{alg: Concurrency, state: &concurrency{}, expires: epoch + lateChargeMillis, stored: true, holds: []hold{{overdue, 9, 0, epoch, epoch + lateChargeMillis}}}

	rows["with_debt_and_rules"] = &row{
		alg: SlidingLog, state: &slidingLog{window: 1000, entries: []logEntry{{epoch, 3}}, sum: 3, debt: debt{300, epoch + 1000}},
		expires: epoch + 60_000, stored: true, holds: holds, rules: &Params{Algorithm: SlidingLog, Rate: 3, Window: 1000},
	}
	return rows
}

func TestGolden(t *testing.T) { fsmtest.Golden(t, codecs()) }

func TestTruncatedAndTrailing(t *testing.T) { fsmtest.CheckTruncated(t, codecs()) }

func TestDecodeRejectsInvalidRequests(t *testing.T) {
	many := make([]Limit, MaxLimits+1)
	for i := range many {
		many[i] = limit(byte(i), params(TokenBucket, 1, 1))
	}

	invalid := limit(1, Params{Algorithm: TokenBucket, Rate: 1, Window: 1})
	tests := map[string]struct{ req, into encoder }{
		"no limits":        {&TakeRequest{Weight: 1}, &TakeRequest{}},
		"too many limits":  {&TakeRequest{1, many}, &TakeRequest{}},
		"invalid rules":    {&TakeRequest{1, []Limit{invalid}}, &TakeRequest{}},
		"no TTL":           {&ReserveRequest{TakeRequest: TakeRequest{1, many[:1]}}, &ReserveRequest{}},
		"long TTL":         {&ReserveRequest{TTL: MaxReserveMillis + 1, TakeRequest: TakeRequest{1, many[:1]}}, &ReserveRequest{}},
		"no lease TTL":     {&LeaseRequest{Limits: many[:1]}, &LeaseRequest{}},
		"long lease TTL":   {&LeaseRequest{TTL: MaxLeaseMillis + 1, Limits: many[:1]}, &LeaseRequest{}},
		"too many returns": {&LeaseRequest{TTL: 1, Returns: make([]LeaseReturn, MaxReturns+1), Limits: many[:1]}, &LeaseRequest{}},
		"no mode":          {&SettleRequest{Keys: []Key{{}}}, &SettleRequest{}},
		"unknown mode":     {&SettleRequest{Mode: 3, Keys: []Key{{}}}, &SettleRequest{}},
		"too much":         {&RecordRequest{MaxRate + 1, many[:1]}, &RecordRequest{}},
		"too much credit":  {&RecordRequest{-MaxRate - 1, many[:1]}, &RecordRequest{}},
		"no keys":          {&SettleRequest{Mode: Confirm}, &SettleRequest{}},
		"too many keys":    {&ResetRequest{Keys: make([]Key, MaxLimits+1)}, &ResetRequest{}},
	}

	for name, test := range tests {
		err := test.into.(interface{ Decode([]byte) error }).Decode(test.req.Append(nil))
		if !errors.Is(err, wire.ErrCorrupt) {
			t.Errorf("%s: got error %v, want ErrCorrupt", name, err)
		}
	}
}

func TestValidateAcceptsOnlyValidRules(t *testing.T) {
	good := []Params{
		bucket(1, 1, 1), bucket(MaxRate, MaxRate, 1000), bucket(1, 1, MaxWindow), params(LeakyBucket, 5, 5),
		params(FixedWindow, MaxRate, 1000), params(SlidingLog, MaxListLength, MaxWindow), params(Concurrency, MaxListLength, 1),
		{Algorithm: FixedWindow, Rate: 1, Window: 1, Calendar: Year}, {Algorithm: FixedWindow, Rate: MaxRate, Window: MaxWindow, Calendar: Year}, params(SlidingWindow, MaxRate, MaxWindow),
	}

	for _, p := range good {
		if err := p.Validate(); err != nil {
			t.Errorf("Validate(%+v) = %v, want nil", p, err)
		}
	}

	bad := []Params{
		{}, {Algorithm: 7, Rate: 1, Window: 1}, params(FixedWindow, 0, 1), params(FixedWindow, MaxRate+1, 1),
		params(FixedWindow, 1, 0), params(FixedWindow, 1, -1), params(FixedWindow, 1, MaxWindow+1),
		params(SlidingLog, MaxListLength+1, 1), params(Concurrency, MaxListLength+1, 1), bucket(1, 0, 1), bucket(1, MaxRate+1, 1),
		{Algorithm: TokenBucket, Rate: 1, Window: 1, Burst: 1, Calendar: Day}, {Algorithm: FixedWindow, Rate: 1, Window: 1, Calendar: 7}, bucket(1, MaxRate, MaxWindow), bucket(MaxRate, 1, MaxWindow),
		{Algorithm: LeakyBucket, Rate: MaxRate, Window: MaxWindow, Burst: 1},
	}

	for _, p := range bad {
		if p.Validate() == nil {
			t.Errorf("Validate(%+v) = nil, want an error", p)
		}
	}
}

func TestAlgorithmNamesCanBeParsed(t *testing.T) {
	names := Algorithms()
	if len(names) != len(everyAlgorithm) {
		t.Fatalf("got algorithms %q, want %d", names, len(everyAlgorithm))
	}

	for _, a := range everyAlgorithm {
		if got, ok := ParseAlgorithm(a.String()); !ok || got != a {
			t.Errorf("ParseAlgorithm(%s) = %v, %v, want the same algorithm", a, got, ok)
		}
	}

	for _, name := range []string{"", "fixed", "algorithm(9)"} {
		if a, ok := ParseAlgorithm(name); ok {
			t.Errorf("ParseAlgorithm(%q) = %v, want failure", name, a)
		}
	}

	if got := Algorithm(9).String(); got != "algorithm(9)" {
		t.Errorf("Algorithm(9).String() = %q, want algorithm(9)", got)
	}
}

func fuzz(f *testing.F, kind string) {
	fsmtest.Fuzz(f, codecs()[kind], func(e encoder) {
		if r, ok := e.(*row); ok {
			takeWithEachAlgorithm(r)
		}
	})
}

// takeWithEachAlgorithm runs a take with each algorithm on a copy of r, to check that any row that decodes successfully can be used without
// a panic.
func takeWithEachAlgorithm(r *row) {
	for _, a := range everyAlgorithm {
		again, err := decodeRow(r.Append(nil))
		if err != nil {
			return
		}
		d := decision{now: epoch, limits: []Limit{limit(1, params(a, 3, 1000))}}
		d.rows[0] = again.(*row)
		d.take(&TakeResult{}, 1, 1, nil)
	}
}

func FuzzTakeRequest(f *testing.F)    { fuzz(f, "take_request") }
func FuzzReserveRequest(f *testing.F) { fuzz(f, "reserve_request") }
func FuzzSettleRequest(f *testing.F)  { fuzz(f, "settle_request") }
func FuzzLeaseRequest(f *testing.F)   { fuzz(f, "lease_request") }
func FuzzResetRequest(f *testing.F)   { fuzz(f, "reset_request") }
func FuzzRecordRequest(f *testing.F)  { fuzz(f, "record_request") }
func FuzzTakeResult(f *testing.F)     { fuzz(f, "take_result") }
func FuzzSettleResult(f *testing.F)   { fuzz(f, "settle_result") }
func FuzzLeaseResult(f *testing.F)    { fuzz(f, "lease_result") }
func FuzzResetResult(f *testing.F)    { fuzz(f, "reset_result") }
func FuzzRow(f *testing.F)            { fuzz(f, "row") }

var _ fsm.Row = (*row)(nil)

// A reused buffer must not leak its old content into the result.
func TestDecodeTakeResultIntoOverwritesBuffer(t *testing.T) {
	want := TakeResult{Allowed: true, Limits: []LimitResult{{Policy: 1, Remaining: 4, Used: 1, ResetIn: 9}}}
	dirty := LimitResult{Policy: 7, Denied: true, Shadow: true, Remaining: 7, Used: 7, ResetIn: 7, RetryIn: 7}
	for name, buf := range map[string][]LimitResult{"no room": nil, "enough": {dirty}, "more": {dirty, dirty}} {
		got, err := DecodeTakeResultInto(want.Append(nil), buf)
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: %+v, %v; want %+v", name, got, err, want)
		}
		if len(buf) > 0 && &got.Limits[0] != &buf[0] {
			t.Errorf("%s: the results were not decoded into the buffer", name)
		}
	}
}
