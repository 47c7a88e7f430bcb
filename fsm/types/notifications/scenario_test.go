package notifications

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// scenario plays the clients, the shard leaders and the providers of a cluster, and lets its ledger check each attempt.
type scenario struct {
	ledger
	t       *rapid.T
	cluster messagetest.Cluster

	templates  []*state.Plan
	jobIDs     [][]byte
	started    []*attempt
	quietUntil map[string]int64 // by channel
	// outcomes are the provider responses that this scenario draws from.
	outcomes []func(*attempt) *state.Report
}

var (
	scenarioUsers    = []string{"ann", "bob"}
	scenarioChannels = []string{pb.Push, pb.Email, pb.InApp}
	scenarioDevices  = []string{"phone", "tablet"}
)

// The test uses swarm testing: each scenario draws a few templates, actions and provider responses, and uses only those. Long chains of
// related events are then far more likely than if every step could be anything.
func TestPromisesHoldUnderFallbackDigestsAndLateEvents(t *testing.T) {
	// The invariants are checked once per scenario, which is many times faster than after each command.
	typ := Type()
	typ.Check = nil

	rapid.Check(t, func(rt *rapid.T) {
		s := &scenario{t: rt, cluster: messagetest.NewCluster(t, typ, 1), quietUntil: map[string]int64{}}
		s.ledger = ledger{jobs: map[string]*sentJob{}, recipients: map[string]*recipient{}, lastAttempts: map[string]*attempt{}}
		s.setUp()

		actions := []func(){s.send, s.send, s.runLeader, s.runLeader, s.runLeader, s.advanceToNextDue}
		for _, optional := range []func(){s.putPreference, s.cancel, s.receipt, s.receipt, s.beginQuietHours, s.advanceTime, s.erase, s.split} {
			if pick(rt, false, true) {
				actions = append(actions, optional)
			}
		}

		s.send()
		for range 40 {
			pick(rt, actions...)()
		}
		s.finish()
	})
}

func (s *scenario) now() int64 { return int64(s.cluster[0].Now) }

// execute sends a request to the shard of its slot.
func execute[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](s *scenario, op uint8, req PQ) P {
	slots, _ := SlotsOf(req)
	return do[R, P](s.t, s.cluster.ShardAt(slots.First), op, req)
}

func (s *scenario) anyUser() string { return pick(s.t, "ann", "ann", "ann", "bob") }

func (s *scenario) recentJob() []byte { return pick(s.t, s.jobIDs[max(0, len(s.jobIDs)-4):]...) }

func (s *scenario) log(user string) []*state.Notification {
	return execute[state.Log](s, OpLog, &state.ReadLog{User: user, Limit: 1000}).Notifications
}

func (s *scenario) setUp() {
	for _, user := range scenarioUsers {
		s.register(user)
	}

	for i := range pick(s.t, 1, 1, 2) {
		plan := &state.Plan{
			Template: fmt.Sprint("t", i), Category: pick(s.t, "news", "offers"), Priority: pick[uint32](s.t, 3, 3, 3, pb.Critical),
			Channels: rapid.Permutation(scenarioChannels).Draw(s.t, "channels")[:pick(s.t, 3, 2, 1)],
			First:    pick(s.t, true, true, false), Mandatory: pick(s.t, false, false, false, true), Escalate: 1000,
		}
		if plan.Priority != pb.Critical {
			plan.Digest = pick[int64](s.t, 1000, 1000, 0)
		}
		s.templates = append(s.templates, plan)
	}

	for range 3 {
		s.outcomes = append(s.outcomes, pick(s.t, s.retryLater, s.succeed, s.timeOut, s.reject, s.stall))
	}
	if limit := pick[uint32](s.t, 0, 1, 2); limit != 0 {
		s.storePreference("ann", &pb.Preference{Category: pb.Any, Channel: pb.Any, Settings: &pb.PreferenceSettings{FrequencyCap: limit}})
	}
}

