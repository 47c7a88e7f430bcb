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

// model is the reference model of one queue, written from the API documentation. It has no indexes and no timers: it
// computes a task's state on demand by scanning all tasks.
type model struct {
	now        float64
	tasks      []*modelTask      // oldest first
	arrivals   int               // counter for modelTask.arrival
	places     int               // counter for modelTask.place
	paused     map[string]bool   // by task type; "" means the whole queue
	maxRunning map[string]uint32 // by task type; "" means the whole queue

	maxPerKey, maxReceives uint32
}

// modelTask is a task in the model. Times and durations are in seconds.
type modelTask struct {
	*pb.NewTask
	id                  string // assigned by the cluster
	created, due        float64
	expires             float64 // 0 for never
	arrival             int     // determines the FIFO order within a group
	place, firstPlace   int     // determines the order of leases; the place that the task got when it was enqueued
	attemptsUsed, fence uint32  // attempts consumed; fencing token of the latest lease
	retrying            bool
	requestedDue        float64 // the last run time that a client set by an update or a replacement
	superseded          bool    // the task was replaced while it was running
	formerKey           string  // the unique key that the task had until it was replaced
	payloadDropped      bool    // an SQS client has deleted the message
	workflowCancelled   bool    // the task's workflow was cancelled
	finalState          string  // the final state, or "" if the task has not ended
	dependencies        []*modelTask
	observedStates      map[*modelTask]string // by dependency: its failed or skipped state before it was cancelled
	result              []byte

	leased                                   bool
	viaSQS                                   bool    // the latest lease was taken through the SQS API
	firstSQSFence                            uint32  // the first of the latest leases that were all taken through the SQS API
	returned                                 bool    // the latest lease was an SQS receive whose message became visible again
	justBuried                               bool    // the current lease call has dead-lettered the task; its dependents learn that later
	percent                                  float64 // reported progress
	leaseExpiry, leaseSeconds, leaseDeadline float64 // the lease's expiry, its duration, and the limit for extensions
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
	ahead := func(other *modelTask) bool {
		return other.Group == t.Group && (other.leased || (other.finalState == "" && other.arrival < t.arrival))
	}
	runsWithSameKey := func(other *modelTask) bool {
		return other.leased && cmp.Or(other.UniqueKey, other.formerKey) == t.UniqueKey
	}

	switch {
	case t.finalState != "":
		return t.finalState
	case t.leased:
		return "running"
	case slices.ContainsFunc(t.dependencies, func(other *modelTask) bool { return other.finalState == "" || other.leased || other.justBuried }),
		t.Group != "" && m.count(ahead) > 0,
		t.UniqueKey != "" && m.count(runsWithSameKey) > 0:
		return "waiting"
	case t.due <= m.now:
		return "ready"
	case t.retrying:
		return "retrying"
	}

	return "scheduled"
}

// keyHolder returns the task that holds a unique key, or nil.
func (m *model) keyHolder(key string) *modelTask {
	for _, t := range m.tasks {
		if key != "" && t.UniqueKey == key && (t.finalState == "" || (t.finalState == "completed" && m.now < t.created+t.UniqueWindow)) {
			return t
		}
	}
	return nil
}

// resetFrom sets a task's contents and times from a request, and clears its attempts and progress.
func (m *model) resetFrom(t *modelTask, req *pb.NewTask) {
	t.NewTask = req
	t.created = m.now
	t.due = m.now + req.Delay
	t.expires = 0
	t.attemptsUsed = 0
	t.retrying = false
	t.percent = 0
	t.viaSQS = false

	if req.ExpiresIn != nil {
		t.expires = m.now + *req.ExpiresIn
	}
}

// canReplace reports whether a request may replace a task, which requires that they differ only in replaceable fields.
func canReplace(t *modelTask, req *pb.NewTask) bool {
	return t.Type == req.Type && t.Group == req.Group && t.FairnessKey == req.FairnessKey && maps.Equal(t.Requires, req.Requires) && t.dependencies == nil
}

