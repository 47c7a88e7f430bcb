package sessions

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/client"
	sdksessions "github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// Event is something that happened to a session, according to the log.
type Event struct {
	Kind    sdksessions.EventKind `json:"kind"`
	Session string                `json:"session,omitempty"`
	Reason  string                `json:"reason,omitempty"`
	At      int64                 `json:"at,omitempty"` // in milliseconds
	Index   uint64                `json:"index,omitempty"`
}

func (e Event) String() string {
	return fmt.Sprintf("%s %q of session %s at entry %d, %d", e.Kind, e.Reason, e.Session, e.Index, e.At)
}

// WatchedEvent is an event that a watch received from a shard, and when, on the clock of the history.
type WatchedEvent struct {
	Seen  time.Duration `json:"seen_ns"`
	Shard uint32        `json:"shard"`
	Why   string        `json:"why,omitempty"` // why the shard was lost
	Event
}

// watch receives the events of all sessions from the beginning of a history to its end.
type watch struct {
	stop  context.CancelFunc
	ended chan struct{}
	told  []WatchedEvent
}

func startWatch(by *models.Process) *watch {
	ctx, stop := context.WithCancel(context.Background()) // a watch also ends with its client
	w := &watch{stop: stop, ended: make(chan struct{})}
	go func() {
		defer close(w.ended)
		for e := range by.Client.Sessions().Watch(ctx) {
			w.told = append(w.told, watched(time.Since(by.History.Start()), e))
		}
	}()
	return w
}

func watched(seen time.Duration, e sdksessions.Event) WatchedEvent {
	told := WatchedEvent{Seen: seen, Shard: e.Shard, Event: Event{Kind: e.Kind, Session: e.SessionID, Reason: e.Reason, Index: e.Index}}
	if e.Index != 0 {
		told.At = e.At.UnixMilli()
	}
	if e.Err != nil {
		told.Why = e.Err.Error()
	}
	return told
}

// end stops the watch and records its events in the history. The recorded operation is short: one as long as the
// history would look like a request that was not answered for all that time.
func (w *watch) end(by *models.Process) {
	p := by.History.Begin(by.Name, Op{Kind: KindWatch})
	w.stop()
	<-w.ended
	p.End(w.told, client.Trace{}, nil)
}

const (
	// mostSilence is longer than an SDK trusts a silent leader.
	maxSilence = 20 * time.Second
	// longHistory is so long that some shard was definitely followed for longer than mostSilence.
	longHistory = 5 * time.Minute
)

// span is a time during which a shard was followed.
type span struct{ from, to time.Duration }

func (f *fates) judgeWatches(j *models.Judged, ops []history.Op) {
	for i := range ops {
		if told, is := ops[i].Output.([]WatchedEvent); is {
			f.judgeWatch(j, told, ops[i].Call)
		}
	}
}

