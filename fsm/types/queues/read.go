package queues

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/ordered"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// maxExamined bounds the tasks that are read for one page of a list.
const maxExamined = 5000

// taskInfo returns a task with its parents, body and result.
func taskInfo(r message.Reader, t *state.Task) (info *state.TaskInfo, err error) {
	info = &state.TaskInfo{Task: t}
	if info.Parents, err = parentsOf(r, t); err != nil {
		return nil, err
	}

	if info.Body, err = bodyOf(r, t); err != nil || t.ResultBytes == 0 {
		return info, err
	}

	result, err := results.GetNoCopy(r, idKey(t.Id))
	info.Result = result.GetResult()
	return info, err
}

func bodyOf(r message.Reader, t *state.Task) (*state.Body, error) {
	if t.BodyBytes == 0 {
		return &state.Body{}, nil
	}
	return bodies.GetNoCopy(r, idKey(t.Id))
}

func getTask(v *fsm.View, req *state.TaskRef) (*state.TaskInfo, error) {
	q, t, err := openTask(v, req.Id, req.Queue, req.Within...)
	if err != nil {
		return nil, err
	}

	info, err := taskInfo(v, t)
	if err != nil {
		return nil, err
	}

	info.Now = q.now
	for _, e := range entriesOf(t) {
		if slices.Contains(timerSets[:], e.kind) {
			info.NextDueAt = earlier(info.NextDueAt, q.dueAt(e))
		}
	}

	info.Children, err = childrenOf(v, t)
	return info, err
}

func getLeased(v *fsm.View, req *state.TaskIDs) (*state.TaskList, error) {
	if err := preload(v, bodies, req.Ids, bodyGap); err != nil {
		return nil, err
	}

	resp := &state.TaskList{Now: int64(v.Now())}
	for _, id := range req.Ids {
		t, err := tasks.GetNoCopy(v, idKey(id))
		if err != nil {
			return nil, err
		}
		if t == nil {
			continue
		}

		body, err := bodyOf(v, t)
		if err != nil {
			return nil, err
		}

		parents, err := parentsOf(v, t)
		if err != nil {
			return nil, err
		}
		resp.Tasks = append(resp.Tasks, &state.TaskInfo{Task: t, Body: body, Parents: parents})
	}

	return resp, nil
}

func getQueue(v *fsm.View, req *state.QueueRef) (*state.QueueInfo, error) {
	q, err := openQueue(v, req.Queue)
	if err != nil {
		return nil, err
	}

	info, err := q.info()
	if err != nil {
		return nil, err
	}

	tags, err := tagRows.GetNoCopy(v, q.key())
	if err != nil {
		return nil, err
	}
	info.Tags = tags.GetPairs()

	info.LargestKeys, err = q.largestKeys()
	return info, err
}

func pageSize(limit uint32) int { return int(min(cmp.Or(limit, MaxTasks), MaxTasks)) }

// listQueues returns one page of queues, sorted by name. It must scan all queue names in the shard, because the rows are sorted
// by hash slot.
func listQueues(v *fsm.View, req *state.ListQueues) (*state.QueueList, error) {
	r, limit := &state.QueueList{}, pageSize(req.Limit)
	var names []string
	err := message.EachRaw(v, []byte{queueRows.Prefix}, []byte{queueRows.Prefix + 1}, func(key, value []byte) (bool, error) {
		name := string(key[keyHeader:])
		if name <= req.After || !strings.HasPrefix(name, req.Prefix) || !pattern.Allows(req.Within, name) {
			return true, nil
		}

		if req.DeadLetterQueue != "" {
			row, err := queueRows.Decode(value)
			if err != nil {
				return false, err
			}
			if row.Deleting || row.Settings.GetSqs().GetDeadLetterQueue() != req.DeadLetterQueue {
				return true, nil
			}
		}

		i, _ := slices.BinarySearch(names, name)
		if names = slices.Insert(names, i, name); len(names) > limit {
			names = names[:limit]
			r.More = true
		}
		return true, nil
	})
	if err != nil {
		return nil, err
	}

	for _, name := range names {
		q, err := openQueue(v, name)
		if err != nil {
			return nil, err
		}

		info, err := q.info()
		if err != nil {
			return nil, err
		}
		info.Queue.Types = nil
		r.Queues = append(r.Queues, info)
	}
	return r, nil
}

// checkFilter validates f and returns it, or returns an empty filter if f is nil.
func checkFilter(f *state.Filter) (*state.Filter, error) {
	if s := int(f.GetState()); s < 0 || s >= numStates {
		return nil, fsm.Errorf(fsm.Invalid, "unknown state %d", s)
	}
	return cmp.Or(f, &state.Filter{}), nil
}

