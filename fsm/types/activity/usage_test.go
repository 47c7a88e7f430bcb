package activity

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestStoredBytesAreTrackedOnlyFromIsolationLevel(t *testing.T) {
	for _, level := range []int{fsm.IsolationLevel - 1, fsm.IsolationLevel} {
		fx := newFixture(t)
		fx.Cluster[0].Level = level
		fx.append()

		fx.Cluster[0].Level = fsm.IsolationLevel
		fx.flushPages(fx.list(OpFiles))
		p := fx.list(OpFiles).Partition
		if isNew := level == fsm.IsolationLevel; (p.StoredBytes != nil) != isNew || (isNew && p.GetStoredBytes() != 1) {
			t.Errorf("created at level %d: got {%v}; StoredBytes should be 1 if tracked, want tracked = %v", level, p, isNew)
		}
	}
}