// judgeWatch checks the events of a watch without the log. The events of a shard never go back, and a session is
// created before and ends after everything else. If the shard was followed since before a login, the watch must have
// the acknowledged creation and end of the session.
func (f *fates) judgeWatch(j *models.Judged, told []WatchedEvent, end time.Duration) {
	violate := func(format string, args ...any) {
		j.Violations = append(j.Violations, models.Violationf(models.BrokenWatch, format, args...))
	}

	followed := make(map[uint32][]span)
	index := make(map[uint32]uint64)
	kinds := make(map[string][]sdksessions.EventKind) // by session
	for _, e := range told {
		spans, named := followed[e.Shard]
		before := kinds[e.Session]

		follows := len(spans) > 0 && spans[len(spans)-1].to == end
		switch {
		case e.Kind == sdksessions.EventFollowed && !follows:
			followed[e.Shard] = append(spans, span{e.Seen, end})
		case e.Kind == sdksessions.EventLost && follows:
			spans[len(spans)-1].to = e.Seen
		case e.Kind == sdksessions.EventLost && !named && len(followed) > 0: // a split has created the shard
			followed[e.Shard] = nil
		case e.Kind == sdksessions.EventFollowed || e.Kind == sdksessions.EventLost:
			violate("shard %d is %s twice", e.Shard, e.Kind)
		default:
			if follows {
				j.Looked[lookedWatched]++
			}
			if e.Index < index[e.Shard] {
				violate("shard %d: %s arrives after entry %d", e.Shard, e.Event, index[e.Shard])
			}
			if slices.Contains(before, sdksessions.EventEnded) || (e.Kind == sdksessions.EventCreated && len(before) > 0) {
				violate("shard %d: %s arrives after the events %s", e.Shard, e.Event, before)
			}
			index[e.Shard], kinds[e.Session] = e.Index, append(before, e.Kind)
		}
	}

	for id, one := range f.of {
		told := func(kind sdksessions.EventKind, acknowledged time.Duration) {
			told := slices.Contains(kinds[id], kind)
			must := slices.ContainsFunc(followed[one.login.Shard()], func(s span) bool {
				return s.from <= one.login.Call && acknowledged+maxSilence <= s.to
			})
			if must {
				j.Looked[lookedTold]++
			}
			if must && !told {
				violate("shard %d: no event says that session %s was %s, which was acknowledged at %s", one.login.Shard(), id, kind, acknowledged)
			}
		}

		told(sdksessions.EventCreated, one.login.Return)
		if one.over != never && !one.login.Input.(Op).Brief { // a brief session may have expired instead, and ends with the next sweep
			told(sdksessions.EventEnded, one.over)
		}
	}
}

// signals are the reasons of suspicious events, by sign.
var signals = map[sessions.RiskSignal]string{
	sessions.NetworkChanged: "network_changed", sessions.DeviceChanged: "device_changed", sessions.Burst: "validation_burst",
	sessions.TwoNetworks: "two_networks",
}

// happened records an event.
func (s *model) happened(m *models.Moment, kind sdksessions.EventKind, k sessions.Key, reason string) {
	s.events = append(s.events, Event{Kind: kind, Session: idOfSession(k), Reason: reason, At: int64(m.Now), Index: m.Index})
}

// judgeWatch compares the events that a watch received from a shard with the log. They must be in the log, in the same
// order. No event may be missing between two that were received while the shard was followed, nor between two of the
// same entry.
func (s *model) judgeWatch(shard uint32, told []WatchedEvent) (broken []models.Violation) {
	next := 0 // the first event of the log that may come next
	var followed, sure bool
	for _, e := range told {
		switch {
		case e.Shard != shard:
		case e.Kind == sdksessions.EventFollowed:
			followed = true
			sure = false
		case e.Kind == sdksessions.EventLost:
			if sure && s.together(next) {
				broken = append(broken, models.Violationf(models.BrokenWatch, "%s is missing before the shard is lost", s.events[next]))
			}
			followed = false
			sure = false
		default:
			i, found := s.place(next, e.Event)
			if !found {
				broken = append(broken, models.Violationf(models.BrokenWatch, "%s arrives at %s, but the log does not have it there", e.Event, e.Seen))
				continue
			}

			if i > next && (sure || s.together(i)) {
				broken = append(broken, models.Violationf(models.BrokenWatch, "%s is missing before %s", s.events[i-1], e.Event))
			}

			next = i + 1
			sure = followed
		}
	}

	return broken
}

// together reports whether an event is from the same entry as the previous one.
func (s *model) together(i int) bool {
	return i > 0 && i < len(s.events) && s.events[i].Index == s.events[i-1].Index
}

// place returns the position of an event in the log, at or after next.
func (s *model) place(next int, e Event) (i int, found bool) {
	i, _ = slices.BinarySearchFunc(s.events, e.Index, func(a Event, index uint64) int { return cmp.Compare(a.Index, index) })
	for i = max(i, next); i < len(s.events) && s.events[i].Index == e.Index; i++ {
		if s.events[i] == e {
			return i, true
		}
	}
	return 0, false
}