func matches(f *state.Filter, t *state.Task) bool {
	return (f.State == state.State_NONE || f.State == t.State) &&
		(f.FairnessKey == "" || f.FairnessKey == t.FairnessKey) &&
		(f.Type == "" || f.Type == t.Type) &&
		(f.Group == "" || f.Group == t.Group) &&
		(f.MessageTask == 0 || f.MessageTask == MessageTask(t)) &&
		strings.Contains(t.Error, f.ErrorContains) &&
		t.CreatedAt > f.CreatedAfter && (f.CreatedBefore == 0 || t.CreatedAt < f.CreatedBefore) &&
		(f.DueBefore == 0 || wasDueBefore(t, f.DueBefore))
}

// wasDueBefore reports whether an unfinished task could have run before a time.
func wasDueBefore(t *state.Task, at int64) bool {
	if finished(t.State) || t.State == state.State_WAITING {
		return false
	}

	if t.RunAt < at {
		return true
	}

	// A task that was running when a backup was taken was due too, but the expiry of its restored lease has moved RunAt forward.
	// Recognize such a task by its timeline.
	return slices.ContainsFunc(t.Timeline, func(step *state.Transition) bool { return step.By == byRestore && step.At >= t.Lease.GetStartedAt() })
}

// idsAfter returns up to limit ids above after, in ascending order, of the tasks in a state (any state for NONE).
func (q *queue) idsAfter(in state.State, after uint64, limit int) ([]uint64, error) {
	ids, err := q.sortedIDs(in, func(s ordered.Set) ([]ordered.Key, error) { return s.From(q.r, ordered.Key{ID: after + 1}, limit) })
	return ids[:min(len(ids), limit)], err
}

// idsBefore returns up to limit ids below before, in descending order, of the tasks in a state (any state for NONE). If before is
// 0, it starts at the newest task.
func (q *queue) idsBefore(in state.State, before uint64, limit int) ([]uint64, error) {
	end := ordered.Key{ID: cmp.Or(before, math.MaxUint64)}
	ids, err := q.sortedIDs(in, func(s ordered.Set) ([]ordered.Key, error) { return s.Before(q.r, end, limit) })
	slices.Reverse(ids)
	return ids[:min(len(ids), limit)], err
}

// sortedIDs calls read on the ordered set of the given state, or of every state for NONE, and returns the ids in ascending order.
func (q *queue) sortedIDs(in state.State, read func(ordered.Set) ([]ordered.Key, error)) (ids []uint64, err error) {
	for s, n := range q.Depth {
		if n == 0 || (in != state.State_NONE && int(in) != s) {
			continue
		}

		keys, err := read(q.set(setKind(s)))
		if err != nil {
			return nil, err
		}

		for _, k := range keys {
			ids = append(ids, k.ID)
		}
	}

	slices.Sort(ids)
	return ids, nil
}

func listTasks(q *queue, req *state.ListTasks) (*state.TaskList, error) {
	f, err := checkFilter(req.Filter)
	if err != nil {
		return nil, err
	}

	next := q.idsAfter
	if req.NewestFirst {
		next = q.idsBefore
	}

	ids, err := next(f.State, req.After, maxExamined+1)
	if err != nil {
		return nil, err
	}

	resp := &state.TaskList{Now: q.now, Total: q.countMatches(f)}
	size := 0
	for i, id := range ids {
		if i == maxExamined || len(resp.Tasks) == pageSize(req.Limit) || size >= MaxBytes {
			resp.Next = ids[i-1]
			break
		}

		t, err := q.task(id)
		if err != nil {
			return nil, err
		}
		if !matches(f, t) {
			continue
		}

		info := &state.TaskInfo{Task: t}
		if req.OmitBodies {
			info.Parents, err = parentsOf(q.r, t)
		} else {
			info, err = taskInfo(q.r, t)
		}

		if err != nil {
			return nil, err
		}

		resp.Tasks = append(resp.Tasks, info)
		size += info.SizeVT()
	}

	resp.NextDueAt, err = q.nextDue()
	return resp, err
}

// countMatches returns the number of tasks that match f, or nil if the stored counts are not enough to compute it.
func (q *queue) countMatches(f *state.Filter) *uint32 {
	switch {
	case f.MessageTask != 0, f.FairnessKey != "", f.Group != "" || f.ErrorContains != "" || f.CreatedAfter != 0 || f.CreatedBefore != 0:
		return nil
	case f.Type != "":
		return new(total(q.findType(f.Type).GetDepth(), f.State))
	}
	return new(total(q.Depth, f.State))
}
