package queues

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func addRow(t *cli.Table, values ...any) {
	cells := make([]string, len(values))
	for i, v := range values {
		cells[i] = fmt.Sprint(v)
	}
	t.Add(cells...)
}

func queuesTable(resp *pb.ListQueuesResponse) *cli.Table {
	t := &cli.Table{Header: []string{"queue", "ready", "running", "scheduled", "waiting", "retrying", "dead", "oldest ready", "paused"}}
	for _, q := range resp.Queues {
		d := q.Depth
		addRow(t, q.Queue, d.GetReady(), d.GetRunning(), d.GetScheduled(), d.GetWaiting(), d.GetRetrying(), d.GetDead(), secondsText(q.OldestReadySeconds), q.Paused)
	}
	t.AddNextPageHint(resp.NextPageToken)
	return t
}

func queueTable(q *pb.Queue) *cli.Table {
	t := &cli.Table{}
	t.Add("queue", q.Queue)
	addRow(t, "paused", q.Paused)
	t.Add("tasks", countsText(q.Depth))

	for _, s := range q.Types {
		text := countsText(s.Depth)
		if s.Paused {
			text += " (paused)"
		}
		t.Add(fmt.Sprintf("  of type %q", s.Type), text)
	}

	for _, k := range q.LargestFairnessKeys {
		t.Add(fmt.Sprintf("  of fairness key %q", k.FairnessKey), countsText(&pb.Counts{Ready: k.Ready, Running: k.Running}))
	}

	addRow(t, "bytes", cli.FormatBytes(q.Bytes))
	if q.Outbox > 0 {
		addRow(t, "outbox", q.Outbox)
	}

	t.Add("ready by priority", mapText(q.ReadyByPriority))
	t.Add("oldest ready", secondsText(q.OldestReadySeconds))
	t.Add("total", eventsText(q.Totals, 0))
	t.Add("per second", eventsText(q.Rates, 2))
	t.Add("wait time", latencyText(q.WaitSeconds))
	t.Add("run time", latencyText(q.RunSeconds))

	s := q.Settings
	addRow(t, "max attempts", s.GetMaxAttempts())
	if b := s.GetBackoff(); b != nil {
		t.Add("backoff", fmt.Sprintf("%s to %s, multiplier %g, jitter %g", secondsText(b.GetInitial()), secondsText(b.GetMax()), b.GetMultiplier(), b.GetJitter()))
	}

	t.Add("timeout", secondsText(s.GetTimeout()))
	if n := s.GetMaxRunning(); n > 0 {
		addRow(t, "max running", n)
	}

	t.Add("max running by type", mapText(s.GetMaxRunningByType()))
	if n := s.GetMaxRunningPerKey(); n > 0 {
		addRow(t, "max running per key", n)
	}

	if sqs := s.GetSqs(); sqs.GetMaxReceives() > 0 {
		addRow(t, "max receives", sqs.GetMaxReceives())
		t.Add("dead-letter queue", sqs.GetDeadLetterQueue())
	}

	for _, key := range slices.Sorted(maps.Keys(s.GetTags())) {
		t.Add("tag", key+"="+s.Tags[key])
	}

	if n := s.GetMaxTasks(); n > 0 {
		addRow(t, "max tasks", n)
	}
	if n := s.GetMaxBytes(); n > 0 {
		addRow(t, "max bytes", cli.FormatBytes(n))
	}

	t.Add("rate policy", s.GetRatePolicy())
	t.Add("retention", secondsText(s.GetRetention()))
	if d := s.GetDeadRetention(); d > 0 {
		t.Add("dead retention", secondsText(d))
	}

	t.Rows = slices.DeleteFunc(t.Rows, func(row []string) bool { return row[1] == "" })
	return t
}

func secondsText(s float64) string {
	return cli.FormatDuration(time.Duration(s * float64(time.Second)).Round(time.Millisecond))
}

// countsText formats the non-zero task counts by state, such as "3 ready, 1 dead".
func countsText(counts *pb.Counts) string {
	var parts []string
	m := counts.ProtoReflect()
	states := m.Descriptor().Fields()
	for i := range states.Len() {
		if state := states.Get(i); m.Has(state) {
			parts = append(parts, fmt.Sprintf("%v %s", m.Get(state), state.Name()))
		}
	}

	if parts == nil {
		return "none"
	}
	return strings.Join(parts, ", ")
}

func eventsText(e *pb.Events, digits int) string {
	text := fmt.Sprintf("%.*f enqueued, %.*f completed, %.*f failed attempts, %.*f expired leases",
		digits, e.GetEnqueued(), digits, e.GetCompleted(), digits, e.GetFailed(), digits, e.GetLeasesExpired())

	if e.GetExpired() > 0 {
		text += fmt.Sprintf(", %.*f expired tasks", digits, e.Expired)
	}
	if e.GetDropped() > 0 {
		text += fmt.Sprintf(", %.*f dropped", digits, e.Dropped)
	}
	return text
}

func latencyText(l *pb.Latency) string {
	if l.GetP99() == 0 {
		return ""
	}
	return fmt.Sprintf("p50 %s, p95 %s, p99 %s", secondsText(l.P50), secondsText(l.P95), secondsText(l.P99))
}

// mapText formats the non-zero entries of counts as key=value pairs, sorted by key.
func mapText[K string | uint32](counts map[K]uint32) string {
	var parts []string
	for _, key := range slices.Sorted(maps.Keys(counts)) {
		if counts[key] > 0 {
			parts = append(parts, fmt.Sprintf("%v=%d", key, counts[key]))
		}
	}
	return strings.Join(parts, ", ")
}

func jobTable(j *pb.Job) *cli.Table {
	state := "running"
	if j.Stopped {
		state = "stopped"
	} else if j.Done {
		state = "done"
	}

	t := &cli.Table{Header: []string{"job id", "action", "state", "total", "examined", "changed", "rejected"}}
	addRow(t, j.JobId, j.Action, state, j.Total, j.Examined, j.Changed, j.Refused)
	return t
}

func workflowTable(w *pb.Workflow) *cli.Table {
	t := &cli.Table{Header: []string{"name", "task id", "queue", "state", "depends on"}}
	for _, task := range w.Tasks {
		t.Add(task.Name, task.TaskId, task.Queue, task.State, strings.Join(task.DependsOn, ", "))
	}

	summary := "workflow " + w.WorkflowId + ": " + w.State
	if w.Existed {
		summary += "; it already existed"
	}

	t.Add(summary)
	return t
}

func schedulesTable(resp *pb.ListSchedulesResponse) *cli.Table {
	t := &cli.Table{Header: []string{"name", "schedule", "zone", "queue", "type", "paused", "last run", "next run", "skipped"}}
	for _, s := range resp.Schedules {
		addRow(t, s.Name, s.Cron, s.Zone, s.Task.GetQueue(), s.Task.GetType(), s.Paused, cli.FormatTime(s.LastRunAt), cli.FormatTime(s.NextRunAt), uint64(s.SkippedRuns))
	}
	t.AddNextPageHint(resp.NextPageToken)
	return t
}
