package fsm

import (
	"errors"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

func noPause(int) error { return nil }

func hashOf(t *testing.T, r kv.Reader) uint64 {
	t.Helper()
	h, err := HashState(r, noPause)
	if err != nil {
		t.Fatal(err)
	}
	return h
}

// checksumCall records the arguments of one call of the OnChecksum callback.
type checksumCall struct {
	Index, Hash uint64
	agreed      StateHash
}

func (r *harness) recordChecksums() *[]checksumCall {
	list := new([]checksumCall)
	r.m.OnChecksum(func(index uint64, e *Entry, view kv.View) {
		*list = append(*list, checksumCall{index, hashOf(r.t.(*testing.T), view), e.MajorityHash})
		if err := view.Close(); err != nil {
			r.t.Error(err)
		}
	})
	return list
}

// A replica that flushes after every entry and one that keeps all changes in memory have the same checksum at the same
// entry.
func TestChecksumsDependOnlyOnTheLog(t *testing.T) {
	lazy := newHarness(t)
	eager := newHarness(t)
	sums := lazy.recordChecksums()
	eagerSums := eager.recordChecksums()

	entries := []Entry{
		{Frames: []Frame{{Client: [16]byte{1}, Seq: 1, Deadline: epoch + 1000, Calls: []Call{call(opAppendRow, "a", 1), expiringAppend("b", 2, 50)}}}},
		{Frames: []Frame{{Client: [16]byte{2}, Seq: 1, Deadline: epoch + 1000, Calls: []Call{call(opAppendRow, "a", 3)}}}},
		{Kind: Checksum, MajorityHash: StateHash{Index: 7, Hash: 8}},
		{Kind: Checksum},
		{Kind: Sweep},
		{Frames: []Frame{{Calls: []Call{call(opAppend, "c", 1)}}}},
		{Kind: Checksum},
	}

	for _, e := range entries {
		lazy.now, eager.now = lazy.now+20, eager.now+20
		lazy.apply(e)
		eager.apply(e)
		eager.flush()
	}

	if len(*sums) != 3 || (*sums)[0].agreed != (StateHash{Index: 7, Hash: 8}) || (*sums)[0].Index != 3 || (*sums)[2].Index != 7 {
		t.Fatalf("got checksums %+v, want 3, from index 3 to 7, with the majority hash in the first", *sums)
	}

	for i, s := range *sums {
		if (*eagerSums)[i] != s {
			t.Errorf("checksum %d is %+v without and %+v with a flush after every entry", i, s, (*eagerSums)[i])
		}
		if i > 0 && s.Hash == (*sums)[i-1].Hash {
			t.Errorf("checksum %d equals the previous one, but the applied index differs", i)
		}
	}

	// The view passed to OnChecksum must show the state at that entry.
	lazy.apply(Entry{Frames: []Frame{{Calls: []Call{call(opAppend, "c", 2)}}}})
	if got := hashOf(t, eager.store.View()); got != (*sums)[2].Hash {
		t.Errorf("hash of the stored state is %x, want %x", got, (*sums)[2].Hash)
	}
}

// A replica that applies a Checksum entry again after a restart computes the same checksum.
func TestChecksumIsRepeatedAfterRestart(t *testing.T) {
	r := newHarness(t)
	sums := r.recordChecksums()
	r.frame(Frame{Calls: []Call{call(opAppend, "a", 1)}})
	r.apply(Entry{Kind: Checksum})

	first := (*sums)[0]
	r.store = fsmtest.NewMemoryStore()
	m, err := Open(r.reg, r.store)
	if err != nil {
		t.Fatal(err)
	}

	r.m = m
	sums = r.recordChecksums()
	if _, err := m.Apply(r.log); err != nil {
		t.Fatal(err)
	}
	if len(*sums) != 1 || (*sums)[0] != first {
		t.Errorf("checksums after the restart are %+v, want only %+v", *sums, first)
	}

	r.reopen() // without OnChecksum the entry does nothing
	r.apply(Entry{Kind: Checksum})
	if got := r.m.Applied().Index; got != 3 {
		t.Errorf("applied index is %d, want 3", got)
	}
}

func TestEveryDifferenceChangesTheHash(t *testing.T) {
	state := func(pairs ...string) *fsmtest.MemoryStore {
		m := fsmtest.NewMemoryStore()
		for i := 0; i < len(pairs); i += 2 {
			m.Keys[pairs[i]] = []byte(pairs[i+1])
		}
		return m
	}

	hashes := make(map[uint64]int)
	for i, m := range []*fsmtest.MemoryStore{
		state(), state("a", ""), state("a", "b"), state("a", "b", "c", ""), state("a", "", "b", ""), state("ab", ""),
		state("a", "bc"), state("ab", "c"), state("a", "c", "b", ""), state("a", "\x01b"), state("a", "", "\x01b", ""),
	} {
		h := hashOf(t, m.View())
		if other, taken := hashes[h]; taken {
			t.Errorf("states %d and %d have the same hash", other, i)
		}
		hashes[h] = i
	}
}

func TestHashStateStopsWhenPauseFails(t *testing.T) {
	m := fsmtest.NewMemoryStore()
	m.Keys["a"], m.Keys["b"] = []byte("1"), []byte("2")

	errStop := errors.New("end")
	rows := 0
	_, err := HashState(m.View(), func(bytes int) error {
		if rows++; bytes != 4 {
			t.Errorf("pause(%d), want pause(4)", bytes)
		}
		return errStop
	})
	if !errors.Is(err, errStop) || rows != 1 {
		t.Errorf("HashState returned %v after %d rows, want %v after 1", err, rows, errStop)
	}
}
