package activity

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestOnlyNewPartitionCountsItsBytes(t *testing.T) {
	for _, level := range []int{fsm.IsolationLevel - 1, fsm.IsolationLevel} {
		fx := newFixture(t)
		fx.Cluster[0].Level = level
		fx.append()

		fx.Cluster[0].Level = fsm.IsolationLevel
		fx.flushPages(fx.list(OpFiles))
		p := fx.list(OpFiles).Partition
		if isNew := level == fsm.IsolationLevel; (p.StoredBytes != nil) != isNew || (isNew && p.GetStoredBytes() != 1) {
			t.Errorf("created at level %d: got {%v}, want a count of 1 byte: %v", level, p, isNew)
		}
	}
}
