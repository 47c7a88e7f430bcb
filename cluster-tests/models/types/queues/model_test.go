package queues

import (
	"cmp"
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
}

type modelTask struct {
	*pb.NewTask
	id           string // as the cluster chose it
	created, due float64
	expires      float64 // 0 for never
	arrival      int     // position in its group
	used, fence  uint32
	retrying     bool
	withdrawn    bool   // its workflow was cancelled
	ended        string // the final state
	needs        []*modelTask
	heard        map[*modelTask]string // the states of parents that were cancelled after they had failed or were skipped
	result       []byte

	leased                 bool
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

// enqueue adds a task, or returns the holder of its key.
func (m *model) enqueue(q *pb.NewTask) (holder *modelTask) {
	if holder = m.holder(q.UniqueKey); holder != nil {
		return holder
	}
	m.arrivals++
	t := &modelTask{NewTask: q, created: m.now, due: m.now + q.Delay, arrival: m.arrivals, heard: map[*modelTask]string{}}
	if q.ExpiresIn != nil {
		t.expires = m.now + *q.ExpiresIn
	}
	for _, o := range m.tasks {
		if slices.Contains(q.DependsOn, o.id) {
			t.needs = append(t.needs, o)
		}
	}
	m.tasks = append(m.tasks, t)
	return nil
}

// settle applies what follows from the time and from the end of other tasks.
func (m *model) settle() {
	unsuccessful := func(o *modelTask) bool { return o.ended != "" && o.ended != "completed" && !o.leased }
	for _, t := range m.tasks {
		if t.leased && t.until <= m.now {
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

// next returns the task that a worker gets next, or nil.
func (m *model) next(q *pb.LeaseRequest) (best *modelTask) {
	for _, t := range m.tasks {
		if suits(t.NewTask, q) && m.state(t) == "ready" && m.admits("") && m.admits(t.Type) && (best == nil || *t.Priority < *best.Priority) {
			best = t
		}
	}
	return best
}

func (m *model) lease(q *pb.LeaseRequest) (leased []*modelTask) {
	for t := m.next(q); t != nil && len(leased) < int(q.GetMax()); t = m.next(q) {
		t.fence++
		t.leased, t.length, t.timeout = true, q.GetLeaseSeconds(), m.now+cmp.Or(t.GetTimeout(), 24*3600)
		m.extend(t, 0)
		leased = append(leased, t)
	}
	return leased
}

func (m *model) extend(t *modelTask, seconds float64) {
	if t.ended == "" {
		t.until = min(m.now+cmp.Or(seconds, t.length), t.timeout)
	}
}

func (m *model) complete(t *modelTask, q *pb.CompleteRequest) {
	t.leased, t.ended, t.result = false, "completed", q.Result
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
	t.due, t.retrying = m.now+delay, true
	if t.used++; q.Permanent || t.used == t.GetMaxAttempts() {
		t.ended = "dead"
	}
}

func (m *model) release(t *modelTask, delay float64) {
	t.leased, t.due, t.retrying = false, m.now+delay, false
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
	if t.leased || t.withdrawn || t.ended == "completed" || (t.ended != "" && m.holder(t.UniqueKey) != nil) {
		return false
	}
	if t.ended == "" || t.fence > 0 || t.due < m.now { // a task that ended before its time keeps that time
		t.due = m.now
	}
	if t.ended != "" {
		m.arrivals++
		t.ended, t.used, t.arrival = "", 0, m.arrivals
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