// enqueue adds a task. If another task holds the unique key and no new task is added, enqueue returns that task and whether
// the request replaced its contents.
func (m *model) enqueue(req *pb.NewTask) (holder *modelTask, replaced bool) {
	switch holder = m.keyHolder(req.UniqueKey); {
	case holder == nil:
	case !req.Replace || holder.finalState != "" || !canReplace(holder, req):
		return holder, false
	case holder.leased:
		holder.formerKey = holder.UniqueKey
		holder.UniqueKey = ""
		holder.superseded = true
	default:
		m.resetFrom(holder, req)
		holder.requestedDue = holder.due
		return holder, true
	}

	m.arrivals++
	m.places++
	t := &modelTask{arrival: m.arrivals, place: m.places, firstPlace: m.places, observedStates: map[*modelTask]string{}}
	m.resetFrom(t, req)

	for _, other := range m.tasks {
		if slices.Contains(req.DependsOn, other.id) {
			t.dependencies = append(t.dependencies, other)
		}
	}

	m.tasks = append(m.tasks, t)
	return nil, false
}

// applyDueTransitions expires overdue leases and tasks, and propagates the failures of dependencies.
func (m *model) applyDueTransitions() {
	unsuccessful := func(d *modelTask) bool { return d.finalState != "" && d.finalState != "completed" && !d.leased }
	for _, t := range m.tasks {
		switch {
		case !t.leased || t.leaseExpiry > m.now:
		case t.viaSQS:
			m.endReceive(t)
		default:
			m.fail(t, &pb.FailRequest{})
		}

		switch {
		case t.finalState != "" || t.leased:
		case t.expires != 0 && t.expires <= m.now:
			t.finalState = "expired"
		case slices.ContainsFunc(t.dependencies, unsuccessful):
			t.finalState = stateAfterFailedDependency(t.NewTask)
		}
	}
}

// admits reports whether pause and max_running allow leasing another task of type typ. An empty typ checks the
// queue-wide settings.
func (m *model) admits(typ string) bool {
	running := m.count(func(t *modelTask) bool { return t.leased && (typ == "" || t.Type == typ) })
	return !m.paused[typ] && (m.maxRunning[typ] == 0 || running < m.maxRunning[typ])
}

// admitsKey reports whether max_running_per_key allows another lease for a fairness key.
func (m *model) admitsKey(key string) bool {
	running := m.count(func(t *modelTask) bool { return t.leased && t.FairnessKey == key })
	return key == "" || m.maxPerKey == 0 || running < m.maxPerKey
}

// candidates returns the tasks that may be leased next: among the ready tasks of the most urgent priority, the first one for
// each fairness key.
func (m *model) candidates(req *pb.LeaseRequest) map[string]*modelTask {
	found := map[string]*modelTask{}
	priority := uint32(math.MaxUint32)
	for _, t := range m.tasks {
		isAdmitted := m.admits("") && m.admits(t.Type) && m.admitsKey(t.FairnessKey)
		if !matchesWorker(t.NewTask, req) || m.state(t) != "ready" || !isAdmitted || *t.Priority > priority {
			continue
		}
		if *t.Priority < priority {
			found, priority = map[string]*modelTask{}, *t.Priority
		}
		if first := found[t.FairnessKey]; first == nil || t.place < first.place {
			found[t.FairnessKey] = t
		}
	}
	return found
}

