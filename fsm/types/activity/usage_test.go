package activity

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestOnlyANewPartitionCountsItsBytes(t *testing.T) {
	for _, level := range []int{fsm.IsolationLevel - 1, fsm.IsolationLevel} {
		w := newWorld(t)
		w.Cluster[0].Level = level
		w.append()

		w.Cluster[0].Level = fsm.IsolationLevel
		w.flushPages(w.list(OpFiles))
		p := w.list(OpFiles).Partition
		if isNew := level == fsm.IsolationLevel; (p.StoredBytes != nil) != isNew || (isNew && p.GetStoredBytes() != 1) {
			t.Errorf("created at level %d: got {%v}, want a count of 1 byte: %v", level, p, isNew)
		}
	}
}