func (s *scenario) register(user string) {
	s.recipients[user] = newRecipient()
	execute[state.User](s, OpPutProfile, &state.PutProfile{User: user, Profile: &state.Contact{Email: user + "@example.com"}})
	for i, id := range scenarioDevices {
		claim := uint64(i + 1)
		execute[state.Staged](s, OpStageDevice, &state.StageDevice{User: user, Device: &state.Device{Id: id, Address: user + id, Claim: claim}})
		execute[state.Empty](s, OpActivateDevice, &state.DeviceRef{User: user, Claim: claim})
	}
}

// The actions of clients.

func (s *scenario) send() {
	plan := proto.CloneOf(pick(s.t, s.templates...))
	plan.Start = s.now()
	plan.Lifetime = pick[int64](s.t, 3*Day, 60_000, 90_000)
	plan.DigestKey = pick(s.t, nil, nil, nil, []byte("post"))

	user := s.anyUser()
	j := &state.Job{Id: jobID(user, len(s.jobIDs)), Plan: plan, User: pick(s.t, user, user, "")}
	execute[state.Job](s, OpCreateJob, &state.CreateJob{Job: j})
	s.jobIDs = append(s.jobIDs, j.Id)
	s.jobs[string(j.Id)] = &sentJob{plan: plan}
}

func (s *scenario) putPreference() {
	p := &pb.Preference{Category: pick(s.t, pb.Any, "news"), Channel: pick(s.t, pb.Any, pb.Any, pb.Email)}
	p.Enabled = pick(s.t, nil, new(false), new(true))
	p.Settings = pick(s.t, nil, &pb.PreferenceSettings{FrequencyCap: 2}, &pb.PreferenceSettings{})
	s.storePreference(s.anyUser(), p)
}

func (s *scenario) storePreference(user string, p *pb.Preference) {
	execute[state.User](s, OpPutPreferences, &state.PutPreferences{User: user, Preferences: []*pb.Preference{p}})
	s.recipients[user].putPreference(p)
}

func (s *scenario) cancel() {
	ref := &state.JobRef{Job: s.recentJob()}
	if execute[state.JobState](s, OpJob, ref).Job.GetUser() == "" {
		for _, shard := range s.cluster {
			do[state.Empty](s.t, shard, OpMarkCancelled, ref)
		}
	}

	execute[state.Empty](s, OpCancelJob, ref)
	s.jobs[string(ref.Job)].cancelled = true
}

// receipt reports an event for a recent attempt, which may be in flight or long finished.
func (s *scenario) receipt() {
	if len(s.started) == 0 {
		return
	}

	a := pick(s.t, s.started[max(0, len(s.started)-3):]...)
	id := pick(s.t, a.target.Notifications...)
	kind := pick(s.t, state.Receipt_UNDELIVERED, state.Receipt_UNDELIVERED, state.Receipt_DELIVERED, state.Receipt_ACKNOWLEDGED)
	req := &state.Receipt{User: a.target.User, Id: id, Channel: a.target.Channel, Type: kind}

	r := s.recipients[req.User]
	_, err := messagetest.Do[state.Empty](s.cluster.ShardAt(routing.Slot(req.User)), OpReceipt, req)
	switch {
	case err != nil: // the message was definitely not sent, or its user was erased
	case kind == state.Receipt_ACKNOWLEDGED:
		r.acknowledged[string(JobOf(id))] = true
	default:
		r.receipt(id, req.Channel, kind == state.Receipt_UNDELIVERED)
	}
}

func (s *scenario) beginQuietHours() {
	for _, channel := range scenarioChannels[:pick(s.t, 3, 1)] {
		s.quietUntil[channel] = max(s.quietUntil[channel], s.now()+20_000)
	}
}

// erase erases a user, who then registers again.
func (s *scenario) erase() {
	user := pick(s.t, "bob", "bob", "ann")
	execute[state.Dropped](s, OpErase, &state.UserRef{User: user})
	if log := s.log(user); len(log) > 0 {
		s.t.Fatalf("erasure: %s still has %v", user, log)
	}
	s.register(user)
}

