package fsm

import (
	"encoding/hex"
	"errors"
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// idempotentFrame returns the frame of a request with an idempotency key.
func idempotentFrame(owner uint64, key byte, c Call) Frame {
	return Frame{Client: OneShotClientID([16]byte{14: byte(owner), 15: key << 1}), Owner: owner, Seq: 1, Deadline: epoch + 100, Retention: MaxRetention, Calls: []Call{c}}
}

// newNearlyFullHarness returns a harness whose shard is close to its limit of idempotency records. It starts with room for 12
// more records that have an owner, and owner 1 then uses its fair share of 6.
func newNearlyFullHarness(t *testing.T) *harness {
	r := newHarness(t)
	r.m.applied.OneShots = MaxOneShots - MaxOneShots/16 - 12
	if got := r.fill(1, 0); got != 6 {
		t.Fatalf("the first owner got %d of 12 records, want 6", got)
	}
	return r
}

// fill sends requests with new idempotency keys until one is rejected, and returns the number accepted.
func (r *harness) fill(owner uint64, firstKey byte) (n byte) {
	for r.frame(idempotentFrame(owner, firstKey+n, call(opAppend, "a", 1))).Code == OK {
		n++
	}
	return n
}

func TestAnOwnerIsLimitedToItsFairShareOfRecords(t *testing.T) {
	r := newNearlyFullHarness(t)
	r.flush()
	r.reopen()
	if got := r.fill(1, 50); got != 0 {
		t.Errorf("after a restart, the first owner got %d more records", got)
	}

	if got := r.fill(2, 0); got != 3 {
		t.Errorf("the second owner got %d of 6 records, want 3", got)
	}
	if out := r.frame(idempotentFrame(1, 0, call(opAppend, "a", 1))); !out.Replayed {
		t.Errorf("a retry got %+v, want the first results", out)
	}
}

func TestEssentialCommandsBypassTheRecordLimits(t *testing.T) {
	r := newNearlyFullHarness(t)
	before := r.m.Applied().OneShots

	for key := range byte(50) {
		if out := r.frame(idempotentFrame(1, 10+key, Noop())); out.Code != OK {
			t.Fatalf("essential frame %d: %+v", key, out)
		}
	}

	if out := r.frame(idempotentFrame(1, 10, Noop())); !out.Replayed {
		t.Errorf("a retry got %+v, want the first results", out)
	}

	r.now = epoch + 100 + 2*MaxDeadline
	r.apply(Entry{Kind: Sweep})
	if out := r.frame(idempotentFrame(1, 10, Noop())); out.Code != Expired {
		t.Errorf("a late retry got %+v, want Expired because its record was deleted", out)
	}

	if got := r.m.Applied().OneShots; got != before {
		t.Errorf("%d records are counted, want %d", got, before)
	}
}

func TestFreedRecordsReleaseTheirCapacityOnce(t *testing.T) {
	r := newNearlyFullHarness(t)
	others := r.m.Applied().OneShots - 6

	var freed Number
	if err := freed.Decode(r.frame(Frame{Calls: []Call{FreeRecords(1)}}).Results[0].Body); err != nil || freed != 6 {
		t.Fatalf("freed %d records, %v; want 6", freed, err)
	}

	if got := r.fill(1, 50); got != 6 {
		t.Errorf("afterwards, the owner got %d records, want 6", got)
	}
	if out := r.frame(idempotentFrame(1, 0, call(opAppend, "a", 1))); !out.Replayed {
		t.Errorf("a retry got %+v, want the first results", out)
	}

	r.now = epoch + 100 + MaxRetention
	r.apply(Entry{Kind: Sweep})
	if got := r.m.Applied().OneShots; got != others {
		t.Errorf("after their expiry, %d records are counted, want %d", got, others)
	}

	if _, err := r.m.batch.Get(shareKey(true, 1)); !errors.Is(err, kv.ErrNotFound) {
		t.Errorf("the owner's share row was not deleted: %v", err)
	}
}

func TestOwnerAndSkipEncodingsDoNotChange(t *testing.T) {
	for want, e := range map[string]Entry{
		"03109bf70400000601050700000000000000010000000000000000000000000000000100000101020103": {Level: FairShareLevel, Frames: []Frame{{Client: [16]byte{1}, Owner: 7, Seq: 1, Calls: []Call{{Type: 1, Op: 2, Body: []byte{3}}}}}},
		"01ae2c2c25070000ac02020304": {Kind: Skip, Skip: SkipSpec{LogPosition{Index: 300, Frame: 2, Call: 3}, 4}},
	} {
		encoded := e.Append(nil)
		if got := hex.EncodeToString(encoded); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
		if got, err := DecodeEntry(encoded); err != nil || !reflect.DeepEqual(got, e) {
			t.Errorf("decoded %+v, %v; want %+v", got, err, e)
		}
	}
}

func TestWithoutBulkRejectsOnlyBulkCalls(t *testing.T) {
	nothing := func(*Tx, *Number) (Number, error) { return 0, nil }
	reg, err := New(Type{ID: 1, Name: "t", Ops: []Op{
		Command(1, "check", nothing), Command(2, "store", nothing).Bulk(), Command(3, "delete", nothing).Essential(),
	}})
	if err != nil {
		t.Fatal(err)
	}

	large := make([]byte, bulkBytes)
	f, err := reg.WithoutBulk(&Frame{Client: [16]byte{1}, Calls: []Call{{1, 1, nil}, {1, 2, nil}, {1, 1, large}, {1, 3, large}}})
	if err != nil {
		t.Fatal(err)
	}

	for i, want := range []uint8{1, opDiskFull, opDiskFull, 3} {
		if got := f.Calls[i].Op; got != want {
			t.Errorf("call %d has become the operation %d, want %d", i, got, want)
		}
	}
}

func TestLimitOnRecordsRisesWithTheFeatureLevel(t *testing.T) {
	r := newHarness(t)
	r.m.applied.OneShots = legacyMaxOneShots
	frames := []Frame{idempotentFrame(0, 1, call(opAppend, "a", 1))}

	if out := r.apply(Entry{Level: IdempotencyLevel - 1, Frames: frames}).Frames[0]; out.Code != Exhausted {
		t.Errorf("below the level: got %+v, want Exhausted, as on an older replica", out)
	}
	if out := r.apply(Entry{Level: IdempotencyLevel, Frames: frames}).Frames[0]; out.Code != OK {
		t.Errorf("at the level: got %+v, want OK", out)
	}
}
