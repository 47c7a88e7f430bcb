package sessions

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

const watchedShard = 1

// eventAt returns an event that a watch received at second at.
func eventAt(at int, kind sessions.EventKind, id string, index uint64) WatchedEvent {
	return WatchedEvent{ReceivedAt: time.Duration(at) * time.Second, Shard: watchedShard, Event: Event{Kind: kind, Session: id, Index: index}}
}

// Even without the Raft log, the checker must detect events that are out of order, and acknowledged changes that have no event.
func TestJudgeWatchDetectsMissingAndReorderedEvents(t *testing.T) {
	var (
		followed = eventAt(0, sessions.EventFollowed, "", 0)
		created  = eventAt(1, sessions.EventCreated, "a", 5)
		changed  = eventAt(2, sessions.EventChanged, "a", 6)
		ended    = eventAt(3, sessions.EventEnded, "a", 7)
		lost     = eventAt(4, sessions.EventLost, "", 0)
		again    = eventAt(5, sessions.EventFollowed, "", 0)
		other    = eventAt(6, sessions.EventCreated, "b", 6)
	)

	begin := loginAt(1000, "a")
	begin.Trace.Shard = watchedShard
	shortLived := begin
	shortLived.Input = Op{Kind: KindLogin, User: testUser, ShortLived: true}

	loginAndRevoke := []history.Op{begin, revokeAt(2000, "a", 1)}
	for _, test := range []struct {
		name          string
		ops           []history.Op
		events        []WatchedEvent
		end           int // when the watch stops, in seconds
		wantViolation bool
	}{
		{"all of it", loginAndRevoke, []WatchedEvent{followed, created, changed, ended}, 60, false},
		{"with a gap", loginAndRevoke, []WatchedEvent{followed, created, lost, again, ended}, 60, false},
		{"before it is followed", nil, []WatchedEvent{created, changed, followed, ended}, 60, false},
		{"two events of an entry", nil, []WatchedEvent{followed, changed, other}, 60, false},
		{"back to an earlier entry", nil, []WatchedEvent{followed, ended, other}, 60, true},
		{"back after a gap", nil, []WatchedEvent{followed, ended, lost, again, other}, 60, true},
		{"created twice", nil, []WatchedEvent{followed, created, created}, 60, true},
		{"created after it changed", nil, []WatchedEvent{followed, changed, eventAt(7, sessions.EventCreated, "a", 8)}, 60, true},
		{"ended twice, with a gap between", loginAndRevoke, []WatchedEvent{followed, created, ended, lost, again, ended}, 60, true},
		{"changed after its end", loginAndRevoke, []WatchedEvent{followed, ended, eventAt(7, sessions.EventChanged, "a", 8)}, 60, true},
		{"followed twice", nil, []WatchedEvent{followed, again}, 60, true},
		{"lost without having been followed", nil, []WatchedEvent{lost}, 60, true},
		{"a missing end", loginAndRevoke, []WatchedEvent{followed, created}, 60, true},
		{"an end that may still arrive", loginAndRevoke, []WatchedEvent{followed, created}, 20, false},
		{"an end in a gap", loginAndRevoke, []WatchedEvent{followed, created, lost, again}, 60, false},
		{"a missing end, long before a gap", loginAndRevoke, []WatchedEvent{followed, created, eventAt(50, sessions.EventLost, "", 0)}, 60, true},
		{"an end before the watch", loginAndRevoke, []WatchedEvent{again}, 60, false},
		{"a session that may have expired", []history.Op{shortLived, revokeAt(2000, "a", 1)}, []WatchedEvent{followed, created}, 60, false},
		{"a missing creation", loginAndRevoke[:1], []WatchedEvent{followed}, 60, true},
		{"a creation that may still arrive", loginAndRevoke[:1], []WatchedEvent{followed}, 20, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			j := judgeSessions(append(test.ops, history.Op{
				Call: time.Duration(test.end) * time.Second, Outcome: history.Definite, Input: Op{Kind: KindWatch}, Output: test.events,
			}))
			if (len(j.Violations) > 0) != test.wantViolation {
				t.Errorf("violation found = %v, want %v; violations: %v", !test.wantViolation, test.wantViolation, j.Violations)
			}

			for _, v := range j.Violations {
				if v.Kind != models.KindWatch {
					t.Errorf("unexpected violation of kind %s", v.Kind)
				}
			}
		})
	}
}

// Only events that arrive while the shard is followed are counted.
func TestJudgeWatchCountsOnlyEventsWhileShardIsFollowed(t *testing.T) {
	events := []WatchedEvent{
		eventAt(0, sessions.EventCreated, "a", 1), eventAt(1, sessions.EventFollowed, "", 0), eventAt(2, sessions.EventCreated, "b", 2),
		eventAt(3, sessions.EventLost, "", 0), eventAt(4, sessions.EventCreated, "c", 3),
	}

	j := judgeSessions([]history.Op{{Call: time.Minute, Outcome: history.Definite, Input: Op{Kind: KindWatch}, Output: events}})
	if n := j.Examined[examinedEvents]; n != 1 {
		t.Errorf("examined %d events, want 1", n)
	}
}
