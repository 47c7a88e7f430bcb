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

var signTexts = map[fsmsessions.RiskSignal]string{fsmsessions.Burst: "validation_burst"}

// followed returns a watch that received every event of the state machine.
func (v *visits) followed() []sessions.WatchedEvent {
	told := []sessions.WatchedEvent{{Shard: theShard, Event: sessions.Event{Kind: sdksessions.EventFollowed}}}
	for _, out := range v.outcomes {
		for _, emitted := range out.Events {
			e, err := fsmsessions.DecodeEvent(emitted.Body)
			if err != nil {
				v.t.Fatal(err)
			}

			one := sessions.Event{
				Kind: eventKinds[e.Kind], Session: (&visit{key: e.Session}).id().String(), Reason: e.Reason.String() + signTexts[e.Mark],
				At: int64(out.Time), Index: out.Index,
			}
			told = append(told, sessions.WatchedEvent{Shard: theShard, Event: one})
		}
	}

	return told
}

// watch adds a watch to the history and checks it against the log.
func (v *visits) watch(told []sessions.WatchedEvent) *Report {
	ops := append(slices.Clone(v.ops), history.Op{
		Process: "watcher", Outcome: history.Definite, Input: sessions.Op{Kind: sessions.KindWatch}, Output: told,
	})
	return Replay(all.Types(), map[uint32][]Entry{theShard: Stamped(v.log, time.UnixMilli(0))}, ops)
}

// The model has the same events as the state machine, in the same order.
func TestTheModelOfSessionsHasAllEvents(t *testing.T) {
	for seed := range uint64(8) {
		v := visited(t, seed, 500)
		told := v.followed()
		kinds := make(map[sdksessions.EventKind]int)
		for _, e := range told {
			kinds[e.Kind]++
		}

		if len(kinds) != 5 || len(told) < 100 {
			t.Errorf("seed %d: %v", seed, kinds)
		}
		if r := v.watch(told); len(r.Violations) > 0 {
			t.Fatalf("seed %d: %d violations, the first: %s", seed, len(r.Violations), r.Violations[0])
		}
	}
}

func TestWrongEventsOfAWatchAreFound(t *testing.T) {
	v := visited(t, 1, 500)
	told := v.followed()

	// at returns the first event of a kind that is alone in its entry, as are the next four. It skips the first events.
	at := func(kind sdksessions.EventKind) int {
		const after = 4
		for i := 10; i < len(told)-after; i++ {
			alone := true
			for j := i; j <= i+after; j++ {
				alone = alone && told[j-1].Index != told[j].Index
			}
			if told[i].Kind == kind && alone {
				return i
			}
		}

		t.Fatalf("no entry has only the event %s", kind)
		return 0
	}

	ended := at(sdksessions.EventEnded)
	pair := slices.IndexFunc(told[1:], func(e sessions.WatchedEvent) bool { return e.Kind == sdksessions.EventSuspicious }) + 1 // the event after it is from the same entry

	gap := func(kinds ...sdksessions.EventKind) (list []sessions.WatchedEvent) {
		for _, kind := range kinds {
			list = append(list, sessions.WatchedEvent{Shard: theShard, Event: sessions.Event{Kind: kind}})
		}
		return list
	}

	changed := func(i int, change func(e *sessions.WatchedEvent)) []sessions.WatchedEvent {
		list := slices.Clone(told)
		change(&list[i])
		return list
	}

	for _, test := range []struct {
		name   string
		told   []sessions.WatchedEvent
		broken bool
	}{
		{"no events", told[:1], false},
		{"all events", told, false},
		{"from a later entry on", append(gap(sdksessions.EventFollowed), told[ended:]...), false},
		{"up to an entry", told[:ended], false},
		{"a gap", slices.Concat(told[:ended], gap(sdksessions.EventLost, sdksessions.EventFollowed), told[ended+3:]), false},
		{"a gap with one event in it", slices.Concat(told[:ended], gap(sdksessions.EventLost), told[ended+1:ended+2], gap(sdksessions.EventFollowed), told[ended+4:]), false},
		{"an event of another shard", changed(ended, func(e *sessions.WatchedEvent) { e.Shard++ }), true},
		{"one is missing", slices.Delete(slices.Clone(told), ended, ended+1), true},
		{"one is missing of the first entry", append(gap(sdksessions.EventFollowed), told[pair+1:]...), true},
		{"one is missing of the last entry before a gap", slices.Concat(told[:pair+1], gap(sdksessions.EventLost)), true},
		{"one comes twice", slices.Insert(slices.Clone(told), ended, told[ended]), true},
		{"one comes again after a gap", slices.Concat(told[:ended+1], gap(sdksessions.EventLost, sdksessions.EventFollowed), told[ended:]), true},
		{"two have changed places", slices.Concat(told[:ended], told[ended+1:ended+2], told[ended:ended+1], told[ended+2:]), true},
		{"another reason", changed(ended, func(e *sessions.WatchedEvent) { e.Reason = "x" }), true},
		{"another time", changed(ended, func(e *sessions.WatchedEvent) { e.At++ }), true},
		{"another session", changed(ended, func(e *sessions.WatchedEvent) { e.Session = "x" }), true},
		{"another entry", changed(ended, func(e *sessions.WatchedEvent) { e.Index = fsm.MaxOps }), true},
		{"another kind", changed(at(sdksessions.EventCreated), func(e *sessions.WatchedEvent) { e.Kind = sdksessions.EventChanged }), true},
	} {
		t.Run(test.name, func(t *testing.T) {
			r := v.watch(test.told)
			if test.broken {
				finds(t, r.Violations, KindWatch)
			} else if len(r.Violations) > 0 {
				t.Error(r.Violations)
			}
		})
	}
}
