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
	At      int64                 `json:"at,omitempty"` // shard time, in Unix milliseconds
	Index   uint64                `json:"index,omitempty"`
}

func (e Event) String() string {
	return fmt.Sprintf("%s %q of session %s at entry %d, %d", e.Kind, e.Reason, e.Session, e.Index, e.At)
}

// WatchedEvent is an event that a watch received from a shard. ReceivedAt is the history time of its arrival.
type WatchedEvent struct {
	ReceivedAt time.Duration `json:"seen_ns"`
	Shard      uint32        `json:"shard"`
	LostReason string        `json:"why,omitempty"` // the error, if the watch lost its stream from the shard
	Event
}

// watch receives the events of all sessions from the beginning of a history to its end.
type watch struct {
	stop   context.CancelFunc
	done   chan struct{}
	events []WatchedEvent
}

func startWatch(proc *models.Process) *watch {
	ctx, stop := context.WithCancel(context.Background()) // closing the SDK client also stops the watch
	w := &watch{stop: stop, done: make(chan struct{})}
	go func() {
		defer close(w.done)
		for e := range proc.Client.Sessions().Watch(ctx) {
			w.events = append(w.events, newWatchedEvent(time.Since(proc.History.Start()), e))
		}
	}()
	return w
}

func newWatchedEvent(seen time.Duration, e sdksessions.Event) WatchedEvent {
	event := WatchedEvent{ReceivedAt: seen, Shard: e.Shard, Event: Event{Kind: e.Kind, Session: e.SessionID, Reason: e.Reason, Index: e.Index}}
	if e.Index != 0 {
		event.At = e.At.UnixMilli()
	}
	if e.Err != nil {
		event.LostReason = e.Err.Error()
	}
	return event
}

// stopAndRecord stops the watch and records its events in the history. The operation is recorded as starting now,
// because one that spanned the whole history would look like a stalled request.
func (w *watch) stopAndRecord(proc *models.Process) {
	p := proc.History.Begin(proc.Name, Op{Kind: KindWatch})
	w.stop()
	<-w.done
	p.End(w.events, client.Trace{}, nil)
}

const (
	// maxSilence is how long an event may take to arrive. If a shard's leader sends nothing for that long, the SDK has
	// already reported EventLost for the shard.
	maxSilence = 20 * time.Second
	// longHistory is a test duration long enough that the watch is certain to follow some shard for longer than maxSilence.
	longHistory = 5 * time.Minute
)

// span is an interval during which the watch followed a shard, from EventFollowed until EventLost or the end of the watch.
type span struct{ from, to time.Duration }

func (ls *lifetimes) judgeWatches(res *models.CheckResult, ops []history.Op) {
	for i := range ops {
		if events, is := ops[i].Output.([]WatchedEvent); is {
			ls.judgeWatch(res, events, ops[i].Call)
		}
	}
}

