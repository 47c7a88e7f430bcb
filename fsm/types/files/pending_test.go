package files

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

func (w *testCluster) pendingBytes() (sum int64) {
	for _, shard := range w.Cluster {
		totals, err := messagetest.Do[state.Totals](shard, OpUsage, &state.ReadUsage{Space: "s"})
		if err != nil {
			w.t.Fatal(err)
		}
		sum += totals.PendingBytes
	}
	return sum
}

func TestPendingBytesExcludeFilesDeletedBeforeUpgrade(t *testing.T) {
	w := newTestCluster(t)
	for _, level := range []int{fsm.IsolationLevel - 1, fsm.IsolationLevel} {
		w.Cluster[0].Level = level
		id := idOf(level)
		w.create(id, 1)
		w.append(id, 0, 1)
		do[state.Empty](w, OpDelete, &state.Ref{File: id})
	}
	if got := w.pendingBytes(); got != 1 {
		t.Errorf("got %d pending bytes, want 1", got)
	}

	w.passDays(2)
	if got := w.pendingBytes(); got != 0 {
		t.Errorf("got %d pending bytes after both files are gone, want 0", got)
	}
}

func TestPendingBytesSurviveSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := &testCluster{t: t}
		round := 0
		return func(c messagetest.Cluster) {
			w.Cluster = c
			if got := w.pendingBytes(); got != int64(8*round) {
				t.Fatalf("round %d: got %d pending bytes, want %d", round, got, 8*round)
			}

			for i := range 8 {
				id := idOf(round, "/", i)
				w.create(id, 1)
				w.append(id, 0, 1)
				do[state.Empty](w, OpDelete, &state.Ref{File: id})
			}
			w.Advance(1000) // the sweeps drop the blobs
			round++
		}
	})
}
