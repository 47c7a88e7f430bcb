package sessions

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

const watchedShard = 1

// toldAt returns an event that a watch received at a time in seconds.
func toldAt(at int, kind sessions.EventKind, id string, index uint64) WatchedEvent {
	return WatchedEvent{Seen: time.Duration(at) * time.Second, Shard: watchedShard, Event: Event{Kind: kind, Session: id, Index: index}}
}

// Without the log, the events of a watch must be in order and include everything that was acknowledged.
func TestAWatchIsCheckedWithoutTheLog(t *testing.T) {
	var (
		followed = toldAt(0, sessions.EventFollowed, "", 0)
		created  = toldAt(1, sessions.EventCreated, "a", 5)
		changed  = toldAt(2, sessions.EventChanged, "a", 6)
		ended    = toldAt(3, sessions.EventEnded, "a", 7)
		lost     = toldAt(4, sessions.EventLost, "", 0)
		again    = toldAt(5, sessions.EventFollowed, "", 0)
		other    = toldAt(6, sessions.EventCreated, "b", 6)
	)

	begin := loginAt(1000, "a")
	begin.Trace.Shard = watchedShard
	brief := begin

	brief.Input = Op{Kind: KindLogin, User: theUser, Brief: true}
	ends := []history.Op{begin, revokeAt(2000, "a", 1)}
	for _, test := range []struct {
		name   string
		ops    []history.Op
		told   []WatchedEvent
		end    int // of the watch, in seconds
		broken bool
	}{
		{"all of it", ends, []WatchedEvent{followed, created, changed, ended}, 60, false},
		{"with a gap", ends, []WatchedEvent{followed, created, lost, again, ended}, 60, false},
		{"before it is followed", nil, []WatchedEvent{created, changed, followed, ended}, 60, false},
		{"two events of an entry", nil, []WatchedEvent{followed, changed, other}, 60, false},
		{"back to an earlier entry", nil, []WatchedEvent{followed, ended, other}, 60, true},
		{"back after a gap", nil, []WatchedEvent{followed, ended, lost, again, other}, 60, true},
		{"created twice", nil, []WatchedEvent{followed, created, created}, 60, true},
		{"created after it changed", nil, []WatchedEvent{followed, changed, toldAt(7, sessions.EventCreated, "a", 8)}, 60, true},
		{"ended twice, with a gap between", ends, []WatchedEvent{followed, created, ended, lost, again, ended}, 60, true},
		{"changed after its end", ends, []WatchedEvent{followed, ended, toldAt(7, sessions.EventChanged, "a", 8)}, 60, true},
		{"followed twice", nil, []WatchedEvent{followed, again}, 60, true},
		{"lost without having been followed", nil, []WatchedEvent{lost}, 60, true},
		{"a missing end", ends, []WatchedEvent{followed, created}, 60, true},
		{"an end that may still arrive", ends, []WatchedEvent{followed, created}, 20, false},
		{"an end in a gap", ends, []WatchedEvent{followed, created, lost, again}, 60, false},
		{"a missing end, long before a gap", ends, []WatchedEvent{followed, created, toldAt(50, sessions.EventLost, "", 0)}, 60, true},
		{"an end before the watch", ends, []WatchedEvent{again}, 60, false},
		{"a session that may have expired", []history.Op{brief, revokeAt(2000, "a", 1)}, []WatchedEvent{followed, created}, 60, false},
		{"a missing creation", ends[:1], []WatchedEvent{followed}, 60, true},
		{"a creation that may still arrive", ends[:1], []WatchedEvent{followed}, 20, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			j := judgeSessions(append(test.ops, history.Op{
				Call: time.Duration(test.end) * time.Second, Outcome: history.Definite, Input: Op{Kind: KindWatch}, Output: test.told,
			}))
			if (len(j.Violations) > 0) != test.broken {
				t.Errorf("broken is %v, want %v: %v", !test.broken, test.broken, j.Violations)
			}

			for _, v := range j.Violations {
				if v.Kind != models.BrokenWatch {
					t.Errorf("unexpected violation of kind %s", v.Kind)
				}
			}
		})
	}
}

// Only events that arrive while the shard is followed are counted.
func TestEventsOfAGapAreNotCounted(t *testing.T) {
	told := []WatchedEvent{
		toldAt(0, sessions.EventCreated, "a", 1), toldAt(1, sessions.EventFollowed, "", 0), toldAt(2, sessions.EventCreated, "b", 2),
		toldAt(3, sessions.EventLost, "", 0), toldAt(4, sessions.EventCreated, "c", 3),
	}

	j := judgeSessions([]history.Op{{Call: time.Minute, Outcome: history.Definite, Input: Op{Kind: KindWatch}, Output: told}})
	if n := j.Looked[lookedWatched]; n != 1 {
		t.Errorf("got %d events, want 1", n)
	}
}