// lease returns the tasks for a worker. Fairness keys are served round-robin, but the API does not specify which key goes
// first. The model therefore adopts the order of the real response as long as that order is a valid round-robin.
//
// A task without receives left is dead-lettered when its turn comes. The response does not show when that was, so wasBuried reports
// which tasks the real call has dead-lettered.
func (m *model) lease(req *pb.LeaseRequest, response []*pb.Task, overSQS bool, wasBuried func(*modelTask) bool) (leased []*modelTask) {
	var buried []*modelTask
	for _, t := range m.tasks {
		if t.finalState == "" && m.exhausted(t, overSQS) && wasBuried(t) {
			buried = append(buried, t)
		}
	}

	turns := map[uint32]map[string]int{1: {}, 5: {}, 10: {}} // by priority
	for candidates := m.candidates(req); len(candidates) > 0 && len(leased) < int(req.GetMax()); candidates = m.candidates(req) {
		lastTurn := turns[*slices.Collect(maps.Values(candidates))[0].Priority]
		key := slices.MinFunc(slices.Sorted(maps.Keys(candidates)), func(a, b string) int { return cmp.Compare(lastTurn[a], lastTurn[b]) })

		var next *pb.Task
		if len(leased) < len(response) {
			next = response[len(leased)]
		}

		t := candidates[key]
		actual := candidates[next.GetFairnessKey()]
		switch isNext := actual != nil && actual.id == next.GetTaskId(); {
		case isNext && (len(buried) > 0 || lastTurn[actual.FairnessKey] == lastTurn[key]): // dead letters have used turns too
			t = actual
		case !isNext:
			t = cmp.Or(obstacle(buried, candidates, next), t)
		}

		if m.exhausted(t, overSQS) {
			t.bury()
			continue
		}

		t.fence++
		if !t.viaSQS {
			t.firstSQSFence = t.fence
		}

		t.returned = false
		t.leased = true
		t.viaSQS = overSQS
		t.percent = 0

		t.leaseSeconds, t.leaseDeadline = req.GetLeaseSeconds(), m.now+cmp.Or(t.GetTimeout(), 24*3600)
		if overSQS {
			t.leaseDeadline = max(t.leaseDeadline, m.now+t.leaseSeconds)
		}

		m.extend(t, 0)
		leased = append(leased, t)
		lastTurn[t.FairnessKey] = len(leased)
	}

	for _, t := range slices.SortedFunc(slices.Values(buried), func(a, b *modelTask) int { return a.arrival - b.arrival }) {
		if m.state(t) == "ready" {
			t.bury()
		}
	}

	for _, t := range m.tasks {
		t.justBuried = false
	}
	return leased
}

// obstacle returns one of the buried tasks that are candidates, or nil. It prefers one that keeps next, which may be nil, from being leased.
func obstacle(buried []*modelTask, candidates map[string]*modelTask, next *pb.Task) (found *modelTask) {
	for _, t := range buried {
		isInTheWay := t.FairnessKey == next.GetFairnessKey() || (t.Group != "" && t.Group == next.GetGroup())
		if candidates[t.FairnessKey] == t && (found == nil || isInTheWay) {
			found = t
		}
	}
	return found
}

func (t *modelTask) bury() {
	t.finalState = "dead"
	t.justBuried = true
}

// exhausted reports whether a lease call dead-letters a task instead of leasing it.
func (m *model) exhausted(t *modelTask, overSQS bool) bool {
	pastPolicy := overSQS && m.maxReceives > 0 && t.attemptsUsed >= m.maxReceives
	pastOwnLimit := t.MaxAttempts != nil && t.attemptsUsed >= *t.MaxAttempts
	return t.returned && (pastPolicy || pastOwnLimit)
}

// controls reports whether the receipt handle of the lease with the given fencing token still has an effect on a task.
func (m *model) controls(t *modelTask, fence uint32) bool {
	const earlierHandles = 10
	if t.leased && fence == t.fence {
		return true
	}

	isKnown := t.viaSQS && fence >= t.firstSQSFence && fence+earlierHandles >= t.fence
	return isKnown && (t.leased || (t.finalState == "" && m.state(t) != "waiting"))
}

// endReceive ends a lease with SQS semantics: there is no retry backoff, and the default max_attempts does not apply.
func (m *model) endReceive(t *modelTask) {
	if t.leased = false; t.finalState != "" {
		return
	}

	t.due = m.now
	t.attemptsUsed++
	t.returned = true
	if t.attemptsUsed >= 3 && !m.exhausted(t, true) {
		m.places++
		t.place = m.places
	}

	for _, other := range m.tasks {
		if t.attemptsUsed >= 25 && other != t && *other.Priority > *t.Priority && m.state(other) == "ready" {
			t.Priority = other.Priority
		}
	}

	t.cancelIfSuperseded()
}

