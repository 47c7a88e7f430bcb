package fsm

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// hashAfterRejection returns the state hash of a shard that has executed one command, which failed with err.
func hashAfterRejection(t *testing.T, err *Error) uint64 {
	reject := Command(1, "reject", func(*Tx, *Restore) (Restore, error) { return Restore{}, err })
	reg, regErr := New(Type{ID: 1, Name: "rejections", Ops: []Op{reject}})
	if regErr != nil {
		t.Fatal(regErr)
	}

	r := &harness{t: t, reg: reg, store: fsmtest.NewMemoryStore(), now: epoch}
	r.reopen()
	r.frame(Frame{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 1000, Calls: []Call{{Type: 1, Op: 1, Body: []byte("{}")}}})
	r.flush()
	return hashOf(t, r.store.View())
}

func TestStateHashCoversErrorCodeButNotMessage(t *testing.T) {
	first := hashAfterRejection(t, Errorf(Conflict, "taken"))
	if got := hashAfterRejection(t, Errorf(Conflict, "the name is taken: choose another one")); got != first {
		t.Errorf("with another wording: got the hash %x, want %x", got, first)
	}

	if got := hashAfterRejection(t, Errorf(NotFound, "taken")); got == first {
		t.Errorf("with another code: got the same hash %x", got)
	}
}

func TestLegacyChecksumEntryIsIgnored(t *testing.T) {
	r := newHarness(t)
	r.m.OnChecksum(func(uint64, *Entry, kv.View) { t.Error("the state was hashed") })
	r.apply(Entry{Kind: LegacyChecksum, MajorityHash: StateHash{Index: 7, Hash: 8}})
}