func (s *scenario) split() {
	if len(s.cluster) < 4 {
		s.cluster = s.cluster.Split()
	}
}

// advanceTime moves the clock by a fixed amount. Time stands still after ten days, so that no notification reaches its retention.
func (s *scenario) advanceTime() {
	if first := s.jobs[string(s.jobIDs[0])]; s.now() < first.plan.Start+10*Day {
		s.cluster.Advance(pick[fsm.Time](s.t, 1, 600, 1000, ReportTimeoutMillis, Day/2))
	}
}

// advanceToNextDue moves the clock to the next due time, unless that is days away, and runs the leader.
func (s *scenario) advanceToNextDue() {
	next := s.now() + Day/2
	for _, shard := range s.cluster {
		for _, queue := range do[state.Lanes](s.t, shard, OpQueues, &state.Empty{}).Lanes {
			found := do[state.FoundWork](s.t, shard, OpFindWork, &state.FindWork{Lane: queue, From: PositionAt(s.now() + 1), Limit: 1})
			if found.NextDue != 0 {
				next = min(next, found.NextDue)
			}
		}
	}

	s.cluster.Advance(fsm.Time(next - s.now()))
	s.runLeader()
}

// The shard leader.

func (s *scenario) dueWork() (all []*state.Work) {
	for _, shard := range s.cluster {
		for _, queue := range do[state.Lanes](s.t, shard, OpQueues, &state.Empty{}).Lanes {
			all = append(all, do[state.FoundWork](s.t, shard, OpFindWork, &state.FindWork{Lane: queue, Until: s.now(), Limit: 100}).Work...)
		}
	}
	return all
}

// runLeader processes the due work. Sometimes a client acts between the read and the commands, so that the read is stale.
func (s *scenario) runLeader() {
	all := s.dueWork()
	isStale := rapid.IntRange(0, 9).Draw(s.t, "stale") == 5
	if isStale {
		pick(s.t, s.cancel, s.putPreference, s.receipt)()
	}

	for _, work := range all {
		s.process(work, isStale)
	}

	// Responses arrive in any order, and some only after their attempt was given up as lost.
	for _, a := range s.started[max(0, len(s.started)-8):] {
		if a.inFlight {
			s.report(a, pick(s.t, s.outcomes...)(a))
		} else if a.arrived && rapid.IntRange(0, 9).Draw(s.t, "late") == 5 {
			s.report(a, s.succeed(a))
		}
	}
	s.cluster.Advance(pick[fsm.Time](s.t, 1, 400, 1000))
}

func (s *scenario) process(work *state.Work, isStale bool) {
	if j := work.Job; j != nil {
		for _, user := range scenarioUsers {
			execute[state.FannedOut](s, OpFanOut, &state.FanOut{Job: j.Id, Plan: j.Plan, Users: []string{user}})
		}
		execute[state.Empty](s, OpAdvance, &state.Advance{Job: j.Id, Steps: j.Steps})
		return
	}

	n := work.Notifications[0]
	d := DeliveryOf(n, work.Channel)
	if d.State == state.State_SENDING {
		a := s.started[d.Attempt-1]
		s.report(a, s.timeOut(a))
		return
	}

	a := &attempt{id: uint64(len(s.started) + 1), target: &state.Target{User: n.User, Channel: work.Channel}, plan: n.Plan, done: d.Done, at: s.now()}
	for _, member := range work.Notifications {
		a.target.Notifications = append(a.target.Notifications, member.Id)
	}

	req := &state.Step{Target: a.target, Revision: work.User.Revision}
	switch quietUntil := s.quietUntil[work.Channel]; {
	case quietUntil > s.now() && !n.Plan.Mandatory && n.Plan.Priority != pb.Critical:
		req.Action = &state.Step_Postpone{Postpone: &state.Postpone{Until: quietUntil, Reason: ReasonQuietHours}}
		execute[state.Stepped](s, OpStep, req)
		return
	case work.Channel == pb.InApp:
		req.Action = &state.Step_Item{Item: &state.InboxEntry{Body: "x"}}
		a.arrived = true
		a.confirmed = true
	default:
		req.Action = &state.Step_Begin{Begin: &state.Begin{Attempt: a.id}}
		a.inFlight = true
	}
	if work.Channel == pb.Push {
		a.device = scenarioDevices[len(d.Done)]
	}

	if !isStale && n.Plan.Digest != 0 {
		s.checkNextMessage(a)
	}
	if execute[state.Stepped](s, OpStep, req).Done {
		s.ledger.start(s.t, a)
		s.started = append(s.started, a)
	}
}

