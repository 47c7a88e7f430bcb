package queues

import (
	"cmp"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

var stateNames = [...]string{
	state.State_NONE: "deleted", state.State_WAITING: "waiting", state.State_SCHEDULED: "scheduled", state.State_READY: "ready",
	state.State_RUNNING: "running", state.State_RETRYING: "retrying", state.State_COMPLETED: "completed", state.State_DEAD: "dead",
	state.State_CANCELLED: "cancelled", state.State_EXPIRED: "expired", state.State_FAILED: "failed", state.State_SKIPPED: "skipped",
}

func stateName(s state.State) string { return stateNames[s] }

func timestamp(at int64) *timestamppb.Timestamp {
	return serve.Timestamp(fsm.Time(min(at, serve.MaxTimestampMillis)))
}

// seconds converts milliseconds to seconds. Negative values become 0.
func seconds(ms int64) float64 { return float64(max(ms, 0)) / 1000 }

func optionalSeconds(ms *int64) *float64 {
	if ms == nil {
		return nil
	}
	return new(seconds(*ms))
}

func mapOf(pairs []*state.Pair) map[string]string {
	if len(pairs) == 0 {
		return nil
	}

	m := make(map[string]string, len(pairs))
	for _, p := range pairs {
		m[p.Key] = p.Value
	}
	return m
}

// taskOf converts a task to its API form as of the given time, without a lease token.
func taskOf(info *state.TaskInfo, now int64) *pb.Task {
	t := info.Task
	r := &pb.Task{
		TaskId: pb.ID(t.Id).String(), Queue: t.Queue, Type: t.Type, Priority: t.Priority, State: stateName(t.State),
		Payload: info.Body.GetPayload(), TraceContext: mapOf(info.Body.GetTraceContext()), Result: info.Result,
		Attempt: queues.Attempt(t), MaxAttempts: t.MaxAttempts, Fence: t.Fence, WorkerId: t.Lease.GetWorker(), Timeout: seconds(t.TimeoutMs),
		CreatedAt: timestamp(t.CreatedAt), RunAt: timestamp(t.RunAt), FinishedAt: timestamp(t.FinishedAt), ExpiresAt: timestamp(t.ExpiresAt),
		Group: t.Group, UniqueKey: t.UniqueKey, Requires: mapOf(t.Requires), Error: t.Error, CancelRequested: t.CancelRequested,
		WorkflowId: t.Origin.GetWorkflowId(), Name: t.Origin.GetName(),
		Schedule: t.Origin.GetSchedule(), Occurrence: timestamp(t.Origin.GetOccurrenceAt()),
		FairnessKey: t.FairnessKey, Attributes: attributesOf(info.Body.GetAttributes()), FirstReceivedAt: timestamp(t.FirstReceivedAt),
		MessageId: messageIDOf(t),
	}

	if p := t.Progress; p != nil {
		r.Progress = &pb.Progress{Percent: p.Percent, Note: p.Note, At: timestamp(p.At)}
	}

	if end := t.Lease.GetExpiresAt(); end != 0 {
		r.LeaseExpiresAt, r.LeaseSeconds = timestamp(end), seconds(end-now)
		r.TimeoutSecondsLeft = seconds(t.Lease.StartedAt + t.TimeoutMs - now)
	}

	for _, p := range info.Parents {
		r.Dependencies = append(r.Dependencies, dependencyOf(p))
	}

	r.Dependents = idTexts(info.Children)
	for _, x := range t.Timeline {
		r.Timeline = append(r.Timeline, &pb.Transition{
			At: timestamp(x.At), Event: strings.ToLower(x.Event.String()), State: stateName(x.State), By: x.By, Attempt: x.Attempt, Error: x.Error,
		})
	}
	return r
}

// taskForRead converts a task to its API form for GetTask and ListTasks. If omitPayload is set, it leaves out the payload and
// other user data.
func taskForRead(info *state.TaskInfo, now int64, omitPayload bool) *pb.Task {
	t := taskOf(info, now)
	if omitPayload {
		t.Payload = nil
		t.Attributes = nil
		t.Result = nil
		t.TraceContext = nil
		for _, d := range t.Dependencies {
			d.Result, d.ResultOmitted = nil, d.ResultOmitted || len(d.Result) > 0
		}
	}
	return t
}

func idTexts(ids []uint64) (texts []string) {
	for _, id := range ids {
		texts = append(texts, pb.ID(id).String())
	}
	return texts
}

func queueOf(info *state.QueueInfo) *pb.Queue {
	q := info.Queue
	s := q.Settings
	r := &pb.Queue{
		Queue: q.Name, Paused: q.Paused, Restored: q.Restored, Depth: countsOf(q.Depth), ReadyByPriority: make(map[uint32]uint32),
		Settings: &pb.ConfigureRequest{
			Queue: q.Name, MaxAttempts: s.MaxAttempts, Backoff: backoffOf(s.Backoff), Timeout: optionalSeconds(s.TimeoutMs),
			MaxRunning: s.MaxRunning, MaxRunningByType: make(map[string]uint32), RatePolicy: s.RatePolicy,
			Retention: optionalSeconds(s.RetentionMs), DeadRetention: optionalSeconds(s.DeadRetentionMs),
			MaxRunningPerKey: new(s.GetMaxRunningPerKey()), Sqs: SQSSettingsOf(s.Sqs), Tags: mapOf(info.Tags),
		},
		Totals: eventsOf(q.Totals, 1), Rates: eventsOf(info.Recent, max(seconds(info.RecentMs), 1)),
		WaitSeconds: latencyOf(info.Wait), RunSeconds: latencyOf(info.Run), OldestReadySeconds: oldestReady(info, info.Now),
	}

	r.Bytes = float64(q.Bytes)
	r.Outbox = uint32(info.Outbox)
	if s.MaxTasks != nil {
		r.Settings.MaxTasks, r.Settings.MaxBytes = new(uint32(s.GetMaxTasks())), new(float64(s.GetMaxBytes()))
	}

	r.JobIds = idTexts(slices.Sorted(slices.Values(q.Jobs)))
	r.Backlog = *cmp.Or(info.Backlog, new(r.Depth.Ready+r.Depth.Running)) // leaders on older versions do not set Backlog

	for i, n := range q.ReadyByPriority {
		if n > 0 {
			r.ReadyByPriority[uint32(i+1)] = n
		}
	}

	for _, k := range info.LargestKeys {
		r.LargestFairnessKeys = append(r.LargestFairnessKeys, &pb.FairnessKeyStats{FairnessKey: k.Key, Ready: k.Ready, Running: k.Leases})
	}

	for _, t := range q.Types {
		r.Types = append(r.Types, &pb.TypeStats{Type: t.Name, Paused: t.Paused, Depth: countsOf(t.Depth)})
		if t.MaxRunning > 0 {
			r.Settings.MaxRunningByType[t.Name] = t.MaxRunning
		}
	}
	return r
}

func oldestReady(info *state.QueueInfo, now int64) float64 {
	return seconds(now - cmp.Or(info.OldestReadyAt, now))
}

func backoffOf(b *state.Backoff) *pb.Backoff {
	if b == nil {
		return nil
	}
	return &pb.Backoff{Initial: optionalSeconds(b.InitialMs), Multiplier: b.Multiplier, Max: optionalSeconds(b.MaxMs), Jitter: b.Jitter}
}

func countsOf(depth []uint32) *pb.Counts {
	var n [len(stateNames)]uint32
	copy(n[:], depth)

	return &pb.Counts{
		Waiting: n[state.State_WAITING], Scheduled: n[state.State_SCHEDULED], Ready: n[state.State_READY], Running: n[state.State_RUNNING],
		Retrying: n[state.State_RETRYING], Completed: n[state.State_COMPLETED], Dead: n[state.State_DEAD], Cancelled: n[state.State_CANCELLED],
		Expired: n[state.State_EXPIRED], Failed: n[state.State_FAILED], Skipped: n[state.State_SKIPPED],
	}
}

func eventsOf(e *state.Events, per float64) *pb.Events {
	return &pb.Events{
		Enqueued: float64(e.GetEnqueued()) / per, Leased: float64(e.GetLeased()) / per, Completed: float64(e.GetCompleted()) / per,
		Failed: float64(e.GetFailed()) / per, LeasesExpired: float64(e.GetLeasesExpired()) / per, Dead: float64(e.GetDead()) / per,
		Dropped: float64(e.GetDropped()) / per, Expired: float64(e.GetExpired()) / per,
	}
}

func latencyOf(p *state.Percentiles) *pb.Latency {
	return &pb.Latency{P50: seconds(p.GetP50Ms()), P95: seconds(p.GetP95Ms()), P99: seconds(p.GetP99Ms())}
}

func jobOf(j *state.Job) *pb.Job {
	return &pb.Job{
		Queue: j.Request.GetQueue(), JobId: pb.ID(j.Id).String(), Action: strings.ToLower(j.Request.GetAction().String()),
		Done: j.FinishedAt != 0, Stopped: j.Stopped, Total: j.Total, Examined: j.Examined, Changed: j.Changed, Refused: j.Refused,
		StartedAt: timestamp(j.StartedAt), FinishedAt: timestamp(j.FinishedAt),
	}
}
