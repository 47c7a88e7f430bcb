package queues

import (
	"cmp"
	"maps"
	"math"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

// tick is the step of the model's clock, in seconds. All durations are multiples of it.
const tick = 0.5

// model is the reference model of one queue, written from the comments of the API. It has no indexes and no timers: it
// derives each state from the facts about all tasks.
type model struct {
	now        float64
	tasks      []*modelTask // oldest first
	arrivals   int
	paused     map[string]bool   // by type; the empty type is the whole queue
	maxRunning map[string]uint32 // likewise

	maxPerKey, maxReceives uint32
}

type modelTask struct {
	*pb.NewTask
	id           string // as the cluster chose it
	created, due float64
	expires      float64 // 0 for never
	arrival      int     // position in its group
	used, fence  uint32
	retrying     bool
	chosen       float64 // the last time to run that a caller set afterwards
	outdated     bool    // it was replaced while it was running
	withdrawn    bool    // its workflow was cancelled
	ended        string  // the final state
	needs        []*modelTask
	heard        map[*modelTask]string // the states of parents that were cancelled after they had failed or were skipped
	result       []byte

	leased                 bool
	received               bool    // a client of SQS has its latest lease
	percent                float64 // the progress
	until, length, timeout float64 // of the lease
}

func (m *model) count(match func(*modelTask) bool) (n uint32) {
	for _, t := range m.tasks {
		if match(t) {
			n++
		}
	}
	return n
}

func (m *model) state(t *modelTask) string {
	ahead := func(o *modelTask) bool {
		return o.Group == t.Group && (o.leased || (o.ended == "" && o.arrival < t.arrival))
	}

	switch {
	case t.ended != "":
		return t.ended
	case t.leased:
		return "running"
	case slices.ContainsFunc(t.needs, func(o *modelTask) bool { return o.ended == "" || o.leased }), t.Group != "" && m.count(ahead) > 0:
		return "waiting"
	case t.due <= m.now:
		return "ready"
	case t.retrying:
		return "retrying"
	}

	return "scheduled"
}

// holder returns the task that holds a unique key, or nil.
func (m *model) holder(key string) *modelTask {
	for _, t := range m.tasks {
		if key != "" && t.UniqueKey == key && (t.ended == "" || (t.ended == "completed" && m.now < t.created+t.UniqueWindow)) {
			return t
		}
	}
	return nil
}

// fill gives a task the contents and the times of a request.
func (m *model) fill(t *modelTask, q *pb.NewTask) {
	t.NewTask = q
	t.created = m.now
	t.due = m.now + q.Delay
	t.expires = 0
	t.used = 0
	t.retrying = false

	t.percent = 0
	if q.ExpiresIn != nil {
		t.expires = m.now + *q.ExpiresIn
	}
}

// canReplace reports whether a request differs from a task only in what a replacement can change.
func canReplace(t *modelTask, q *pb.NewTask) bool {
	return t.Type == q.Type && t.Group == q.Group && t.FairnessKey == q.FairnessKey && maps.Equal(t.Requires, q.Requires) && t.needs == nil
}

// enqueue adds a task. If the holder of its key keeps it from doing so, it returns that task, and whether it was replaced.
func (m *model) enqueue(q *pb.NewTask) (holder *modelTask, replaced bool) {
	switch holder = m.holder(q.UniqueKey); {
	case holder == nil:
	case !q.Replace || holder.ended != "" || !canReplace(holder, q):
		return holder, false
	case holder.leased:
		holder.UniqueKey = ""
		holder.outdated = true
	default:
		m.fill(holder, q)
		holder.chosen = holder.due
		return holder, true
	}

	m.arrivals++
	t := &modelTask{arrival: m.arrivals, heard: map[*modelTask]string{}}
	m.fill(t, q)

	for _, o := range m.tasks {
		if slices.Contains(q.DependsOn, o.id) {
			t.needs = append(t.needs, o)
		}
	}

	m.tasks = append(m.tasks, t)
	return nil, false
}

// settle applies what follows from the time and from the end of other tasks.
func (m *model) settle() {
	unsuccessful := func(o *modelTask) bool { return o.ended != "" && o.ended != "completed" && !o.leased }
	for _, t := range m.tasks {
		switch {
		case !t.leased || t.until > m.now:
		case t.received:
			m.endReceive(t)
		default:
			m.fail(t, &pb.FailRequest{})
		}

		switch {
		case t.ended != "" || t.leased:
		case t.expires != 0 && t.expires <= m.now:
			t.ended = "expired"
		case slices.ContainsFunc(t.needs, unsuccessful):
			t.ended = afterFailure(t.NewTask)
		}
	}
}

// admits reports whether pause and max_running allow another lease of a type, or of the queue for the empty type.
func (m *model) admits(typ string) bool {
	running := m.count(func(t *modelTask) bool { return t.leased && (typ == "" || t.Type == typ) })
	return !m.paused[typ] && (m.maxRunning[typ] == 0 || running < m.maxRunning[typ])
}

// admitsKey reports whether max_running_per_key allows another lease for a fairness key.
func (m *model) admitsKey(key string) bool {
	running := m.count(func(t *modelTask) bool { return t.leased && t.FairnessKey == key })
	return key == "" || m.maxPerKey == 0 || running < m.maxPerKey
}

// candidates returns the tasks of which a worker gets one next, by fairness key: each key's oldest of the most urgent priority.
func (m *model) candidates(q *pb.LeaseRequest) map[string]*modelTask {
	found := map[string]*modelTask{}
	priority := uint32(math.MaxUint32)
	for _, t := range m.tasks {
		isAdmitted := m.admits("") && m.admits(t.Type) && m.admitsKey(t.FairnessKey)
		if !suits(t.NewTask, q) || m.state(t) != "ready" || !isAdmitted || *t.Priority > priority {
			continue
		}
		if *t.Priority < priority {
			found, priority = map[string]*modelTask{}, *t.Priority
		}
		found[t.FairnessKey] = cmp.Or(found[t.FairnessKey], t)
	}
	return found
}

// lease returns the tasks for a worker. The API leaves open which key begins, so the model follows the keys of the real response
// as long as no key gets a second turn before another one has had its first.
func (m *model) lease(q *pb.LeaseRequest, response []*pb.Task, received bool) (leased []*modelTask) {
	turns := map[uint32]map[string]int{1: {}, 5: {}, 10: {}} // by priority
	for candidates := m.candidates(q); len(candidates) > 0 && len(leased) < int(q.GetMax()); candidates = m.candidates(q) {
		lastTurn := turns[*slices.Collect(maps.Values(candidates))[0].Priority]
		key := slices.MinFunc(slices.Sorted(maps.Keys(candidates)), func(a, b string) int { return cmp.Compare(lastTurn[a], lastTurn[b]) })
		if len(leased) < len(response) {
			if actual := response[len(leased)].FairnessKey; candidates[actual] != nil && lastTurn[actual] == lastTurn[key] {
				key = actual
			}
		}

		t := candidates[key]
		t.fence++
		t.leased = true
		t.received = received
		t.percent = 0

		t.length, t.timeout = q.GetLeaseSeconds(), m.now+cmp.Or(t.GetTimeout(), 24*3600)
		if received {
			t.timeout = max(t.timeout, m.now+t.length)
		}

		m.extend(t, 0)
		leased = append(leased, t)
		lastTurn[key] = len(leased)
	}

	return leased
}

// endReceive ends a lease by the rules of SQS: without a backoff, and without the default for max_attempts.
func (m *model) endReceive(t *modelTask) {
	if t.leased = false; t.ended != "" {
		return
	}

	t.due = m.now
	t.used++
	if (m.maxReceives > 0 && t.used >= m.maxReceives) || (t.MaxAttempts != nil && t.used >= *t.MaxAttempts) {
		t.ended = "dead"
	}

	t.endIfOutdated()
}

// update changes the priority or the time of a task.
func (m *model) update(t *modelTask, q *pb.UpdateTaskRequest) (ok bool) {
	due := t.due
	if q.Delay != nil {
		due = m.now + *q.Delay
	}
	if t.leased || t.ended != "" || (due > m.now && t.expires != 0 && t.expires <= due) {
		return false
	}

	t.retrying = m.state(t) == "retrying"
	if q.Delay != nil {
		t.chosen = due
	}

	t.due, t.Priority = due, cmp.Or(q.Priority, t.Priority)
	return true
}

func (m *model) extend(t *modelTask, seconds float64) {
	if t.ended == "" {
		t.until = min(m.now+cmp.Or(seconds, t.length), t.timeout)
	}
}

func (m *model) complete(t *modelTask, q *pb.CompleteRequest) {
	t.leased = false
	t.ended = "completed"
	t.result = q.Result
	t.used++
	m.settle()

	for _, next := range q.FollowUps {
		m.enqueue(next)
	}
}

func (m *model) fail(t *modelTask, q *pb.FailRequest) {
	if t.leased = false; t.ended != "" {
		return
	}

	delay := min(*t.Backoff.Initial*math.Pow(2, float64(t.used)), *t.Backoff.Max)
	if q.RetryAfter != nil {
		delay = *q.RetryAfter
	}

	t.due = m.now + delay
	t.retrying = true
	if t.used++; q.Permanent || t.used >= cmp.Or(t.GetMaxAttempts(), 25) {
		t.ended = "dead"
	}

	t.endIfOutdated()
}

func (t *modelTask) endIfOutdated() {
	if t.outdated && (t.ended == "" || t.ended == "dead") {
		t.ended = "cancelled"
	}
}

func (m *model) release(t *modelTask, delay float64) {
	t.leased = false
	t.due = m.now + delay
	t.retrying = false
	t.endIfOutdated()
}

func (m *model) cancel(t *modelTask) (ok bool) {
	for _, child := range m.tasks { // a task that continues keeps the outcome that let it go on
		if slices.Contains(child.needs, t) && (t.ended == "failed" || t.ended == "skipped") {
			child.heard[t] = t.ended
		}
	}

	if t.ended == "" || t.ended == "failed" || t.ended == "skipped" {
		t.ended = "cancelled"
	}
	return t.ended == "cancelled"
}

func (m *model) retry(t *modelTask) (ok bool) {
	if t.leased || t.withdrawn || t.outdated || t.ended == "completed" || (t.ended != "" && m.holder(t.UniqueKey) != nil) {
		return false
	}
	if t.ended == "" || (t.fence > 0 && t.due != t.chosen) || t.due < m.now { // a task that ended before its time keeps that time
		t.due = m.now
	}

	if t.ended != "" {
		m.arrivals++
		t.ended = ""
		t.used = 0
		t.arrival = m.arrivals

		t.percent = 0
		if t.expires <= m.now {
			t.expires = 0
		}
	}

	return true
}

func (m *model) delete(t *modelTask) (ok bool) {
	if t.leased {
		return false
	}
	t.ended = "deleted"
	m.tasks = slices.DeleteFunc(m.tasks, func(o *modelTask) bool { return o == t })
	return true
}

// withdraw applies the cancellation of a task's workflow. It lasts, also for a task that has ended.
func (m *model) withdraw(t *modelTask) {
	t.withdrawn = t.ended != "completed"
	t.ended = cmp.Or(t.ended, "cancelled")
}

// redrive retries the dead tasks whose deadline has not passed, and returns their number.
func (m *model) redrive() (changed uint32) {
	for _, t := range m.tasks {
		if t.ended == "dead" && (t.expires == 0 || m.now < t.expires) && m.retry(t) {
			changed++
		}
	}
	return changed
}
