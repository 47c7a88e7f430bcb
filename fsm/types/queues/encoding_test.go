package queues

import (
	"errors"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// Replicas of different builds compare hashes of their rows, so the same commands must always write the same bytes.
func TestQueueRowEncodingsAreStable(t *testing.T) {
	compareRows(t, fsm.MinLevel, "rows.txt")
	compareRows(t, fsm.FairShareLevel, "rows-level6.txt")
}

func TestRowsWithFairnessKeysAndMessagesDoNotChange(t *testing.T) {
	u := newFuzzClient(t, 1)
	u.Level = FairnessLevel

	for range 60 {
		u.step()
		u.fairStep()
	}

	fsmtest.GoldenFile(t, "rows-level12.txt", u.Dump())
}

// compareRows runs a fixed command sequence at a feature level and compares the resulting rows with a golden file.
func compareRows(t *testing.T, level int, file string) {
	u := newFuzzClient(t, 1)
	u.Level = level
	mustApply[state.Outcome](u.testQueue, OpComplete, &state.Complete{Token: u.lease(u.add(&state.NewTask{})), Result: []byte("r")})

	rows := u.Dump()
	for range 120 {
		u.step()
	}

	fsmtest.GoldenFile(t, file, rows+"\n"+u.Dump())
}

func TestQueueCommandEncodingsAreStable(t *testing.T) {
	pairs := []*state.Pair{{Key: "k", Value: "v"}}
	token := &state.Token{Id: 1, Queue: "q", Fence: 2, Secret: []byte("s")}

	backoff := fullBackoff(nil)
	messagetest.Golden(t, "enqueue", &state.Enqueue{Queue: "q", By: "me", Tasks: []*state.NewTask{{
		Queue: "q", Type: "t", Payload: []byte("p"), Priority: 1, RunAt: 2, DelayMs: 3, MaxAttempts: 4, Backoff: backoff, TimeoutMs: 5,
		Group: "g", UniqueKey: "u", UniqueWindowMs: 6, Requires: pairs, ExpiresAt: 7, ExpiresInMs: 8, TraceContext: pairs, TtrMs: 9,
		Origin: &state.Origin{WorkflowId: "w", Name: "n", Schedule: "s", OccurrenceAt: 10},
	}}})

	messagetest.Golden(t, "enqueued", &state.EnqueueResults{Results: []*state.Enqueued{{Id: 1, State: state.State_READY, Code: 2, Error: "e"}}})
	messagetest.Golden(t, "lease", &state.LeaseTasks{
		Selector: &state.Selector{Queue: "q", Types: []string{"t"}, Labels: pairs}, Worker: "w", Max: 1, LeaseMs: 2, Secret: []byte("s"), RatePolicy: "r",
	})

	messagetest.Golden(t, "leased", &state.Leased{
		Grants: []*state.Grant{{Id: 1, Fence: 2, ExpiresAt: 3, Attempt: 4}}, Secret: []byte("s"),
		Available: &state.Available{Count: 5, NextDueAt: 6, RatePolicy: "r", Now: 7},
	})

	messagetest.Golden(t, "complete", &state.Complete{Token: token, Result: []byte("r"), FollowUps: []*state.NewTask{{Type: "t"}}})
	messagetest.Golden(t, "fail", &state.Fail{Token: token, Error: "e", Permanent: true, RetryAfterMs: new(int64(3)), Random: 4})
	messagetest.Golden(t, "extend", &state.Extend{Token: token, LeaseMs: 3})
	messagetest.Golden(t, "extended", &state.Extended{ExpiresAt: 2, Cancelled: true, Now: 3})
	messagetest.Golden(t, "release", &state.Release{Token: token, DelayMs: 3, Priority: new(uint32(4))})
	messagetest.Golden(t, "task_ref", &state.TaskRef{Id: 1, Queue: "q", By: "me"})
	messagetest.Golden(t, "outcome", &state.Outcome{Id: 2, State: state.State_DEAD, RunAt: 3, Repeated: true})
	messagetest.Golden(t, "queue_ref", &state.QueueRef{Queue: "q"})
	messagetest.Golden(t, "pause", &state.Pause{Queue: "q", Type: "t", Paused: true, LengthMs: 2})
	messagetest.Golden(t, "configure", &state.Configure{
		Queue: "q", Settings: newTestQueue(t).info().Queue.Settings, TypeLimits: []*state.Configure_TypeLimit{{Type: "t", MaxRunning: 1}},
	})

	messagetest.Golden(t, "start_job", &state.StartJob{
		Queue: "q", Action: state.Job_DELETE, Ids: []uint64{1}, Limit: 3, By: "me",
		Filter: &state.Filter{State: state.State_DEAD, Type: "t", Group: "g", ErrorContains: "e", CreatedAfter: 4, CreatedBefore: 5},
	})

	messagetest.Golden(t, "job_ref", &state.JobRef{Queue: "q", Id: 1})
}

func TestRowWithUnknownFieldReturnsErrCorrupt(t *testing.T) {
	const unknown = "\xf8\x7f\x01" // field 2047
	for place, row := range map[string]string{"task": unknown, "lease": "\x52\x03" + unknown, "timeline": "\x72\x00\x72\x03" + unknown} {
		store := fsmtest.NewMemoryStore()
		store.Keys[string([]byte{TypeID, tasks.Prefix})] = []byte("\x08\x01" + row)
		if _, err := tasks.GetNoCopy(fsm.NewView(store.View(), TypeID), ""); !errors.Is(err, fsm.ErrCorrupt) {
			t.Errorf("unknown field in the %s: got error %v, want ErrCorrupt", place, err)
		}
	}
}

func TestCheckDetectsEveryMissingRow(t *testing.T) {
	q := newTestQueue(t)
	q.lease(q.add(&state.NewTask{Payload: []byte("p"), Group: "g", UniqueKey: "k"}))
	q.add(&state.NewTask{ExpiresInMs: 5})
	q.add(&state.NewTask{FairnessKey: "ann"})

	for key := range q.Store().Keys {
		damaged := q.Store()
		delete(damaged.Keys, key)
		if err := check(damaged.View(), q.Now); (err != nil) != (key[0] == TypeID) {
			t.Errorf("without the row %q: got error %v", key, err)
		}
	}
}
