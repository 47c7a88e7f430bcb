package sessions

import (
	"context"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

func TestEventLogReportsEventsThatItNoLongerHas(t *testing.T) {
	l := &eventLog{id: 7, changed: make(chan struct{})}
	for index := range uint64(maxEvents + 2) {
		l.applied(index, 0, []fsm.Event{{Type: sessions.TypeID}})
	}

	if resp, _ := l.read(1); resp.Log != 0 {
		t.Errorf("got %d entries from a position that was dropped, want a gap", len(resp.Entries))
	}
	if resp, _ := l.read(2); resp.Log != 7 || len(resp.Entries) != maxEvents || resp.Entries[0].Index != 2 {
		t.Errorf("got %d entries of log %d, want the last %d of log 7", len(resp.Entries), resp.Log, maxEvents)
	}

	l.applied(0, 0, nil)
	if resp, _ := l.read(l.end()); resp.Log != 0 {
		t.Error("the log is readable although its watch has missed events")
	}
}

func TestFailedReadBarrierEndsAnEventLogUnlessTheCallerHasLeft(t *testing.T) {
	s := &service{}
	defer s.eventLogs.close()

	fail := func(context.Context) error { return errSplit }
	s.eventLogs.add(1, &eventLog{id: 7, confirm: fail, stop: func() {}, changed: make(chan struct{})})
	req := eventsRequest{Log: 7, Confirm: true}

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := s.readEventLog(canceled, 1, req); err == nil || s.eventLogs.get(1) == nil {
		t.Fatalf("got %v, want an error that leaves the log to its other readers", err)
	}

	if resp, err := s.readEventLog(t.Context(), 1, req); err != nil || resp.Log != 0 || s.eventLogs.get(1) != nil {
		t.Errorf("got %+v, %v, want a gap and no log", resp, err)
	}
}
