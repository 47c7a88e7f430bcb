package fsm

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// The window cache is limited by the size of the results, not only by the number of clients. Windows that were dropped
// are read again from the store.
func TestWindowCacheIsBoundedBySize(t *testing.T) {
	m := newRig(t).m
	results := AppendResults(nil, []Result{{Body: make([]byte, 256<<10)}})
	id := func(i int) [16]byte { return [16]byte{1, byte(i)} }
	for i := range 40 {
		c, err := m.loadClient(id(i))
		if err != nil {
			t.Fatal(err)
		}
		for seq := range uint64(2) {
			m.record(c, &Frame{Client: id(i), Seq: seq + 1, Deadline: 1}, results)
		}
		sum := len(m.clients) * clientOverhead
		for _, c := range m.clients {
			for s := range c.slots {
				sum += len(c.slots[s].results)
			}
		}
		if m.clientBytes != sum || sum > m.reg.memory.clients+clientOverhead+2*len(results) {
			t.Fatalf("after client %d clients take %d bytes, counted as %d", i, sum, m.clientBytes)
		}
	}
	c, err := m.loadClient(id(0))
	if err != nil || !c.known || len(c.slots[2].results) != len(results) {
		t.Errorf("after reading the first client again: known is %v, error is %v", c.known, err)
	}
}

func TestRowCacheIsBoundedBySize(t *testing.T) {
	for _, size := range []int{1, 64 << 10} {
		const memory = 4 << 20
		c := newRowCache(memory)
		row := make(numbers, size)
		for i := 0; !c.full(); i++ {
			if i > memory/2/(len(row)+rowOverhead)+1 {
				t.Fatalf("the cache is not full with %d rows of %d bytes", i, len(row))
			}
			c.put([]byte{byte(i >> 8), byte(i)}, &row)
			c.flush(fsmtest.NewMemory().NewBatch())
		}
		c.age()
		if c.full() || c.bytes != 0 {
			t.Errorf("a new generation begins with %d bytes, want 0", c.bytes)
		}
		if c.lookup([]byte{0, 0}) == nil || c.bytes != rowOverhead+len(row) {
			t.Errorf("after using an old row, bytes is %d", c.bytes)
		}
	}
}

type sizedRow []byte

func (r sizedRow) Append(dst []byte) []byte { return append(dst, r...) }
func (r sizedRow) Size() int                { return len(r) }

func TestRowCacheCountsSizedRowsBeforeTheyAreWritten(t *testing.T) {
	c := newRowCache(1 << 20)
	c.put([]byte("k"), make(sizedRow, 1<<20))
	before := c.bytes
	c.flush(fsmtest.NewMemory().NewBatch())
	if want := rowOverhead + 1<<20; before != want || c.bytes != want {
		t.Errorf("got %d bytes before the flush and %d after it, want %d", before, c.bytes, want)
	}
}