// judgeWatch checks the events of a watch without the log. A shard's events must arrive in log order. A session's creation
// must be its first event, and its end must be its last. If the watch followed a shard from before a login until maxSilence
// after the creation or end was acknowledged, it must have received that event.
func (ls *lifetimes) judgeWatch(res *models.CheckResult, events []WatchedEvent, end time.Duration) {
	violate := func(format string, args ...any) {
		res.Violations = append(res.Violations, models.Violationf(models.KindWatch, format, args...))
	}

	followed := make(map[uint32][]span)
	index := make(map[uint32]uint64)
	kinds := make(map[string][]sdksessions.EventKind) // by session
	for _, e := range events {
		spans, seenBefore := followed[e.Shard]
		before := kinds[e.Session]

		following := len(spans) > 0 && spans[len(spans)-1].to == end
		switch {
		case e.Kind == sdksessions.EventFollowed && !following:
			followed[e.Shard] = append(spans, span{e.ReceivedAt, end})
		case e.Kind == sdksessions.EventLost && following:
			spans[len(spans)-1].to = e.ReceivedAt
		case e.Kind == sdksessions.EventLost && !seenBefore && len(followed) > 0: // a split has created the shard
			followed[e.Shard] = nil
		case e.Kind == sdksessions.EventFollowed || e.Kind == sdksessions.EventLost:
			violate("shard %d is %s twice", e.Shard, e.Kind)
		default:
			if following {
				res.Examined[examinedEvents]++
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

	for id, life := range ls.byID {
		requireEvent := func(kind sdksessions.EventKind, acknowledged time.Duration) {
			received := slices.Contains(kinds[id], kind)
			required := slices.ContainsFunc(followed[life.login.Shard()], func(s span) bool {
				return s.from <= life.login.Call && acknowledged+maxSilence <= s.to
			})
			if required {
				res.Examined[examinedRequiredEvents]++
			}
			if required && !received {
				violate("shard %d: no event says that session %s was %s, which was acknowledged at %s", life.login.Shard(), id, kind, acknowledged)
			}
		}

		requireEvent(sdksessions.EventCreated, life.login.Return)

		// A short-lived session may have expired instead of being ended by a client. Its EventEnded then waits for the next sweep.
		if life.endedBy != never && !life.login.Input.(Op).ShortLived {
			requireEvent(sdksessions.EventEnded, life.endedBy)
		}
	}
}

// reasonBySignal maps risk signals to the reasons in EventSuspicious events.
var reasonBySignal = map[sessions.RiskSignal]string{
	sessions.NetworkChanged: "network_changed", sessions.DeviceChanged: "device_changed", sessions.Burst: "validation_burst",
	sessions.TwoNetworks: "two_networks",
}

// emit records an event that watchers should receive.
func (s *model) emit(m *models.ExecContext, kind sdksessions.EventKind, k sessions.Key, reason string) {
	s.events = append(s.events, Event{Kind: kind, Session: idOfSession(k), Reason: reason, At: int64(m.Now), Index: m.Index})
}

// judgeWatch compares the events that a watch received from a shard with the log. They must be in the log, in the same
// order. No event may be missing between two that were received while the shard was followed, nor between two from the
// same log entry.
func (s *model) judgeWatch(shard uint32, events []WatchedEvent) (violations []models.Violation) {
	next := 0                  // position in s.events of the earliest event that may arrive next
	var followed, gapless bool // gapless: the previous event arrived while the shard was followed, so none may be skipped
	for _, e := range events {
		switch {
		case e.Shard != shard:
		case e.Kind == sdksessions.EventFollowed:
			followed = true
			gapless = false
		case e.Kind == sdksessions.EventLost:
			if gapless && s.sharesEntryWithPrevious(next) {
				violations = append(violations, models.Violationf(models.KindWatch, "%s is missing before the shard is lost", s.events[next]))
			}
			followed = false
			gapless = false
		default:
			i, found := s.findEvent(next, e.Event)
			if !found {
				violations = append(violations, models.Violationf(models.KindWatch, "%s arrives at %s, but the log does not have it there", e.Event, e.ReceivedAt))
				continue
			}

			if i > next && (gapless || s.sharesEntryWithPrevious(i)) {
				violations = append(violations, models.Violationf(models.KindWatch, "%s is missing before %s", s.events[i-1], e.Event))
			}

			next = i + 1
			gapless = followed
		}
	}

	return violations
}

// sharesEntryWithPrevious reports whether event i is from the same log entry as the previous one.
func (s *model) sharesEntryWithPrevious(i int) bool {
	return i > 0 && i < len(s.events) && s.events[i].Index == s.events[i-1].Index
}

// findEvent returns the position of e in s.events, searching from position next.
func (s *model) findEvent(next int, e Event) (i int, found bool) {
	i, _ = slices.BinarySearchFunc(s.events, e.Index, func(a Event, index uint64) int { return cmp.Compare(a.Index, index) })
	for i = max(i, next); i < len(s.events) && s.events[i].Index == e.Index; i++ {
		if s.events[i] == e {
			return i, true
		}
	}
	return 0, false
}
