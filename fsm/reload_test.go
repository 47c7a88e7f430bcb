package fsm

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// batchCountingStore is a store that counts its open batches.
type batchCountingStore struct {
	*fsmtest.MemoryStore
	open int
}

type countedBatch struct {
	kv.Batch
	of *batchCountingStore
}

func (s *batchCountingStore) NewBatch() kv.Batch {
	s.open++
	return &countedBatch{s.MemoryStore.NewBatch(), s}
}

func (b *countedBatch) Close() error {
	b.of.open--
	return b.Batch.Close()
}

// An open batch may keep files of the store open, which would prevent the store from closing.
func TestReloadClosesThePreviousBatch(t *testing.T) {
	store := &batchCountingStore{MemoryStore: fsmtest.NewMemoryStore()}
	reg, err := New()
	if err != nil {
		t.Fatal(err)
	}

	m, err := Open(reg, store)
	if err != nil {
		t.Fatal(err)
	}

	for range 3 {
		if err := m.Reload(); err != nil {
			t.Fatal(err)
		}
	}

	if store.open != 1 {
		t.Errorf("%d batches are open, want 1", store.open)
	}
	if err := m.Close(); err != nil || store.open != 0 {
		t.Errorf("Close returns %v and leaves %d batches open", err, store.open)
	}
}