// checkNextMessage checks the members of a digest, unless an earlier command of the same round has changed what is due.
func (s *scenario) checkNextMessage(a *attempt) {
	for _, work := range s.dueWork() {
		isSame := work.Channel == a.target.Channel && len(work.Notifications) == len(a.target.Notifications) &&
			work.User.GetId() == a.target.User && a.has(work.Notifications[0].Id)
		if isSame && !work.Forbidden {
			s.checkDigestIsWhole(s.t, a, s.log(a.target.User))
		}
	}
}

// report stores an outcome, unless it is nil.
func (s *scenario) report(a *attempt, req *state.Report) {
	if req == nil {
		return
	}

	req.Target = a.target
	req.Attempt = a.id
	execute[state.Dropped](s, OpReport, req)
	a.confirmed = a.confirmed || (a.inFlight && req.End.State == state.State_SENT)
	a.inFlight = false
}

// The responses of providers.

func (s *scenario) succeed(a *attempt) *state.Report {
	a.arrived = true
	return finalForAddress(a, state.State_SENT)
}

func (s *scenario) reject(a *attempt) *state.Report { return finalForAddress(a, state.State_FAILED) }

func (s *scenario) retryLater(a *attempt) *state.Report {
	return &state.Report{End: &state.End{State: state.State_FAILED}, RetryAfter: pick[int64](s.t, 50_000, 500, Day), Done: a.done}
}

// timeOut gives no response, although the message has arrived.
func (s *scenario) timeOut(a *attempt) *state.Report {
	a.arrived = true
	return &state.Report{End: &state.End{State: state.State_UNKNOWN}, RetryAfter: pick[int64](s.t, 500, 0, Day), Done: a.done}
}

// stall leaves the attempt in flight.
func (s *scenario) stall(*attempt) *state.Report { return nil }

// finalForAddress returns the report of an outcome after which the address is not tried again. A push continues with the next device.
func finalForAddress(a *attempt, outcome state.State) *state.Report {
	req := &state.Report{End: &state.End{State: outcome}}
	if a.device == "" {
		return req
	}

	req.Done = append(slices.Clone(a.done), a.device)
	req.PartlySent = outcome == state.State_SENT
	if len(req.Done) < len(scenarioDevices) {
		req.RetryAfter = 1
	}
	return req
}

// finish lets the providers recover, and checks that every delivery gets an outcome and that the rows are consistent.
func (s *scenario) finish() {
	s.outcomes = []func(*attempt) *state.Report{s.succeed}
	for _, shard := range s.cluster {
		if err := check(shard.Store().View(), shard.Now); err != nil {
			s.t.Fatal(err)
		}
	}

	for range 8 {
		s.runLeader()
		s.cluster.Advance(Day)
	}
	for rounds := 0; len(s.dueWork()) > 0 && rounds < 50; rounds++ {
		s.runLeader()
	}

	for _, user := range scenarioUsers {
		for _, n := range s.log(user) {
			if slices.ContainsFunc(n.Deliveries, isOpen) {
				s.t.Fatalf("a delivery has no outcome: {%v}", n)
			}
		}
	}
}
