package queues

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// fuzzClient sends a deterministic pseudo-random sequence of valid and invalid commands.
type fuzzClient struct {
	testQueue
	random *rand.PCG
	tokens []*state.Token
	ids    []uint64
}

func newFuzzClient(t *testing.T, seed uint64) *fuzzClient {
	return &fuzzClient{newTestQueue(t), rand.NewPCG(seed, 0), []*state.Token{{}}, []uint64{0}}
}

func oneOf[T any](u *fuzzClient, values ...T) T { return values[u.random.Uint64()%uint64(len(values))] }

// attemptCommand executes a command that may be rejected, and checks that a rejection leaves the state unchanged.
func attemptCommand[R any, PR message.Pointer[R], Q any, PQ message.Pointer[Q]](u *fuzzClient, op uint8, req PQ) PR {
	before := u.Dump()
	resp, err := messagetest.Do[R, PR](u.Shard, op, req)
	if err != nil && u.Dump() != before {
		u.t.Fatalf("operation %d {%v} changed the state and failed with: %v", op, req, err)
	}
	return resp
}

// step sends one random command or advances shard time. Golden files depend on the sequence of random draws.
func (u *fuzzClient) step() {
	token := oneOf(u, u.tokens[max(0, len(u.tokens)-3):]...)
	id := oneOf(u, u.ids[max(0, len(u.ids)-8):]...)
	typ := oneOf(u, "", "a")
	labels := oneOf(u, nil, []*state.Pair{{Key: "gpu"}})
	ms := func() int64 { return oneOf[int64](u, 0, 0, 0, 300, 2500) }
	rarely := oneOf(u, true, false, false, false)

	switch op := oneOf[uint8](u, 0, 0, OpEnqueue, OpEnqueue, OpEnqueue, OpLease, OpLease, OpLease, OpComplete, OpFail, OpExtend,
		OpRelease, OpCancel, OpRetry, OpDeleteTask, OpConfigure, OpPause, OpStartJob); op {
	case OpEnqueue:
		u.ids = append(u.ids, attemptCommand[state.Enqueued](u, op, enqueueOf(&state.NewTask{
			Type: typ, Requires: labels, Payload: []byte(typ), Priority: oneOf[uint32](u, 1, 5000), DelayMs: ms(), ExpiresInMs: ms(),
			MaxAttempts: 2, Group: oneOf(u, "", "g"), UniqueKey: oneOf(u, "", "", "k"), UniqueWindowMs: ms(),
		})).GetId())
	case OpLease:
		req := leaseOf(&state.Selector{Labels: labels})
		before := mustApply[state.Available](u.testQueue, OpAvailable, req.Selector)
		dead := u.info().Queue.Totals.Dead
		grants := attemptCommand[state.Leased](u, op, req).Grants
		switch {
		case u.info().Queue.Totals.Dead > dead: // tasks that had no SQS receives left were counted as available
		case before.NextDueAt != 0 && before.NextDueAt <= before.Now:
		case u.info().Queue.Settings.GetMaxRunningPerKey() == 0:
			u.equal("leased, compared with available", len(grants), before.Count)
		case len(grants) > int(before.Count) || (len(grants) == 0) != (before.Count == 0):
			u.t.Fatalf("leased %d tasks, but %d were available", len(grants), before.Count)
		}

		for _, g := range grants {
			u.tokens = append(u.tokens, &state.Token{Id: g.Id, Fence: g.Fence, Secret: req.Secret})
		}
	case OpComplete:
		attemptCommand[state.Outcome](u, op, &state.Complete{Token: token, Result: []byte(typ)})
	case OpFail:
		attemptCommand[state.Outcome](u, op, &state.Fail{Token: token, Permanent: rarely, Error: "e", Random: 1 << 30})
	case OpExtend:
		attemptCommand[state.Extended](u, op, &state.Extend{Token: token, LeaseMs: ms()})
	case OpRelease:
		attemptCommand[state.Outcome](u, op, &state.Release{Token: token, DelayMs: ms(), Priority: oneOf(u, nil, new(uint32(7)))})
	case OpCancel, OpRetry, OpDeleteTask:
		attemptCommand[state.Outcome](u, op, &state.TaskRef{Id: id})
	case OpConfigure:
		u.configure(&state.Settings{MaxRunning: new(oneOf[uint32](u, 0, 1, 3)), RetentionMs: new(ms()), DeadRetentionMs: new(ms())},
			&state.Configure_TypeLimit{Type: typ, MaxRunning: oneOf[uint32](u, 0, 1)})
	case OpPause:
		attemptCommand[state.Empty](u, op, &state.Pause{Queue: "q", Type: typ, Paused: rarely, LengthMs: ms()})
	case OpStartJob:
		attemptCommand[state.Job](u, op, &state.StartJob{Queue: "q", Action: oneOf[state.Job_Action](u, 0, 1, 2), Limit: 2})
	default:
		if u.Now += oneOf[fsm.Time](u, 1, 300, 1000); rarely {
			u.Sweep()
		}
	}
}

