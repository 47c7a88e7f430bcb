package check

import (
	"slices"
	"testing"
	"time"

	sdksessions "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models/all"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	fsmsessions "github.com/holdfastdb/holdfast/fsm/types/sessions"
)

var eventKinds = map[fsmsessions.EventKind]sdksessions.EventKind{
	fsmsessions.EventCreated: sdksessions.EventCreated, fsmsessions.EventEnded: sdksessions.EventEnded, fsmsessions.EventChanged: sdksessions.EventChanged,
	fsmsessions.EventMarked: sdksessions.EventSuspicious,
}

var signalTexts = map[fsmsessions.RiskSignal]string{fsmsessions.Burst: "validation_burst"}

// allEvents returns the events that a watch would receive if it missed none.
func (w *sessionWorld) allEvents() []sessions.WatchedEvent {
	events := []sessions.WatchedEvent{{Shard: testShard, Event: sessions.Event{Kind: sdksessions.EventFollowed}}}
	for _, out := range w.outcomes {
		for _, emitted := range out.Events {
			e, err := fsmsessions.DecodeEvent(emitted.Body)
			if err != nil {
				w.t.Fatal(err)
			}

			one := sessions.Event{
				Kind: eventKinds[e.Kind], Session: (&testSession{key: e.Session}).id().String(), Reason: e.Reason.String() + signalTexts[e.Signal],
				At: int64(out.Time), Index: out.Index,
			}
			events = append(events, sessions.WatchedEvent{Shard: testShard, Event: one})
		}
	}

	return events
}

// replayWithWatch adds a watch to the history and checks it against the log.
func (w *sessionWorld) replayWithWatch(events []sessions.WatchedEvent) *Report {
	ops := append(slices.Clone(w.ops), history.Op{
		Process: "watcher", Outcome: history.Definite, Input: sessions.Op{Kind: sessions.KindWatch}, Output: events,
	})
	return Replay(all.Types(), map[uint32][]Entry{testShard: SetCommitTimes(w.log, time.UnixMilli(0))}, ops)
}

// The model emits the same events as the state machine, in the same order.
func TestSessionModelEmitsSameEventsAsStateMachine(t *testing.T) {
	for seed := range uint64(8) {
		w := randomSessionWorld(t, seed, 500)
		events := w.allEvents()
		kinds := make(map[sdksessions.EventKind]int)
		for _, e := range events {
			kinds[e.Kind]++
		}

		if len(kinds) != 5 || len(events) < 100 {
			t.Errorf("seed %d: events by kind = %v, want 5 kinds and at least 100 events", seed, kinds)
		}
		if r := w.replayWithWatch(events); len(r.Violations) > 0 {
			t.Fatalf("seed %d: %d violations, the first: %s", seed, len(r.Violations), r.Violations[0])
		}
	}
}

func TestReplayDetectsWrongWatchEvents(t *testing.T) {
	w := randomSessionWorld(t, 1, 500)
	events := w.allEvents()

	// isolatedEvent returns the position of an event of the given kind. That event and the next four each come from a
	// different log entry. The search skips the first 10 events, so that test cases can cut the list before that position.
	isolatedEvent := func(kind sdksessions.EventKind) int {
		const after = 4
		for i := 10; i < len(events)-after; i++ {
			alone := true
			for j := i; j <= i+after; j++ {
				alone = alone && events[j-1].Index != events[j].Index
			}
			if events[i].Kind == kind && alone {
				return i
			}
		}

		t.Fatalf("no entry has only the event %s", kind)
		return 0
	}

	ended := isolatedEvent(sdksessions.EventEnded)
	firstOfPair := slices.IndexFunc(events[1:], func(e sessions.WatchedEvent) bool { return e.Kind == sdksessions.EventSuspicious }) + 1 // the event after it is from the same entry

	gap := func(kinds ...sdksessions.EventKind) (list []sessions.WatchedEvent) {
		for _, kind := range kinds {
			list = append(list, sessions.WatchedEvent{Shard: testShard, Event: sessions.Event{Kind: kind}})
		}
		return list
	}

	changed := func(i int, change func(e *sessions.WatchedEvent)) []sessions.WatchedEvent {
		list := slices.Clone(events)
		change(&list[i])
		return list
	}

	for _, test := range []struct {
		name          string
		events        []sessions.WatchedEvent
		wantViolation bool
	}{
		{"no events", events[:1], false},
		{"all events", events, false},
		{"from a later entry on", append(gap(sdksessions.EventFollowed), events[ended:]...), false},
		{"up to an entry", events[:ended], false},
		{"a gap", slices.Concat(events[:ended], gap(sdksessions.EventLost, sdksessions.EventFollowed), events[ended+3:]), false},
		{"a gap with one event in it", slices.Concat(events[:ended], gap(sdksessions.EventLost), events[ended+1:ended+2], gap(sdksessions.EventFollowed), events[ended+4:]), false},
		{"an event of another shard", changed(ended, func(e *sessions.WatchedEvent) { e.Shard++ }), true},
		{"one is missing", slices.Delete(slices.Clone(events), ended, ended+1), true},
		{"one is missing of the first entry", append(gap(sdksessions.EventFollowed), events[firstOfPair+1:]...), true},
		{"one is missing of the last entry before a gap", slices.Concat(events[:firstOfPair+1], gap(sdksessions.EventLost)), true},
		{"one comes twice", slices.Insert(slices.Clone(events), ended, events[ended]), true},
		{"one comes again after a gap", slices.Concat(events[:ended+1], gap(sdksessions.EventLost, sdksessions.EventFollowed), events[ended:]), true},
		{"two have changed places", slices.Concat(events[:ended], events[ended+1:ended+2], events[ended:ended+1], events[ended+2:]), true},
		{"another reason", changed(ended, func(e *sessions.WatchedEvent) { e.Reason = "x" }), true},
		{"another time", changed(ended, func(e *sessions.WatchedEvent) { e.At++ }), true},
		{"another session", changed(ended, func(e *sessions.WatchedEvent) { e.Session = "x" }), true},
		{"another entry", changed(ended, func(e *sessions.WatchedEvent) { e.Index = fsm.MaxOps }), true},
		{"another kind", changed(isolatedEvent(sdksessions.EventCreated), func(e *sessions.WatchedEvent) { e.Kind = sdksessions.EventChanged }), true},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := w.replayWithWatch(test.events)
			if test.wantViolation {
				requireViolations(t, r.Violations, KindWatch)
			} else if len(r.Violations) > 0 {
				t.Error(r.Violations)
			}
		})
	}
}