// update changes a task's priority or due time, and reports whether the update is allowed.
func (m *model) update(t *modelTask, req *pb.UpdateTaskRequest) (ok bool) {
	due := t.due
	if req.Delay != nil {
		due = m.now + *req.Delay
	}
	if t.leased || t.finalState != "" || (due > m.now && t.expires != 0 && t.expires <= due) {
		return false
	}

	t.retrying = m.state(t) == "retrying"
	if req.Delay != nil {
		t.requestedDue = due
	}

	t.due, t.Priority = due, cmp.Or(req.Priority, t.Priority)
	return true
}

func (m *model) extend(t *modelTask, seconds float64) {
	if t.finalState == "" {
		t.leaseExpiry = min(m.now+cmp.Or(seconds, t.leaseSeconds), t.leaseDeadline)
	}
}

func (m *model) complete(t *modelTask, req *pb.CompleteRequest) {
	t.leased = false
	t.finalState = "completed"
	t.result = req.Result
	t.attemptsUsed++
	m.applyDueTransitions()

	for _, next := range req.FollowUps {
		m.enqueue(next)
	}
}

func (m *model) fail(t *modelTask, req *pb.FailRequest) {
	if t.leased = false; t.finalState != "" {
		return
	}

	delay := min(*t.Backoff.Initial*math.Pow(2, float64(t.attemptsUsed)), *t.Backoff.Max)
	if req.RetryAfter != nil {
		delay = *req.RetryAfter
	}

	t.due = m.now + delay
	t.retrying = true
	if t.attemptsUsed++; req.Permanent || t.attemptsUsed >= cmp.Or(t.GetMaxAttempts(), 25) {
		t.finalState = "dead"
	}

	t.cancelIfSuperseded()
}

func (t *modelTask) cancelIfSuperseded() {
	if t.superseded && (t.finalState == "" || t.finalState == "dead") {
		t.finalState = "cancelled"
	}
}

func (m *model) release(t *modelTask, delay float64) {
	t.leased = false
	t.due = m.now + delay
	t.retrying = false
	t.cancelIfSuperseded()
}

func (m *model) cancel(t *modelTask) (ok bool) {
	for _, child := range m.tasks { // with the policy "continue", a task keeps the outcome that unblocked it
		if slices.Contains(child.dependencies, t) && (t.finalState == "failed" || t.finalState == "skipped") {
			child.observedStates[t] = t.finalState
		}
	}

	if t.finalState == "" || t.finalState == "failed" || t.finalState == "skipped" {
		t.finalState = "cancelled"
	}
	return t.finalState == "cancelled"
}

func (m *model) retry(t *modelTask) (ok bool) {
	if t.leased || t.workflowCancelled || t.superseded || t.finalState == "completed" || (t.finalState != "" && m.keyHolder(t.UniqueKey) != nil) {
		return false
	}
	if t.finalState == "" || (t.fence > 0 && t.due != t.requestedDue) || t.due < m.now { // a task that ended before it was due keeps its due time
		t.due = m.now
	}

	if t.finalState != "" {
		m.arrivals++
		t.finalState = ""
		t.attemptsUsed = 0
		t.arrival = m.arrivals
		t.place = t.firstPlace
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
	t.finalState = "deleted"
	m.tasks = slices.DeleteFunc(m.tasks, func(other *modelTask) bool { return other == t })
	return true
}

// cancelWorkflow applies the cancellation of a task's workflow. Afterwards the task cannot be retried, even if it had already ended.
func (m *model) cancelWorkflow(t *modelTask) {
	t.workflowCancelled = t.finalState != "completed"
	t.finalState = cmp.Or(t.finalState, "cancelled")
}

// redrive retries the dead tasks whose deadline has not passed, and returns their number.
func (m *model) redrive() (changed uint32) {
	for _, t := range m.tasks {
		if t.finalState == "dead" && (t.expires == 0 || m.now < t.expires) && m.retry(t) {
			changed++
		}
	}
	return changed
}
