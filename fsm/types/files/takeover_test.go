package files

import (
	"testing"

	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

func TestTakeOverFencesOffEarlierWriters(t *testing.T) {
	w := newTestCluster(t)
	id := idOf("file")
	w.create(id, 3)

	do[state.Appended](w, OpTakeOver, &state.TakeOver{File: id, Offset: new(int64(1))})
	if !w.append(id, 0, 3).Accepted {
		t.Error("a takeover at a wrong offset has fenced off the writer")
	}

	writer := do[state.Appended](w, OpTakeOver, &state.TakeOver{File: id}).File.Writer
	if w.append(id, 1, 3).Accepted {
		t.Error("the earlier writer's append was accepted")
	}
	if !do[state.Appended](w, OpAppend, &state.Append{File: id, Offset: 1, Part: w.stage(id), Writer: writer}).Accepted {
		t.Error("the new writer's append was rejected")
	}

	if rows := w.passDays(DaysKept + 1); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, w.Cluster[0].Dump())
	}
}
