package fsm

import (
	"bytes"
	"fmt"
	"reflect"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// The cache of client windows is limited by the size of the stored results, not only by the number of clients. Evicted windows
// are read again from the store.
func TestWindowCacheIsBoundedBySize(t *testing.T) {
	m := newHarness(t).m
	results := AppendResults(nil, []Result{{Body: make([]byte, 256<<10)}})
	id := func(i int) [16]byte { return [16]byte{1, byte(i)} }
	for i := range 40 {
		c, err := m.loadClient(id(i))
		if err != nil {
			t.Fatal(err)
		}

		for seq := range uint64(2) {
			if err := m.recordFrame(c, &Frame{Client: id(i), Seq: seq + 1, Deadline: 1}, charge{}, results); err != nil {
				t.Fatal(err)
			}
		}

		sum := len(m.clients) * clientOverhead
		for _, c := range m.clients {
			for s := range c.slots {
				sum += len(c.slots[s].results)
			}
		}

		if m.clientBytes != sum || sum > m.reg.memory.clients+clientOverhead+2*len(results) {
			t.Fatalf("after client %d: the cached windows use %d bytes, and clientBytes is %d", i, sum, m.clientBytes)
		}
	}

	c, err := m.loadClient(id(0))
	if err != nil || !c.hasRecord {
		t.Fatalf("after reading the first client again: hasRecord is %v, error is %v", c.hasRecord, err)
	}

	if again, err := m.replay(id(0), &c.slots[2]); err != nil || !bytes.Equal(AppendResults(nil, again.Results), results) {
		t.Errorf("the first client's results are not replayed: %v", err)
	}
}

func TestRowCacheIsBoundedBySize(t *testing.T) {
	for _, size := range []int{1, 64 << 10} {
		const memory = 4 << 20
		c := newRowCache([]rowShare{{1, memory}})
		row := make(numbers, size)
		for i := 0; !c.full(); i++ {
			if i > memory/2/(len(row)+rowOverhead)+1 {
				t.Fatalf("the cache is not full with %d rows of %d bytes", i, len(row))
			}
			c.put([]byte{1, byte(i >> 8), byte(i)}, &row)
			c.flush(&c.types[0], fsmtest.NewMemoryStore().NewBatch())
		}

		c.evict()
		if c.full() || c.types[0].young.bytes != 0 {
			t.Errorf("a new generation begins with %d bytes, want 0", c.types[0].young.bytes)
		}
		if c.lookup([]byte{1, 0, 0}) == nil || c.types[0].young.bytes != rowOverhead+len(row) {
			t.Errorf("after looking up a row of the old generation, the young generation has %d bytes", c.types[0].young.bytes)
		}
	}
}

type sizedRow []byte

func (r sizedRow) Append(dst []byte) []byte { return append(dst, r...) }
func (r sizedRow) Size() int                { return len(r) }

func TestRowCacheCountsSizedRowsBeforeTheyAreWritten(t *testing.T) {
	c := newRowCache([]rowShare{{'k', 1 << 20}})
	c.put([]byte("k"), make(sizedRow, 1<<20))
	before := c.types[0].young.bytes

	c.flush(&c.types[0], fsmtest.NewMemoryStore().NewBatch())
	if want := rowOverhead + 1<<20; before != want || c.types[0].young.bytes != want {
		t.Errorf("got %d bytes before the flush and %d after it, want %d", before, c.types[0].young.bytes, want)
	}
}

func TestRowCacheLendsUnusedMemoryButProtectsEachTypesShare(t *testing.T) {
	const share = 100 // rows in one generation
	const bytes = 2 * share * rowOverhead

	c := newRowCache([]rowShare{{1, bytes}, {2, bytes}, {3, bytes}})
	rows := func(id uint8) int { return len(c.byID[id].young.byKey) + len(c.byID[id].old.byKey) }
	read := func(id uint8, n int) {
		for i := range n {
			c.addIfRoom(fmt.Append([]byte{id}, i), nil, 0)
			if all := rows(1) + rows(2) + rows(3); all > 6*share {
				t.Fatalf("got %d cached rows, want at most %d", all, 6*share)
			}
		}
	}

	read(1, 3010)
	if got := rows(1); got < 3*share {
		t.Errorf("the only type in use has %d rows, want at least %d", got, 3*share)
	}

	read(2, share-1)
	read(3, 10_000)
	if got := rows(1); got < share || got > 2*share {
		t.Errorf("the type that had borrowed has %d rows, want %d to %d", got, share, 2*share)
	}

	if got := rows(2); got != share-1 {
		t.Errorf("the type within its share has %d rows, want all %d", got, share-1)
	}
}

func TestMemoryBudgetDoesNotAffectResults(t *testing.T) {
	large := newEventHarness(t, defaultMemory)
	small := newEventHarness(t, 0)
	small.reg = small.reg.WithBudget(Budget{Memory: memoryFor(16), Weights: map[string]int{eventLists().Name: 3}, MaxUnflushed: 300})
	small.reopen()

	for i := range 2000 {
		call := eventCall(opAppendEvent, fmt.Sprint(i*i%97), 1)
		if i/50%2 == 0 {
			call.Type = listType
			call.Op = opAppendRow
		}

		f := Frame{Calls: []Call{call}}
		if got, want := small.frame(f), large.frame(f); !reflect.DeepEqual(got, want) {
			t.Fatalf("command %d: got %v, want %v", i, got, want)
		}
	}

	large.flush()
	small.flush()
	if !reflect.DeepEqual(small.store.Keys, large.store.Keys) {
		t.Error("the stored states differ")
	}

	if use := small.m.CacheUsage(); use[1].Share != 3*use[0].Share || use[0].Bytes == 0 || use[1].Bytes == 0 {
		t.Errorf("got %v, want rows of both types and cache shares in the ratio 1:3", use)
	}
}