// fairStep sends one random command that requires FairnessLevel. It is separate from step so that step's golden files stay valid.
func (u *fuzzClient) fairStep() {
	token := oneOf(u, u.tokens[max(0, len(u.tokens)-3):]...)
	id := oneOf(u, u.ids[max(0, len(u.ids)-8):]...)

	switch op := oneOf[uint8](u, OpEnqueue, OpEnqueue, OpEnqueue, OpLease, OpUpdateTask, OpProgress, OpSQSChange, OpConfigure); op {
	case OpEnqueue:
		key := oneOf(u, "", "", "k")
		u.ids = append(u.ids, attemptCommand[state.Enqueued](u, op, enqueueOf(&state.NewTask{
			Type: oneOf(u, "", "a"), Payload: oneOf(u, nil, []byte("p")), Priority: oneOf[uint32](u, 1, 5), DelayMs: oneOf[int64](u, 0, 0, 300),
			FairnessKey: oneOf(u, "ann", "bob"), UniqueKey: key, Replace: key != "", DedupId: oneOf(u, "", "", "d"),
		})).GetId())
	case OpLease:
		req := leaseOf(&state.Selector{})
		req.Sqs = true
		req.Max = 2
		for _, g := range attemptCommand[state.Leased](u, op, req).Grants {
			u.tokens = append(u.tokens, &state.Token{Id: g.Id, Fence: g.Fence, Secret: req.Secret})
		}
	case OpUpdateTask:
		attemptCommand[state.Outcome](u, op, &state.UpdateTask{Task: &state.TaskRef{Id: id}, Priority: oneOf(u, nil, new(uint32(3))), DelayMs: oneOf(u, nil, new(int64(300)))})
	case OpProgress:
		attemptCommand[state.Outcome](u, op, &state.ReportProgress{Token: token, Percent: new(5.0)})
	case OpSQSChange:
		change := &state.SQSChanges_Change{Token: token, VisibilityMs: oneOf(u, nil, new(int64(0)), new(int64(300)))}
		attemptCommand[state.SQSOutcomes](u, op, &state.SQSChanges{Queue: "q", Changes: []*state.SQSChanges_Change{change}})
	default:
		u.configure(&state.Settings{MaxRunningPerKey: new(oneOf[uint32](u, 0, 1, 2)), Sqs: &state.SQSSettings{MaxReceives: new(oneOf[uint32](u, 0, 2))}})
	}
}

func TestRandomCommandsKeepInvariantsWakeWorkersAndLeaveNoRows(t *testing.T) {
	for seed := range uint64(20) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			u := newFuzzClient(t, seed)
			worker := &state.Selector{Queue: "q", Types: oneOf(u, nil, []string{"a"})}
			before := &state.Available{}
			for range 150 {
				u.Events = nil
				if seed%2 == 1 && oneOf(u, true, false) {
					u.fairStep()
				} else {
					u.step()
				}

				after := mustApply[state.Available](u.testQueue, OpAvailable, worker)
				asleep := before.Count == 0 && (before.NextDueAt == 0 || before.NextDueAt > after.Now) && len(u.Events) == 0
				if asleep && (after.Count > 0 || earlier(after.NextDueAt, before.NextDueAt) != before.NextDueAt) {
					t.Fatalf("availability changed from {%v} to {%v} without an event to wake workers", before, after)
				}
				before = after
			}

			u.advance(day)
			mustApply[state.Job](u.testQueue, OpStartJob, &state.StartJob{Queue: "q", Action: state.Job_DELETE})
			mustApply[state.Empty](u.testQueue, OpDeleteQueue, &state.QueueRef{Queue: "q"})
			u.advance(2 * day)
			u.equal("rows besides the counters", u.Rows()-1, 0)
			u.equal("entries of the expiry index", u.Expiries(), 0)
		})
	}
}
